//! What modules change in a restored state, before its first replica starts.

use palisade_state::{Tx, View};

use crate::Result;

/// Which of a backup's access is still valid.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Trust<'a> {
    /// Unknown. Sessions and expired tokens end, and the other credentials are suspended.
    Backup,
    /// What this later backup has revoked ends too. The rest is suspended, because more may have been revoked since.
    NewerBackup(&'a View),
    /// What the cluster's last state still allows.
    LastState(&'a View),
    /// None.
    Nothing,
}

impl<'a> Trust<'a> {
    /// The later state of the cluster, if one is known.
    #[must_use]
    pub fn newer(self) -> Option<&'a View> {
        match self {
            Self::NewerBackup(view) | Self::LastState(view) => Some(view),
            Self::Backup | Self::Nothing => None,
        }
    }

    /// Whether a credential escapes revocation. `is_in` says whether a state accepts it.
    ///
    /// # Errors
    /// Those of `is_in`.
    pub fn keeps(self, is_in: impl FnOnce(&View) -> Result<bool>) -> Result<bool> {
        match self {
            Self::Backup => Ok(true),
            Self::NewerBackup(view) | Self::LastState(view) => is_in(view),
            Self::Nothing => Ok(false),
        }
    }
}

type Write = Box<dyn Fn(&mut Tx) -> Result<()>>;

/// A change of one record.
pub struct Change {
    /// What to report to the operator. It may be empty.
    pub summary: String,
    write: Write,
}

impl Change {
    /// A change that `write` makes.
    pub fn new(summary: String, write: impl Fn(&mut Tx) -> Result<()> + 'static) -> Self {
        Self { summary, write: Box::new(write) }
    }

    /// Makes it.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn apply(&self, tx: &mut Tx) -> Result<()> {
        (self.write)(tx)
    }
}
