//! Crash points: named places in the product where a node can lose power or be killed.

use super::nodes::{Incarnation, Nodes};

/// How a node ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The process is killed. Written data survives.
    Process,
    /// Power is lost. Unsynced data is lost, wholly or in part.
    Power,
}

/// An armed crash point.
#[derive(Clone, Debug)]
pub struct Armed {
    /// The node that ends.
    pub node: u64,
    /// Where it ends.
    pub point: &'static str,
    /// How many times the point is passed before it fires.
    pub after: u64,
    /// How it ends.
    pub end: End,
    /// Decides what the disk keeps.
    pub seed: u64,
}

/// The crash points in the log and disk code that faults target.
pub const POINTS: &[&str] = &[
    "wal.after_write",
    "wal.before_sync",
    "wal.sync",
    "wal.after_sync",
    "wal.before_callback",
    "wal.rotate.sealed",
    "wal.rotate.created",
    "wal.rotate.done",
    "wal.drop.removed",
    "disk.snapshot.renamed",
    "disk.snapshot.synced",
    "disk.segment.renamed",
    "disk.dir.synced",
    "disk.removed",
    "answer.vote",
    "answer.heartbeat",
    "answer.transfer",
    "answer.snapshot",
    "answer.append",
    "heard.vote",
    "heard.snapshot",
];

impl Nodes {
    /// Called when an incarnation reaches a crash point, where it may be killed.
    pub fn pass(&self, life: Incarnation, point: &'static str) {
        let (armed, disk) = {
            let mut state = self.state();
            let Some(known) = state.lives.get(&life) else { return };
            let (node, disk) = (known.node, known.disk.clone());
            let found = state.armed.iter().position(|a| a.node == node && a.point == point);
            let Some(found) = found else { return };
            let Some(armed) = state.armed.get_mut(found) else { return };
            if armed.after > 0 {
                armed.after -= 1;
                return;
            }
            (state.armed.remove(found), disk)
        };
        if self.is_gone(life) {
            return;
        }
        self.tell(|| format!("node {} ends at {point} ({:?})", armed.node, armed.end));
        self.note(&[0xdead, armed.node, point.len() as u64]);
        // Capture the disk now, so that nothing the task writes before it yields survives.
        if let Some(disk) = disk {
            disk.ends(armed.end, armed.seed);
        }
        self.doom(life, point);
    }
}
