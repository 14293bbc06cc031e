//! Gives a pool's unused space back to the node, in steps between which rounds and growth continue.
//!
//! Holes in the image would be simpler, but btrfs would count on their space. So btrfs moves its data away from the end,
//! and the image is truncated only when the smaller size is durable. A crash in between leaves an image that is too long.

use std::{
    fs::{self, File},
    io,
};

use super::{
    IMAGE, Pool, command,
    growth::{Device, STEP_BYTES, TICKS_PER_CHECK, mounted_size},
    is_mounted, run,
};
use crate::system::{
    lock,
    space::{Level, Space},
};

/// Less is not worth moving data for.
const SURPLUS_BYTES_MIN: u64 = 512 << 20;
const CUT_BYTES_MAX: u64 = 512 << 20;
/// Two minutes, so that space which is needed again at once stays.
const SURPLUS_CHECKS_MIN: u32 = 24;
/// An hour.
const TICKS_AFTER_FAILURE: u32 = 720 * TICKS_PER_CHECK;
/// The data of a chunk that is less full than this moves into other chunks.
const SPARSE_PERCENT: u8 = 75;

/// The result of [`Pool::shrink`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Shrunk {
    /// A snapshot is being read or received.
    NotNow,
    Partly,
    Fully,
}

/// A node that is short of space gets back what is otherwise not worth moving data for.
fn is_oversized(image_bytes: u64, wanted_bytes: u64, is_node_short: bool) -> bool {
    let worthwhile =
        if is_node_short { SURPLUS_BYTES_MIN / 4 } else { SURPLUS_BYTES_MIN.max(image_bytes / 5) };
    image_bytes.saturating_sub(wanted_bytes) >= worthwhile
}

impl Pool {
    fn is_oversized(&self) -> io::Result<bool> {
        let mut device = lock(&self.device);
        let Some(device) = device.as_mut() else { return Ok(false) };
        if !is_mounted(&self.home)? || self.is_being_filled()? {
            return Ok(false);
        }
        // A resize can outlive the agent that began it.
        device.size_bytes = mounted_size(&self.top)?;
        let wanted_bytes = self.wanted_size(device, device.used_bytes()?)?;
        let image_bytes = fs::metadata(self.home.join(IMAGE))?.len();
        Ok(is_oversized(image_bytes, wanted_bytes, self.owes_space()?))
    }

    /// Whether its node is short of space, and waits for what the pool's snapshots have taken.
    fn owes_space(&self) -> io::Result<bool> {
        Ok(self.is_instant && Space::of(&self.home)?.is_below(Level::Low))
    }

    /// Takes one step. It leaves as much free space as growth does.
    ///
    /// The steps compact the image once, from its end. `compacted_from` is the offset that they have reached.
    pub(crate) fn shrink(&self, compacted_from: &mut Option<u64>) -> io::Result<Shrunk> {
        // Moved data looks like a write to a group's snapshots, and older kernels refuse to send meanwhile.
        let Ok(_changing) = self.changing.try_lock() else { return Ok(Shrunk::NotNow) };
        if !lock(&self.held).is_empty() {
            return Ok(Shrunk::NotNow);
        }
        let mut device = lock(&self.device);
        let Some(device) = device.as_mut() else { return Ok(Shrunk::Fully) };
        if !is_mounted(&self.home)? {
            return Ok(Shrunk::Fully);
        }

        lock(&self.rates).skip();
        let size_bytes = self
            .wanted_size(device, device.allocated_bytes()?)?
            .max(device.size_bytes.saturating_sub(CUT_BYTES_MAX))
            .next_multiple_of(STEP_BYTES);
        if size_bytes < fs::metadata(self.home.join(IMAGE))?.len() {
            self.cut(device, size_bytes)?;
            return Ok(Shrunk::Partly);
        }

        // A step that frees nothing says nothing about the next: btrfs keeps small extents in chunks of their own.
        let end = compacted_from.unwrap_or(u64::MAX).min(device.size_bytes);
        if end == 0 {
            return Ok(Shrunk::Fully);
        }
        let start = end.saturating_sub(CUT_BYTES_MAX);
        let filter = format!("-dusage={SPARSE_PERCENT},devid=1,drange={start}..{end}");
        run(command("btrfs -q balance start").arg(filter).arg(&self.top))?;
        *compacted_from = Some(start);
        Ok(Shrunk::Partly)
    }

    fn cut(&self, device: &mut Device, size_bytes: u64) -> io::Result<()> {
        run(command("btrfs -q filesystem resize").arg(size_bytes.to_string()).arg(&self.top))?;
        device.size_bytes = mounted_size(&self.top)?;
        if device.size_bytes != size_bytes {
            let why = format!("btrfs has {} bytes instead of {size_bytes}", device.size_bytes);
            return Err(io::Error::other(why));
        }

        self.sync()?;
        let image = File::options().write(true).open(self.home.join(IMAGE))?;
        image.sync_all()?;
        image.set_len(size_bytes)?;
        run(command("losetup --set-capacity").arg(&device.path))?;
        tracing::info!(volume = self.id, size_bytes, "a volume has shrunk");
        Ok(())
    }
}

/// Decides when a pool shrinks.
#[derive(Default)]
pub(super) struct Shrinker {
    ticks_to_wait: u32,
    /// For how many checks in a row the pool was oversized.
    surplus_checks: u32,
    compacted_from: Option<u64>,
}

impl Shrinker {
    pub(super) fn tick(&mut self, pool: &Pool) {
        if self.ticks_to_wait > 0 {
            self.ticks_to_wait -= 1;
            return;
        }
        self.ticks_to_wait = self.advance(pool).unwrap_or_else(|error| {
            tracing::warn!(volume = pool.id, %error, "cannot shrink a volume");
            self.surplus_checks = 0;
            TICKS_AFTER_FAILURE
        });
    }

    /// Returns the ticks until it is due again.
    fn advance(&mut self, pool: &Pool) -> io::Result<u32> {
        if self.surplus_checks < SURPLUS_CHECKS_MIN {
            self.surplus_checks = match pool.is_oversized()? {
                true if pool.owes_space()? => SURPLUS_CHECKS_MIN,
                true => self.surplus_checks + 1,
                false => 0,
            };
            self.compacted_from = None;
            return Ok(TICKS_PER_CHECK);
        }
        match pool.shrink(&mut self.compacted_from)? {
            Shrunk::NotNow => Ok(0),
            Shrunk::Partly if pool.owes_space()? => Ok(0),
            Shrunk::Partly => Ok(TICKS_PER_CHECK),
            Shrunk::Fully => {
                self.surplus_checks = 0;
                Ok(if pool.is_oversized()? { TICKS_AFTER_FAILURE } else { TICKS_PER_CHECK })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::growth::roomy_size, *};

    #[test]
    fn only_a_large_deletion_makes_a_pool_oversized() {
        assert!(is_oversized(108 << 30, 100 << 30, true), "unless the node is short of space");
        let is_oversized =
            |image_bytes, used_bytes| is_oversized(image_bytes, roomy_size(used_bytes), false);
        assert!(!is_oversized(1 << 30, 0));
        assert!(is_oversized(2 << 30, 100 << 20));
        assert!(!is_oversized(108 << 30, 90 << 30));
        assert!(is_oversized(108 << 30, 70 << 30));
        for used in [1 << 30, 10 << 30, 1 << 40] {
            assert!(!is_oversized(roomy_size(used + used / 10), used), "it has just grown");
        }
    }
}
