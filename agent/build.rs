//! The small shim: a program with only the code that supervises an instance. The agent embeds it.
//!
//! Stable Cargo builds only one kind of executable before a library: its build script. So this script is the small shim.
//! When Cargo runs it, it copies its own executable to where `src/driver/shim_command.rs` includes it.
//!
//! The modules below are files of the library, under the same paths. Outside their tests they can use only each other and
//! the `[build-dependencies]`.
#![allow(
    dead_code,
    unused_imports,
    reason = "the shared files also have items for the library, which checks this"
)]
#![allow(clippy::disallowed_methods, reason = "the shim is never simulated; it has real time")]

use std::{env, fs, io, path::PathBuf, process::ExitCode};

mod fence {
    /// `run.json` has one, which only the agent interprets.
    pub(crate) type Fence = serde_json::Value;
}

#[cfg(target_os = "linux")]
#[path = "src/system"]
mod system {
    mod basics;
    pub(crate) mod cgroup;
    pub(crate) mod containers;
    pub(crate) mod descendants;
    pub(crate) mod durable;
    pub(crate) mod files;
    pub(crate) mod flush;
    pub(crate) mod pid;
    pub(crate) mod space;

    pub(crate) use basics::*;
}

#[cfg(target_os = "linux")]
#[path = "src/driver"]
mod driver {
    mod end;
    mod files;
    pub(crate) mod frame;
    pub(crate) mod given_secrets;
    pub(crate) mod journal;
    mod launch;
    pub(crate) mod log;
    mod segments;
    mod signal;
    mod task_end;
    pub(crate) mod tree;
    mod user;
    mod work;

    pub(crate) use self::{
        end::*,
        files::*,
        launch::*,
        signal::*,
        task_end::*,
        user::{User, is_default as is_default_user, isolated_uid, lookup as lookup_user},
    };
    pub(crate) use crate::system::Problem;
}

#[cfg(target_os = "linux")]
#[path = "src/watchdog"]
mod watchdog {
    pub(crate) mod process;
}

#[cfg(target_os = "linux")]
#[path = "src/shim"]
mod shim {
    mod children;
    mod client;
    mod exec;
    mod hosts;
    mod launch;
    mod passage;
    mod pump;
    mod runner;
    pub(crate) mod small;
    mod spawner;
    pub(crate) mod stage;
    mod supervise;
}

fn main() -> io::Result<ExitCode> {
    let mut args = env::args_os().skip(1);
    match args.next() {
        None => copy_for_embedding().map(|()| ExitCode::SUCCESS),
        Some(command) if command == "probe" => Ok(ExitCode::SUCCESS),
        #[cfg(target_os = "linux")]
        Some(command) if command == "shim" => {
            Ok(shim::stage::main(args.collect(), shim::small::run))
        }
        Some(command) => Err(io::Error::other(format!("unknown command {}", command.display()))),
    }
}

fn copy_for_embedding() -> io::Result<()> {
    // Cargo also runs it again whenever one of its modules has changed.
    println!("cargo::rerun-if-changed=build.rs");
    let out_dir = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;

    // A build script is compiled for the machine that builds.
    let is_native = env::var_os("HOST") == env::var_os("TARGET");
    let program = if is_native { fs::read(env::current_exe()?)? } else { Vec::new() };
    fs::write(PathBuf::from(out_dir).join("shim"), program)
}
