//! Exchanges single files between a user's directory and its copy on a node, while services run with that copy.
//!
//! The client decides, and sends one [`Request`] on each tunnel. `docs/internals/uploads.md` has the rules.
//!
//! # Invariants
//! - `UPL-7` The receiver changes only paths below its directory that it has chosen itself, and only if they still have
//!   the content that it expects. Neither side follows a link.

mod files;
mod survey;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Write},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use self::{
    files::{Links, Received, Refusal, receive_files, send_files},
    survey::{Columns, Entry, Survey, hash_of_file},
};
use crate::{Link, merge::Sent, wire::invalid};

pub(crate) const MESSAGE_BYTES_MAX: u64 = 128 << 20;
/// How many checkouts a copy remembers.
const CHECKOUTS_MAX: usize = 8;

/// The content of paths, as in a listing. `None` stands for a path that does not exist.
pub type Contents = BTreeMap<String, Option<String>>;

/// What a client asks of a node. `mount` is the container's path of a read-only copy, and is empty for a volume.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Request {
    /// Returns whether any file of the volume was exchanged outside a deploy.
    IsTouched,
    /// Returns whether a copy of a directory is known to be as it was deployed.
    IsIntact { mount: String },
    /// Returns a [`Survey`] with the hashes of what was sent and of `paths`. It returns null if there is no such
    /// directory, or if its version is still `unless`.
    Survey { mount: String, paths: Vec<String>, unless: Option<String> },
    /// The same in few bytes: `paths` follows with [`Link::send_changes`], and [`Columns`] come back in that way.
    SurveyChanges { mount: String, unless: Option<String> },
    /// These files follow, which take `bytes`. Returns a [`Received`].
    Put { mount: String, expected: Contents, bytes: u64, record: Record },
    /// Returns these files of the volume.
    Get(Vec<String>),
    /// Returns null.
    Record(Record),
    /// Returns the hash of a file that is mounted by itself, or null if the node cannot replace it.
    Hash { mount: String },
    /// The new content of such a file follows. Returns null.
    Replace { mount: String, bytes: u64 },
}

/// The files outside version control that one checkout has exchanged with a copy. No merge deletes them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Checkout {
    /// Identifies its directory.
    pub id: String,
    /// What both sides had at their last exchange.
    pub files: Contents,
}

/// A change of what a copy remembers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Files that count as sent from now on, for every checkout.
    pub sent: Contents,
    /// Files that only this checkout is known to have.
    pub own: Checkout,
    /// Sets [`Sent::is_ahead`].
    pub is_ahead: bool,
    /// Replaces [`Sent::deletable`].
    pub deletable: Option<BTreeSet<String>>,
}

impl Record {
    /// Applies it.
    pub fn apply(self, sent: &mut Sent) {
        for (path, content) in self.sent {
            sent.others.remove(&path);
            sent.checkouts.iter_mut().for_each(|checkout| _ = checkout.files.remove(&path));
            match content {
                Some(content) => sent.files.insert(path, content),
                None => sent.files.remove(&path),
            };
        }

        let Checkout { id, files: changed } = self.own;
        let earlier = sent.checkouts.extract_if(.., |checkout| checkout.id == id).next();
        let mut files = earlier.unwrap_or_default().files;
        files.extend(changed);
        files.retain(|path, content| content.is_some() || sent.files.contains_key(path));
        sent.checkouts.insert(0, Checkout { id, files });
        sent.checkouts.retain(|checkout| !checkout.files.is_empty());
        sent.checkouts.truncate(CHECKOUTS_MAX);

        sent.is_ahead |= self.is_ahead;
        if let Some(deletable) = self.deletable {
            sent.deletable = deletable;
        }
    }
}

impl Link {
    /// Sends JSON after its length, so that more can follow.
    ///
    /// # Errors
    /// The link is broken.
    pub fn send_message(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.send_frame(&serde_json::to_vec(value)?)
    }

    pub(crate) fn send_frame(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.output.write_all(&[&(bytes.len() as u64).to_le_bytes()[..], bytes].concat())
    }

    /// Receives such a message.
    ///
    /// # Errors
    /// The link is broken, or the message is invalid or too long.
    pub fn receive_message<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.receive_frame()?)?)
    }

    pub(crate) fn receive_frame(&mut self) -> io::Result<Vec<u8>> {
        let mut length = [0; 8];
        self.input.read_exact(&mut length)?;
        let length = u64::from_le_bytes(length);
        if length > MESSAGE_BYTES_MAX {
            return Err(too_long());
        }
        let mut bytes = Vec::new();
        self.receive_bytes(&mut bytes, length)?;
        Ok(bytes)
    }

    /// Sends exactly so many bytes.
    ///
    /// # Errors
    /// The link is broken, or the source has fewer.
    pub fn send_bytes(&mut self, from: impl Read, bytes: u64) -> io::Result<()> {
        copy_exactly(from, &mut self.output, bytes)
    }

    /// Receives exactly so many bytes.
    ///
    /// # Errors
    /// The link is broken, or they cannot be written.
    pub fn receive_bytes(&mut self, to: impl Write, bytes: u64) -> io::Result<()> {
        copy_exactly(&mut self.input, to, bytes)
    }
}

pub(crate) fn too_long() -> io::Error {
    invalid(format!("the list of files exceeds {MESSAGE_BYTES_MAX} bytes"))
}

fn copy_exactly(from: impl Read, mut to: impl Write, bytes: u64) -> io::Result<()> {
    let mut from = io::BufReader::with_capacity(crate::wire::BUFFER_BYTES, from.take(bytes));
    if io::copy(&mut from, &mut to)? < bytes {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}
