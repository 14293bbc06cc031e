//! Sends a long list to a side that has a similar one, at the cost of their differences.

use std::io::{self, Read, Write};

use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use palisade_tunnel::delta::{Base, Format, Part, Signature};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Link,
    exchange::{MESSAGE_BYTES_MAX, too_long},
};

impl Link {
    /// Sends a value as JSON to a side that calls [`Link::receive_changes`].
    ///
    /// # Errors
    /// The link is broken.
    pub fn send_changes(&mut self, value: &impl Serialize) -> io::Result<()> {
        let json = serde_json::to_vec(value)?;
        let signature = Signature(self.receive_frame()?);
        let mut compressed = DeflateEncoder::new(Vec::new(), Compression::default());
        signature.encode(Format::List, &json[..], |batch| compressed.write_all(batch))?;
        self.send_frame(&compressed.finish()?)
    }

    /// Receives a value. What its JSON has in common with that of `similar` does not travel.
    ///
    /// # Errors
    /// The link is broken, or the value is invalid or too long.
    pub fn receive_changes<T: DeserializeOwned>(
        &mut self,
        similar: &impl Serialize,
    ) -> io::Result<T> {
        let old = serde_json::to_vec(similar)?;
        let (base, signature) = Base::read(Format::List, &old[..])?;
        self.send_frame(&signature.0)?;

        let mut instructions = Vec::new();
        let compressed = self.receive_frame()?;
        DeflateDecoder::new(&compressed[..])
            .take(MESSAGE_BYTES_MAX)
            .read_to_end(&mut instructions)?;
        let mut json = Vec::new();
        base.decode(&instructions, |part| {
            let index = |offset: u64| usize::try_from(offset).map_err(io::Error::other);
            json.extend_from_slice(match part {
                Part::Old(range) => &old[index(range.start)?..index(range.end)?],
                Part::New(bytes) => bytes,
            });
            if json.len() as u64 > MESSAGE_BYTES_MAX { Err(too_long()) } else { Ok(()) }
        })?;
        Ok(serde_json::from_slice(&json)?)
    }
}
