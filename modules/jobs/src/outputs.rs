//! The small values that tasks hand to later steps. A task writes lines of `NAME=VALUE`.

use std::collections::BTreeMap;

use palisade_contract::Result;
use palisade_runner::{OUTPUT_BYTES_MAX, Output};
use palisade_state::{Table, Tx, View};
use serde::{Deserialize, Serialize};

use crate::{Jobs, Step};

/// The outputs of one step.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct OutputsRow {
    /// The text that each copy has written, by its index.
    texts: BTreeMap<u32, String>,
}

/// A step's outputs by name. A name that was written several times has a line for each value.
pub type Values = BTreeMap<String, String>;

/// By `<job>/<name of the step>`.
pub(crate) const OUTPUTS: Table<String, OutputsRow> = Table::new("job_outputs", &[]);

/// Whether an output can have this name, which becomes part of a variable's.
#[must_use]
pub fn is_output_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    (1..=63).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Each line that is not blank, with its number. An invalid one has no name and value.
fn lines(text: &str) -> impl Iterator<Item = (usize, Option<(&str, &str)>)> {
    let filled = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
    filled.map(|(number, line)| {
        let is_valid = |(name, value): &(&str, &str)| is_output_name(name) && !value.contains('\0');
        (number, line.split_once('=').filter(is_valid))
    })
}

fn values(row: &OutputsRow) -> Values {
    let mut all = BTreeMap::<String, Vec<&str>>::new();
    for (name, value) in row.texts.values().flat_map(|text| lines(text)).filter_map(|line| line.1) {
        all.entry(name.to_owned()).or_default().push(value);
    }
    all.into_iter().map(|(name, lines)| (name, lines.join("\n"))).collect()
}

/// The outputs of a step, in the order of its copies.
pub(crate) fn of_step(view: &View, job: &str, step: &str) -> Result<Values> {
    let row = OUTPUTS.get(view, &format!("{job}/{step}"))?.map(|row| row.value);
    Ok(values(&row.unwrap_or_default()))
}

/// The outputs of one step while its tasks add to them.
pub struct StepOutputs {
    key: String,
    row: OutputsRow,
    bytes: usize,
}

#[expect(clippy::missing_errors_doc, reason = "each fails if a record cannot be read or written")]
impl StepOutputs {
    /// Reads those of the step with this name.
    pub fn read(tx: &mut Tx, job: &str, step: &str) -> Result<Self> {
        let key = format!("{job}/{step}");
        let row = tx.get(&OUTPUTS, &key)?.unwrap_or_default();
        Ok(Self { key, bytes: row.texts.values().map(String::len).sum(), row })
    }

    /// Whether these would exceed the limit of the step.
    pub(crate) fn would_overflow(&self, output: &Output) -> bool {
        output.as_ref().is_ok_and(|text| self.bytes + text.len() > OUTPUT_BYTES_MAX)
    }

    /// Adds what a copy has written. The error says why its attempt fails instead.
    pub fn add(&mut self, index: u32, output: Output) -> Result<(), String> {
        if self.would_overflow(&output) {
            let kib = OUTPUT_BYTES_MAX / 1024;
            return Err(format!(
                "the outputs of its step exceed {kib} KiB; use a workspace for data"
            ));
        }
        let text = output.map_err(|why| format!("its outputs {why}"))?;
        if let Some((number, _)) = lines(&text).find(|(_, pair)| pair.is_none()) {
            return Err(format!(
                "line {number} of its outputs is not NAME=VALUE, with a name of letters, digits, _ and -"
            ));
        }
        self.bytes += text.len();
        self.row.texts.insert(index, text);
        Ok(())
    }

    /// Stores them.
    pub fn save(&self, tx: &mut Tx) -> Result<()> {
        Ok(tx.put(&OUTPUTS, &self.key, &self.row)?)
    }
}

#[expect(clippy::missing_errors_doc, reason = "it fails if a record cannot be read")]
impl Step<'_> {
    /// The outputs of the job's steps so far, by their names.
    pub fn outputs_of_job(&self, tx: &mut Tx) -> Result<BTreeMap<String, Values>> {
        let prefix = format!("{}/", self.reference.job);
        let rows = tx.scan(&OUTPUTS, prefix.as_bytes())?.into_iter();
        Ok(rows.map(|(key, row)| (key[prefix.len()..].to_owned(), values(&row))).collect())
    }
}

#[expect(clippy::missing_errors_doc, reason = "it fails if a record cannot be read or written")]
impl Jobs {
    /// Gives a job that continues an earlier one the outputs of that job's steps which `is_kept` chooses by name.
    pub fn copy_outputs(
        &self,
        tx: &mut Tx,
        (earlier, job): (&str, &str),
        is_kept: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let prefix = format!("{earlier}/");
        for (key, row) in tx.scan(&OUTPUTS, prefix.as_bytes())? {
            let step = &key[prefix.len()..];
            if is_kept(step) {
                tx.put(&OUTPUTS, &format!("{job}/{step}"), &row)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_names_are_lists_in_the_order_of_the_copies() {
        let mut outputs = StepOutputs { key: String::new(), row: OutputsRow::default(), bytes: 0 };
        outputs.add(1, Ok("file=c\n".into())).unwrap();
        outputs.add(0, Ok("file=a=1\r\n\r\nfile=$b\nempty=".into())).unwrap();
        assert!(outputs.add(2, Ok("ok=1\nno name\n".into())).unwrap_err().starts_with("line 2 "));
        assert!(outputs.add(2, Ok("x=1\n".repeat(20_000))).unwrap_err().contains("64 KiB"));

        let expected = [("empty", ""), ("file", "a=1\n$b\nc")];
        assert_eq!(values(&outputs.row), expected.map(|(a, b)| (a.into(), b.into())).into());
    }
}
