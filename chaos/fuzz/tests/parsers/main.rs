//! Feeds mutated input to each parser. No input may cause a panic, overflow the stack, or exceed the caps on memory and
//! CPU time.
//!
//! `FUZZ_SEED` and `FUZZ_CASES` choose the inputs. With `FUZZ_CASES`, inputs grow to the size of a request.
#![expect(clippy::unwrap_used, reason = "all of this is a test")]

mod mutate;
mod targets;
mod worst;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use nix::time::ClockId;
use palisade_chaos_common::random::Random;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Of the whole process.
const MEMORY_BYTES_MAX: u64 = 192 << 20;
/// For one input. A busy machine does not add CPU time.
const CPU_SECONDS_MAX: u64 = if cfg!(debug_assertions) { 20 } else { 2 };
/// Linux's `CPUCLOCK_PROF` of this process, which it compares with the cap. It counts timer ticks, so on a busy machine
/// it drifts by seconds from the exact CPU time.
const CAPPED_CLOCK: ClockId = ClockId::from_raw(-8);

fn cap(resource: Resource, limit: u64) {
    setrlimit(resource, Rlimit { current: Some(limit), ..getrlimit(resource) }).unwrap();
}

/// The kernel ends the process when it exceeds a cap, so the input is saved first.
fn run(file: &Path, target: fn(&str), input: &str) {
    fs::write(file, input).unwrap();
    let used = CAPPED_CLOCK.now().unwrap().tv_sec().unsigned_abs();
    cap(Resource::Cpu, used + 1 + CPU_SECONDS_MAX);
    target(input);
    fs::remove_file(file).unwrap();
}

/// One test, because the caps are those of the process.
#[test]
fn no_input_exhausts_or_breaks_a_parser() {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seed = number("FUZZ_SEED").unwrap_or(0);
    let (cases, bytes_max) = number("FUZZ_CASES").map_or((500, 4096), |cases| (cases, 1 << 20));
    let file =
        |name: &str| PathBuf::from(format!("{}/fuzz-{name}.input", env!("CARGO_TARGET_TMPDIR")));
    // Not `eprintln`, whose output is lost if the process is killed.
    let notice = format!("seed {seed}; an input that fails is left in {}\n", file("*").display());
    std::io::Write::write_all(&mut std::io::stderr(), notice.as_bytes()).unwrap();
    cap(Resource::Core, 0);
    cap(Resource::Data, MEMORY_BYTES_MAX);
    for input in worst::documents() {
        run(&file("worst"), targets::document, &input);
    }
    for target in targets::ALL {
        let (mut random, file) = (Random::part(seed, target.name), file(target.name));
        for _ in 0..cases {
            run(&file, target.run, &mutate::input(&mut random, target, bytes_max));
        }
    }
}
