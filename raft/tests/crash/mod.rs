//! Crash campaigns: a replica in its own process writes, is killed or loses power at a random moment, and must recover
//! everything that it had acknowledged.
//!
//! The child is this test binary, started with [`DIR`] set. It reports acknowledgements on its standard output, and
//! those must survive whatever happens next. All rounds use one directory, so each recovery builds on the previous one.
//! `PALISADE_CRASH_ROUNDS` overrides the number of rounds.

mod full;
mod kept;
mod kill;
mod model;
mod power;
mod writer;

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    sync::mpsc,
    time::Duration,
};

use self::{
    kept::{KEPT, Kept},
    model::{Counts, WRITERS},
};

/// The child's data directory.
pub const DIR: &str = "PALISADE_CRASH_DIR";
/// The acknowledged progress that the child must find there.
pub const ACKED: &str = "PALISADE_CRASH_ACKED";
const ROUNDS: &str = "PALISADE_CRASH_ROUNDS";
/// How long a child may take to recover.
const LIMIT: Duration = Duration::from_secs(60);

pub fn rounds(default: u64) -> u64 {
    std::env::var(ROUNDS).ok().map_or(default, |text| text.parse().expect("a number of rounds"))
}

/// A small seeded generator, so that runs are reproducible.
pub struct Dice(pub u64);

impl Dice {
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % limit.max(1)
    }
}

/// The command line that runs one test of this binary.
pub fn this_binary(test: &str) -> Vec<String> {
    let exe = std::env::current_exe().unwrap().to_str().unwrap().to_owned();
    [exe.as_str(), test, "--exact", "--nocapture", "--test-threads=1"].map(str::to_owned).to_vec()
}

/// A line of a child's output.
enum Line {
    /// It has recovered, with each writer's progress and the term.
    Recovered(Counts, u64),
    /// A writer's work is done up to here.
    Acked(usize, u64),
    /// How much of its history is durable.
    Kept(Kept),
}

fn parse(line: &str) -> Option<Line> {
    let mut words = line.split_whitespace();
    match words.next()? {
        "acked" => Some(Line::Acked(words.next()?.parse().ok()?, words.next()?.parse().ok()?)),
        "kept" => Some(Line::Kept(Kept::parse(words.next()?)?)),
        "recovered" => {
            Some(Line::Recovered(model::counts(words.next()?)?, words.next()?.parse().ok()?))
        }
        _ => None,
    }
}

/// A child that writes until it is ended.
struct Writer {
    process: Child,
    lines: mpsc::Receiver<Line>,
}

/// What the campaign knows.
pub struct Campaign {
    /// The highest acknowledged work of each writer.
    pub acked: Counts,
    /// The term of the last recovery that was reported.
    pub term: u64,
    /// How many recoveries were reported.
    pub recoveries: u64,
    /// The children's durable history, if it is checked.
    pub kept: Option<Kept>,
}

impl Campaign {
    fn new() -> Self {
        Self { acked: [0; WRITERS], term: 0, recoveries: 0, kept: None }
    }

    /// A campaign that also checks the children's durable history.
    fn with_history() -> Self {
        Self { kept: Some(Kept::default()), ..Self::new() }
    }

    fn start(&self, dir: &Path) -> Writer {
        let line = this_binary("crash::writer::child");
        let mut process = Command::new(&line[0])
            .args(&line[1..])
            .env(DIR, dir)
            .env(ACKED, model::text(&self.acked))
            .envs(self.kept.map(|kept| (KEPT, kept.text())))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(log(dir)).unwrap())
            .spawn()
            .unwrap();
        let out = process.stdout.take().unwrap();
        let (tx, lines) = mpsc::channel();
        std::thread::spawn(move || read(out, &tx));
        Writer { process, lines }
    }

    fn take(&mut self, line: Line) {
        match line {
            Line::Acked(writer, number) => self.acked[writer] = self.acked[writer].max(number),
            Line::Kept(kept) => self.kept = Some(kept),
            Line::Recovered(found, term) => {
                assert!(
                    term > self.term,
                    "term {term} after term {}: it led again without a vote",
                    self.term
                );
                for (found, acked) in found.iter().zip(&self.acked) {
                    assert!(
                        found >= acked && *found <= acked + 1,
                        "found {found}, acknowledged was {acked}"
                    );
                }
                (self.acked, self.term) = (found, term);
                self.recoveries += 1;
            }
        }
    }

    /// Waits for a child to recover.
    fn recover(&mut self, writer: &mut Writer, dir: &Path) {
        let before = self.recoveries;
        while self.recoveries == before {
            match writer.lines.recv_timeout(LIMIT) {
                Ok(line) => self.take(line),
                Err(why) => {
                    let _ = writer.process.kill();
                    panic!("it did not recover ({why}): {}", said(dir));
                }
            }
        }
    }

    /// Processes the remaining output of a child that has exited.
    fn finish(&mut self, mut writer: Writer, dir: &Path) {
        let ended = writer.process.wait().unwrap();
        while let Ok(line) = writer.lines.recv_timeout(LIMIT) {
            self.take(line);
        }
        let said = said(dir);
        // sled panics when its disk is gone. That is caught, and stops only history.
        let is_ours = |line: &str| line.contains("panicked at") && !line.contains("/sled-");
        assert!(!said.lines().any(is_ours) && !said.contains("lost:"), "{ended}: {said}");
    }
}

fn read(out: ChildStdout, lines: &mpsc::Sender<Line>) {
    for line in BufReader::new(out).lines() {
        let Ok(line) = line else { return };
        if let Some(line) = parse(&line)
            && lines.send(line).is_err()
        {
            return;
        }
    }
}

/// The child's error log. It is outside its directory, which may be on a failing disk.
fn log(dir: &Path) -> std::path::PathBuf {
    std::env::temp_dir().join(format!(
        "palisade-crash-{}-{}.log",
        std::process::id(),
        dir.to_str().unwrap().replace('/', "_")
    ))
}

fn said(dir: &Path) -> String {
    std::fs::read_to_string(log(dir)).unwrap_or_default()
}

/// Removes the child's error log on drop.
pub struct Log<'a>(pub &'a Path);

impl Drop for Log<'_> {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(log(self.0));
    }
}
