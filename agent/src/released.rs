//! The features' types that two deprecated methods of [`crate::session::Transport`] return.
//!
//! Nothing calls those methods. They stay because other programs may implement them, and they are the only reference
//! from the session to a feature.

pub(crate) use crate::features::{logs::History, volumes::VolumeWork};
