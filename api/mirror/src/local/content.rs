//! Makes one file's content equal to another's, and writes only the blocks that differ.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt, time::Instant};

use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use crate::{
    Meter,
    receive::{CHECK_SPACE_EVERY, punch, require_reserve},
    wire::BLOCK,
};

/// Two such blocks fit into a processor's cache.
const COMPARED_BYTES: usize = 128 * 1024;

/// Copies the content of one pass's files.
pub(super) struct Patcher<'a> {
    meter: &'a Meter,
    deadline: Option<Instant>,
    wanted: Vec<u8>,
    present: Vec<u8>,
    check_space_at: u64,
    pub written_bytes: u64,
}

/// The next part of a file that is not a hole. It is empty, and at `size`, if there is none.
fn next_data(file: &File, offset: u64, size: u64) -> io::Result<Range<u64>> {
    let find = |what| match seek(file, what) {
        Err(Errno::NXIO) => Ok(size),
        found => found,
    };
    let start = find(SeekFrom::Data(offset))?.min(size);
    // The data may have become a hole just now.
    let end = find(SeekFrom::Hole(start))?.max(start + 1);
    Ok(start..end.min(size))
}

/// Returns whether the file was long enough.
fn read_block(file: &File, block: &mut [u8], offset: u64) -> io::Result<bool> {
    match file.read_exact_at(block, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        other => other.map(|()| true),
    }
}

impl<'a> Patcher<'a> {
    pub(super) fn new(meter: &'a Meter, deadline: Option<Instant>) -> Self {
        let block = || vec![0; COMPARED_BYTES];
        Self {
            meter,
            deadline,
            wanted: block(),
            present: block(),
            check_space_at: 0,
            written_bytes: 0,
        }
    }

    /// Fails if the pass is cancelled or late.
    pub(super) fn require_time(&self) -> io::Result<()> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.meter.add(0)
    }

    /// Gives `copy` the first `size` bytes of `source`, with their holes.
    pub(super) fn patch(&mut self, source: &File, size: u64, copy: &File) -> io::Result<()> {
        let old_size = copy.metadata()?.len();
        let mut offset = 0;
        while offset < size {
            let data = next_data(source, offset, size)?;
            let hole_bytes = data.start.saturating_sub(offset);
            if hole_bytes > 0 && offset < old_size {
                punch(copy, offset, hole_bytes.div_ceil(BLOCK), hole_bytes)?;
            }

            offset = data.end;
            for start in data.step_by(COMPARED_BYTES) {
                let length = (offset - start).min(COMPARED_BYTES as u64) as usize;
                self.require_time()?;
                let (wanted, present) = (&mut self.wanted[..length], &mut self.present[..length]);
                // A file that has shrunk has a new stamp, so the next pass reads it again.
                if !read_block(source, wanted, start)? {
                    break;
                }
                if start >= old_size || !read_block(copy, present, start)? || wanted != present {
                    self.write(copy, start, length)?;
                }
            }
        }

        if copy.metadata()?.len() != size {
            copy.set_len(size)?;
        }
        Ok(())
    }

    fn write(&mut self, copy: &File, offset: u64, length: usize) -> io::Result<()> {
        if self.written_bytes >= self.check_space_at {
            self.check_space_at = self.written_bytes + CHECK_SPACE_EVERY;
            require_reserve(copy)?;
        }
        copy.write_all_at(&self.wanted[..length], offset)?;
        self.written_bytes += length as u64;
        self.meter.add(length as u64)
    }
}
