//! The records of the protocol. Numbers are little-endian, and every length has a limit.

use std::{
    ffi::OsString,
    io::{self, Read, Write},
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Path, PathBuf},
};

pub(crate) const VERSION: u8 = 1;
/// The unit in which files are compared.
pub(crate) const BLOCK: u64 = 32 * 1024;
pub(crate) const BUFFER_BYTES: usize = 256 * 1024;
pub(crate) const PATH_BYTES_MAX: usize = 4096;
/// Linux's limit for the value of one extended attribute, and ours for all of a file's.
pub(crate) const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

pub(crate) type Hash = [u8; 16];
/// A file's inode and change time. If it is the same, so is the file. All zeros matches nothing.
pub(crate) type Stamp = [u64; 3];
pub(crate) const NO_STAMP: Stamp = [0; 3];

pub(crate) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(crate) fn hash(bytes: &[u8]) -> Hash {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().first_chunk().copied().unwrap_or_default()
}

pub(crate) trait Get: Read {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes).map(|()| bytes)
    }

    fn byte(&mut self) -> io::Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn word(&mut self) -> io::Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn number(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn blob(&mut self, most: usize) -> io::Result<Vec<u8>> {
        let length = self.word()? as usize;
        if length > most {
            return Err(invalid(format!("a field has {length} bytes; the limit is {most}")));
        }
        let mut bytes = vec![0; length];
        self.read_exact(&mut bytes).map(|()| bytes)
    }

    fn path(&mut self) -> io::Result<PathBuf> {
        Ok(OsString::from_vec(self.blob(PATH_BYTES_MAX)?).into())
    }

    fn stamp(&mut self) -> io::Result<Stamp> {
        Ok([self.number()?, self.number()?, self.number()?])
    }
}

impl<R: Read> Get for R {}

pub(crate) trait Put: Write {
    fn put_numbers(&mut self, numbers: &[u64]) -> io::Result<()> {
        numbers.iter().try_for_each(|number| self.write_all(&number.to_le_bytes()))
    }

    fn put_blob(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.write_all(&length.to_le_bytes())?;
        self.write_all(bytes)
    }

    /// Begins a file of an inventory. Its blocks follow.
    fn put_known(&mut self, path: &Path, stamp: Stamp) -> io::Result<()> {
        self.write_all(&[1])?;
        self.put_blob(path.as_os_str().as_bytes())?;
        self.put_numbers(&stamp)
    }
}

impl<W: Write> Put for W {}

/// One step through a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Block {
    End,
    /// The receiver has this block.
    Known(Hash),
    /// So many blocks are holes.
    Holes(u64),
    /// The block's bytes follow.
    Data(Hash),
}

impl Block {
    pub(crate) fn read(input: &mut impl Read) -> io::Result<Self> {
        Ok(match input.byte()? {
            0 => Self::End,
            1 => Self::Known(input.array()?),
            2 => Self::Holes(input.number()?),
            3 => Self::Data(input.array()?),
            other => return Err(invalid(format!("a block has the unknown type {other}"))),
        })
    }

    pub(crate) fn write(self, output: &mut impl Write) -> io::Result<()> {
        match self {
            Self::End => output.write_all(&[0]),
            Self::Known(hash) => output.write_all(&[1]).and_then(|()| output.write_all(&hash)),
            Self::Holes(count) => {
                output.write_all(&[2]).and_then(|()| output.put_numbers(&[count]))
            }
            Self::Data(hash) => output.write_all(&[3]).and_then(|()| output.write_all(&hash)),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Directory = 1,
    /// A file that the receiver does not have.
    NewFile,
    /// A file that it has, and that may have changed.
    ChangedFile,
    /// A file that it has as it is.
    SameFile,
    Symlink,
    /// Another name of an earlier file.
    HardLink,
    /// A pipe, a socket or a device.
    Special,
}

const KINDS: [Kind; 7] = [
    Kind::Directory,
    Kind::NewFile,
    Kind::ChangedFile,
    Kind::SameFile,
    Kind::Symlink,
    Kind::HardLink,
    Kind::Special,
];

/// One name in the tree. The blocks of a file follow it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    pub kind: Kind,
    /// Relative to the root, whose own path is empty.
    pub path: PathBuf,
    /// With the bits of the file's type.
    pub mode: u32,
    pub owner: (u32, u32),
    pub modified: (i64, u32),
    /// For a device, its number.
    pub size: u64,
    pub stamp: Stamp,
    pub link: PathBuf,
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Entry {
    /// `None` at the end of the tree.
    pub(crate) fn read(input: &mut impl Read) -> io::Result<Option<Self>> {
        let Some(position) = usize::from(input.byte()?).checked_sub(1) else { return Ok(None) };
        let mut entry = Self {
            kind: *KINDS.get(position).ok_or_else(|| invalid("an entry has an unknown type"))?,
            path: input.path()?,
            link: input.path()?,
            mode: input.word()?,
            owner: (input.word()?, input.word()?),
            modified: {
                let nanoseconds = input.word()?;
                (input.number()?.cast_signed(), nanoseconds)
            },
            size: input.number()?,
            stamp: input.stamp()?,
            attributes: Vec::new(),
        };
        let mut room = 2 * ATTRIBUTE_BYTES_MAX;
        loop {
            let name = input.blob(room)?;
            if name.is_empty() {
                return Ok(Some(entry));
            }
            let value = input.blob(room - name.len())?;
            room -= name.len() + value.len();
            entry.attributes.push((name, value));
        }
    }

    pub(crate) fn write(&self, output: &mut impl Write) -> io::Result<()> {
        output.write_all(&[self.kind as u8])?;
        output.put_blob(self.path.as_os_str().as_bytes())?;
        output.put_blob(self.link.as_os_str().as_bytes())?;
        for word in [self.mode, self.owner.0, self.owner.1, self.modified.1] {
            output.write_all(&word.to_le_bytes())?;
        }
        output.put_numbers(&[self.modified.0.cast_unsigned(), self.size])?;
        output.put_numbers(&self.stamp)?;
        for (name, value) in &self.attributes {
            output.put_blob(name)?;
            output.put_blob(value)?;
        }
        output.put_blob(&[])
    }
}
