//! The runtime port used by sessions and convergence. All crates share it.

pub use palisade_state::port::{Rt, Runtime, timeout};
