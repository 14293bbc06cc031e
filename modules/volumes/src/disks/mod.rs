//! Keeps the records of volumes true to the nodes' disks.
//!
//! `reports` stores what an agent says. `compare` corrects one volume's record by it, and marks the copies whose disks
//! contradict the records. `conflict` decides which of those instances get, or asks the user. `labels` goes the other
//! way, and has agents write names into the directories. `restored` follows the nodes that have yet to report.
//! `older` and `empty` find the volumes that have gone back in time, and the new ones whose data is elsewhere. They only
//! gather the facts and word the advice: [`palisade_instances::gate`] decides whether an instance waits.

mod compare;
pub(crate) mod conflict;
pub(crate) mod empty;
pub(crate) mod findings;
pub(crate) mod labels;
pub(crate) mod offers;
pub(crate) mod older;
pub(crate) mod reports;
pub(crate) mod restored;
