//! Separates a node's notes about missing output from the output, so that they go to standard error.

use crate::output::{self, Outcome};

/// What such a note begins with. It ends with its line.
pub(in crate::commands) const START: &str = "[output is missing here: ";
const BYTES_MAX: usize = 100;

/// Holds the end of a chunk while that may be the start of a note.
#[derive(Default)]
pub(in crate::commands) struct Marks {
    held: Vec<u8>,
    /// It has printed a note.
    pub has_gap: bool,
}

impl Marks {
    /// Gives the output in `bytes` to `print`, and prints the notes between it under `name`.
    pub fn feed(
        &mut self,
        name: &str,
        bytes: &[u8],
        mut print: impl FnMut(&[u8]) -> Outcome,
    ) -> Outcome {
        let all = [&self.finish(), bytes].concat();
        let (mut from, mut to) = (0, all.len());
        for at in (0..all.len()).filter(|at| all[*at] == b'[') {
            let rest = &all[at..all.len().min(at + BYTES_MAX)];
            if at < from || !rest.iter().zip(START.bytes()).all(|(a, b)| *a == b) {
                continue;
            }
            if let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                print(&all[from..at])?;
                say(name, &String::from_utf8_lossy(&rest[..end]));
                self.has_gap = true;
                from = at + end + 1;
            } else if rest.len() < BYTES_MAX {
                (self.held, to) = (rest.to_vec(), at);
                break;
            }
        }
        print(&all[from..to])
    }

    /// The output that is still held.
    pub fn finish(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.held)
    }
}

pub(in crate::commands) fn say(name: &str, note: &str) {
    output::say(format!(
        "--- {name}: {}",
        output::on_one_line(note.trim_matches(['[', ']']).to_owned())
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_notes_leave_the_output_however_it_is_split() {
        let log = b"[a] [output\n[output is missing here: gone]\nb\n[out";
        for size in 1..=log.len() {
            let (mut marks, mut out) = (Marks::default(), Vec::new());
            for chunk in log.chunks(size) {
                let keep = |bytes: &[u8]| {
                    out.extend_from_slice(bytes);
                    Ok(())
                };
                marks.feed("web-1", chunk, keep).unwrap();
            }
            assert_eq!([out, marks.finish()].concat(), b"[a] [output\nb\n[out");
        }
    }
}
