//! `palisade audit export`, `verify FILE` and `key`: exports the audit log and verifies it offline.

use std::{
    fs::{self, File},
    io::{BufReader, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use futures::StreamExt as _;
use palisade_audit::{
    api::GET_KEY,
    line::Line,
    note::Verifier,
    statement::Extent,
    verify::{Report, verify},
};
use palisade_client::{BASE, Call};
use palisade_contract::Nothing;
use serde_json::json;

use crate::{
    Session,
    output::{self, Exit, Failure, Format, Outcome, failure::chain},
};

/// An export fails after this many consecutive attempts without progress.
const VAIN_MAX: u32 = 3;

/// What every export begins with.
const BEGINNING: &[u8] = br#"{"type":"export","note":""#;

/// Flags of `audit export`.
#[derive(Debug, clap::Args)]
pub(super) struct Export {
    /// First record to export [default: the oldest retained]
    #[arg(long, value_name = "SEQ")]
    from: Option<u64>,
    /// Last record to export [default: the newest]
    #[arg(long, value_name = "SEQ")]
    to: Option<u64>,
    /// Write to this file (mode 0600); an existing export is resumed, after truncating an incomplete last line
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "to"])]
    out: Option<PathBuf>,
}

/// How far an export is.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// The sequence number of the last record received.
    last: Option<u64>,
    /// The sequence number at which the export ends.
    to: Option<u64>,
    /// Bytes of whole lines.
    bytes: u64,
}

impl Progress {
    /// Updates the progress with one complete line.
    fn take(&mut self, line: &[u8]) {
        self.bytes += line.len() as u64;
        match serde_json::from_slice(line) {
            Ok(Line::Record(entry)) => self.last = Some(entry.seq),
            Ok(Line::Export { note }) => {
                let text = note.rfind("\n\n").and_then(|end| note.get(..=end));
                self.to = text.and_then(Extent::read).map(|extent| extent.to).max(self.to);
            }
            _ => {}
        }
    }

    fn is_over(&self) -> bool {
        self.last.is_some() && self.last >= self.to
    }
}

/// Where lines go.
enum Sink {
    Stdout,
    File(PathBuf, File),
}

impl Sink {
    /// Opens an export file and reads its progress. Truncates an incomplete last line.
    fn file(path: &Path) -> Outcome<(Self, Progress)> {
        let failed = |error: &std::io::Error| {
            Failure::caused(format!("cannot write {}", path.display()), error)
        };
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let mut file = options.open(path).map_err(|error| failed(&error))?;
        let (mut progress, mut rest) = (Progress::default(), vec![]);
        let mut buffer = vec![0; 1 << 16];
        loop {
            let read = file.read(&mut buffer).map_err(|error| failed(&error))?;
            if read == 0 {
                break;
            }
            rest.extend_from_slice(&buffer[..read]);
            if progress.bytes == 0 && rest.iter().zip(BEGINNING).any(|(is, wanted)| is != wanted) {
                return Err(Failure::usage(format!(
                    "{} exists and is not an audit log export",
                    path.display()
                ))
                .hint("choose another --out; existing files are never overwritten"));
            }
            lines(&mut rest, |line| {
                progress.take(line);
                Ok(())
            })?;
        }
        file.set_len(progress.bytes).map_err(|error| failed(&error))?;
        file.seek(SeekFrom::End(0)).map_err(|error| failed(&error))?;
        Ok((Self::File(path.to_owned(), file), progress))
    }

    fn write(&mut self, line: &[u8]) -> Outcome {
        match self {
            Self::Stdout => output::stream(line),
            Self::File(path, file) => file.write_all(line).map_err(|error| {
                Failure::caused(format!("cannot write {}", path.display()), &error)
            }),
        }
    }

    fn finish(&mut self) -> Outcome {
        let Self::File(path, file) = self else { return Ok(()) };
        file.sync_all()
            .map_err(|error| Failure::caused(format!("cannot sync {}", path.display()), &error))
    }
}

/// Removes the complete lines from the buffer and passes each to `take`.
fn lines(came: &mut Vec<u8>, mut take: impl FnMut(&[u8]) -> Outcome) -> Outcome {
    let Some(end) = came.iter().rposition(|byte| *byte == b'\n') else { return Ok(()) };
    let rest = came.split_off(end + 1);
    for line in came.split_inclusive(|byte| *byte == b'\n') {
        take(line)?;
    }
    *came = rest;
    Ok(())
}

impl Export {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        let (mut sink, mut progress) = match &self.out {
            Some(path) => Sink::file(path)?,
            None => (Sink::Stdout, Progress::default()),
        };
        if progress.is_over() {
            // The file holds a complete export: extend it past its original end.
            progress.to = None;
        }
        let mut vain = 0;
        loop {
            let before = progress.bytes;
            let from = progress.last.map(|last| last + 1).or(self.from);
            let call = Call::get(format!("{BASE}/audit/export"))
                .query_some("from", from)
                .query_some("to", progress.to.or(self.to));
            let mut body = client.chunks(client.stream(call).await?);
            let (mut came, mut broke) = (vec![], None);
            while let Some(bytes) = body.next().await {
                match bytes {
                    Ok(bytes) => came.extend_from_slice(&bytes),
                    Err(error) => broke = Some(chain(&error)),
                }
                lines(&mut came, |line| {
                    progress.take(line);
                    sink.write(line)
                })?;
            }
            if progress.is_over() {
                sink.finish()?;
                let (last, to) = (progress.last.unwrap_or_default(), &self.out);
                let file = to.as_ref().map_or("FILE".to_owned(), |path| path.display().to_string());
                output::say(format!(
                    "exported up to record {last}; verify it offline with `palisade audit verify {file} --key KEY`"
                ));
                return Ok(());
            }
            vain = if progress.bytes > before { 0 } else { vain + 1 };
            if vain >= VAIN_MAX {
                let why = broke.unwrap_or_else(|| "the stream ended early".to_owned());
                return Err(Failure::new(
                    Exit::Unavailable,
                    format!("the export was interrupted: {why}"),
                )
                .hint("run the command again with --out FILE to resume the export"));
            }
        }
    }
}

/// Flags of `audit verify`.
#[derive(Debug, clap::Args)]
pub(super) struct Verify {
    /// Export to verify offline, or - for stdin [default: the cluster's audit log, over the network]
    file: Option<PathBuf>,
    /// The cluster's key from `palisade audit key`, or a file that contains it; repeatable
    #[arg(long = "key", value_name = "KEY", requires = "file")]
    keys: Vec<String>,
}

fn keys_of(given: &[String]) -> Outcome<Vec<Verifier>> {
    let mut keys = vec![];
    for text in given {
        if let Ok(key) = text.parse() {
            keys.push(key);
            continue;
        }
        let read = fs::read_to_string(text).map_err(|error| {
            Failure::caused(
                format!("{text:?} is neither a key nor a file that contains one"),
                &error,
            )
            .hint("run `palisade audit key` against a cluster that you trust to get its key")
        })?;
        for line in read.lines().filter(|line| !line.trim().is_empty()) {
            let key = line.parse();
            keys.push(key.map_err(|error| Failure::caused(format!("{text}: not a key"), &error))?);
        }
    }
    if keys.is_empty() {
        return Err(Failure::usage(
            "--key is required: an export is verified with the cluster's key",
        )
        .hint("run `palisade audit key` against a cluster that you trust to get its key"));
    }
    Ok(keys)
}

impl Verify {
    /// Verifies an export file. Returns `false` if no file was given.
    pub(super) fn offline(&self, format: Format) -> Outcome<bool> {
        let Some(path) = &self.file else { return Ok(false) };
        let keys = keys_of(&self.keys)?;
        let verified = if path.as_os_str() == "-" {
            verify(std::io::stdin().lock(), &keys)
        } else {
            let file = File::open(path).map_err(|error| {
                Failure::caused(format!("cannot read {}", path.display()), &error)
            })?;
            verify(BufReader::new(file), &keys)
        };
        let report = verified.map_err(|flaw| {
            Failure::new(Exit::Error, format!("{} failed verification: {flaw}", path.display())).hint(
                "keep the file unchanged; export again, compare the two files, and find out who had access to it",
            )
        })?;
        tell(format, &report)?;
        Ok(true)
    }
}

fn tell(format: Format, report: &Report) -> Outcome {
    let Report { records, first, last, head, between, checkpoints, exported_at } = report;
    let (from, to) = between.clone().unwrap_or_default();
    if matches!(format, Format::Json | Format::Yaml) {
        let value = json!({
            "records": records, "first": first, "last": last, "head": head, "from": from, "to": to,
            "checkpoints": checkpoints, "exportedAt": exported_at,
        });
        return output::data(output::render_value(format, &value)?.as_bytes());
    }
    output::say(format!(
        "verified: {records} records, {first} to {last}, from {from} to {to}; exported at {exported_at}; \
         {checkpoints} signed checkpoints"
    ));
    if *first > 1 {
        output::say(format!("the export declares that it omits records 1 to {}", first - 1));
    }
    output::data(format!("{head}\n").as_bytes())
}

/// Prints the key.
pub(super) async fn key(session: &Session) -> Outcome {
    let key = session.client()?.fetch(GET_KEY, &Nothing {}).await?;
    match session.format() {
        Format::Json | Format::Yaml => {
            output::data(output::render_value(session.format(), &key.body)?.as_bytes())
        }
        _ => output::data(format!("{}\n", output::shown(&key.key)).as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(from: u64, to: u64) -> String {
        let formation = palisade_state::Formation::default();
        let extent = Extent { from, to, prev: vec![1; 32], head: vec![2; 32], at_ms: 0 };
        let note = format!("{}\n— somebody x\n", extent.text(&formation));
        Line::Export { note }.text().unwrap()
    }

    #[test]
    fn an_interrupted_export_resumes_after_its_last_complete_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.ndjson");
        let record = json!({
            "type": "record", "seq": 4, "revision": 9, "at": "", "actor": "", "method": "", "resource": "",
            "tenant": "", "outcome": "", "requestId": "", "prevHash": "", "hash": "",
        });
        let whole = format!("{}{record}\n", header(4, 7));
        fs::write(&path, format!("{whole}{{\"type\":\"rec")).unwrap();
        let (sink, progress) = Sink::file(&path).unwrap();
        assert_eq!((progress.last, progress.to, progress.is_over()), (Some(4), Some(7), false));
        drop(sink);
        assert_eq!(fs::read_to_string(&path).unwrap(), whole);
        let (_, fresh) = Sink::file(&dir.path().join("new")).unwrap();
        assert_eq!(fresh, Progress::default());
    }

    #[test]
    fn a_file_that_is_not_an_export_is_left_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["pal_a_b", "one\ntwo"] {
            fs::write(&file, text).unwrap();
            assert!(Sink::file(file.path()).is_err());
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
    }

    #[test]
    fn lines_are_reassembled_across_chunks() {
        let (mut came, mut taken) = (vec![], vec![]);
        for piece in ["a", "b\nc", "\n\nd"] {
            came.extend_from_slice(piece.as_bytes());
            lines(&mut came, |line| {
                taken.push(String::from_utf8_lossy(line).into_owned());
                Ok(())
            })
            .unwrap();
        }
        assert_eq!((taken.join("|").as_str(), came.as_slice()), ("ab\n|c\n|\n", &b"d"[..]));
    }

    #[test]
    fn a_key_is_given_as_text_or_as_a_file() {
        let key = "example.com/foo+530d903a+AekyeRrm56hApGFkyQR4ZCbV54Id2LKaANYcrnKv3U2k";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, format!("{key}\n")).unwrap();
        let given = [key.to_owned(), path.display().to_string()];
        let keys = keys_of(&given).unwrap();
        assert_eq!(keys[0], keys[1]);
        assert!(keys_of(&["/no/such/file".to_owned()]).is_err() && keys_of(&[]).is_err());
    }
}
