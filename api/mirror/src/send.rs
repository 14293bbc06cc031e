//! The sender. It merges its tree with the receiver's inventory, which has the same order.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::File,
    io::{self, BufReader, BufWriter, Read, Write},
    os::unix::ffi::OsStringExt,
    path::PathBuf,
};

use rustix::{
    fs::{FileType, readlinkat},
    io::Errno,
    time::{ClockId, clock_gettime},
};

use crate::{
    Link, Meter, Summary, attributes,
    blocks::{self, Piece, read_blocks},
    system::{Status, sync_file_system},
    walk::{Found, status_of, walk},
    wire::{BUFFER_BYTES, Block, Entry, Get, Hash, Kind, NO_STAMP, Put, Stamp, VERSION, invalid},
};

/// What to send.
#[derive(Clone, Debug, Default)]
pub struct Source {
    /// A directory or a file.
    pub base: PathBuf,
    /// The part of it to send. This path cannot lead outside `base`.
    pub below: PathBuf,
    /// Nothing is meant to write to it, so an entry that changes fails the pass.
    pub is_still: bool,
    /// Another pass will follow, and should skip the files that have not changed.
    pub is_repeated: bool,
    /// Up to 4 KiB for the receiver's [`Summary`].
    pub note: Vec<u8>,
}

/// Reads the receiver's inventory.
struct Inventory<R> {
    input: R,
    /// The file whose blocks come next; `None` at the end.
    file: Option<(PathBuf, Stamp)>,
    /// The number of the next block; `None` after the last.
    position: Option<u64>,
}

impl<R: Read> Inventory<R> {
    fn next_file(&mut self) -> io::Result<()> {
        while self.block()? != Block::End {}
        self.file = match self.input.byte()? {
            0 => None,
            _ => Some((self.input.path()?, self.input.stamp()?)),
        };
        self.position = self.file.as_ref().map(|_| 0);
        Ok(())
    }

    /// Skips to a file, and returns its stamp if the receiver has it.
    fn find(&mut self, entry: &Entry) -> io::Result<Option<Stamp>> {
        while self.file.as_ref().is_some_and(|(path, _)| *path < entry.path) {
            self.next_file()?;
        }
        Ok(self.file.as_ref().filter(|(path, _)| *path == entry.path).map(|(_, stamp)| *stamp))
    }

    fn block(&mut self) -> io::Result<Block> {
        let Some(position) = self.position else { return Ok(Block::End) };
        let block = Block::read(&mut self.input)?;
        self.position = match block {
            Block::End => None,
            Block::Known(_) => Some(position.saturating_add(1)),
            Block::Holes(count) => Some(position.saturating_add(count)),
            Block::Data(_) => return Err(invalid("an inventory has data")),
        };
        Ok(block)
    }

    fn hash_at(&mut self, number: u64) -> io::Result<Option<Hash>> {
        while let Some(position) = self.position.filter(|position| *position <= number) {
            if let Block::Known(hash) = self.block()?
                && position == number
            {
                return Ok(Some(hash));
            }
        }
        Ok(None)
    }
}

struct Sender<'a, R, W> {
    inventory: Inventory<R>,
    output: W,
    meter: &'a Meter,
    /// Only a file that last changed before this second gets a stamp.
    settled_before: i64,
    /// The source, until its file system has been synced.
    unsynced: Option<File>,
    /// The first name of each file that has several.
    linked: BTreeMap<(u64, u64), PathBuf>,
    buffer: Vec<u8>,
    threads: usize,
    is_still: bool,
    changed: u64,
}

pub(crate) fn stamp_of(status: &Status) -> Stamp {
    [status.identity.1, status.changed.0.cast_unsigned(), status.changed.1.into()]
}

pub(crate) fn entry_of(found: &Found<'_>, status: &Status) -> Entry {
    Entry {
        path: found.path.to_owned(),
        mode: status.mode,
        owner: status.owner,
        modified: status.modified,
        size: status.size,
        ..Entry::default()
    }
}

fn changed_error() -> io::Error {
    io::Error::other("it changed while it was read; stop the program that writes it")
}

impl<R: Read, W: Write> Sender<'_, R, W> {
    fn note_change(&mut self) -> io::Result<()> {
        self.changed += 1;
        if self.is_still { Err(changed_error()) } else { Ok(()) }
    }

    fn visit(&mut self, found: &Found<'_>) -> io::Result<()> {
        self.meter.add(0)?;
        let (status, mut entry) = (&found.status, entry_of(found, &found.status));
        match (status.kind, found.directory) {
            (_, Some(directory)) => entry.attributes = attributes::read(directory)?,
            (FileType::RegularFile, _) => return self.file(found, entry),
            (FileType::Symlink, _) => match readlinkat(found.parent, found.name, Vec::new()) {
                Err(Errno::NOENT | Errno::INVAL) => return self.note_change(),
                link => {
                    entry.kind = Kind::Symlink;
                    entry.link = OsString::from_vec(link?.into_bytes()).into();
                }
            },
            _ => {
                entry.kind = Kind::Special;
                entry.size = status.device;
            }
        }
        entry.write(&mut self.output)
    }

    fn file(&mut self, found: &Found<'_>, entry: Entry) -> io::Result<()> {
        let is_linked = found.status.is_linked;
        if let Some(first) = self.linked.get(&found.status.identity).filter(|_| is_linked) {
            let link = first.clone();
            return Entry { kind: Kind::HardLink, link, ..entry }.write(&mut self.output);
        }
        let known = self.inventory.find(&entry)?;
        if let Some(stamp) = known.filter(|stamp| *stamp == stamp_of(&found.status)) {
            self.meter.add(entry.size)?;
            Entry { kind: Kind::SameFile, stamp, ..entry }.write(&mut self.output)?;
            loop {
                let block = self.inventory.block()?;
                block.write(&mut self.output)?;
                if block == Block::End {
                    break;
                }
            }
        } else if let Some((file, status)) = found.open()? {
            let is_settled = status.changed.0 < self.settled_before;
            // A write through a mapping sets the change time only if its page was clean. So a stamp holds only for
            // what was read after a sync.
            if let Some(source) = self.unsynced.take_if(|_| is_settled) {
                sync_file_system(&source)?;
            }
            let entry = Entry {
                kind: if known.is_some() { Kind::ChangedFile } else { Kind::NewFile },
                stamp: if is_settled { stamp_of(&status) } else { NO_STAMP },
                attributes: attributes::read(&file)?,
                ..entry_of(found, &status)
            };
            entry.write(&mut self.output)?;
            self.content(&file, &status, known.is_some())?;
        } else {
            return self.note_change();
        }
        if is_linked {
            self.linked.insert(found.status.identity, found.path.to_owned());
        }
        Ok(())
    }

    fn content(&mut self, file: &File, status: &Status, is_known: bool) -> io::Result<()> {
        // A new file goes at the pace of the receiver, which hashes it on one thread.
        let threads = if is_known { self.threads } else { 1 };
        let Self { inventory, output, meter, buffer, .. } = self;
        read_blocks(file, status, buffer, threads, |piece| match piece {
            Piece::Holes(count) => Block::Holes(count).write(output),
            Piece::Data(number, bytes, hash) => {
                meter.add(bytes.len() as u64)?;
                if is_known && inventory.hash_at(number)? == Some(hash) {
                    return Block::Known(hash).write(output);
                }
                Block::Data(hash).write(output)?;
                output.write_all(bytes)
            }
        })?;
        Block::End.write(output)?;
        match stamp_of(&status_of(file)?) == stamp_of(status) {
            true => Ok(()),
            false => self.note_change(),
        }
    }
}

/// Sends one pass, and waits until the receiver has it on disk. `confirm` runs after the last read, and can fail the pass.
///
/// # Errors
/// The source cannot be read, or the receiver or the link has failed.
pub fn send(
    link: Link,
    source: &Source,
    meter: &Meter,
    confirm: impl FnOnce() -> io::Result<()>,
) -> io::Result<Summary> {
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, link.output);
    output.write_all(&[VERSION])?;
    output.put_blob(&source.note)?;
    output.flush()?;
    let (mut settled_before, mut unsynced) = (i64::MIN, None);
    if source.is_repeated {
        // Some file systems count whole seconds.
        settled_before = clock_gettime(ClockId::Realtime).tv_sec - 1;
        unsynced = Some(File::open(&source.base)?);
    }
    let input = BufReader::with_capacity(BUFFER_BYTES, link.input);
    let mut sender = Sender {
        inventory: Inventory { input, file: None, position: None },
        output,
        meter,
        settled_before,
        unsynced,
        linked: BTreeMap::new(),
        buffer: Vec::new(),
        threads: blocks::threads(),
        is_still: source.is_still,
        changed: 0,
    };
    sender.inventory.next_file()?;
    let vanished = walk(&source.base, &source.below, &mut |found| sender.visit(found))?;
    if vanished > 0 && source.is_still {
        return Err(changed_error());
    }
    let Sender { mut inventory, mut output, changed, .. } = sender;
    while inventory.file.is_some() {
        inventory.next_file()?;
    }
    confirm()?;
    let changed = changed + vanished;
    output.write_all(&[0])?;
    output.put_numbers(&[changed])?;
    output.flush()?;
    let [bytes, sent, dropped] = inventory.input.stamp()?;
    Ok(Summary { bytes, sent, changed, dropped, note: Vec::new() })
}
