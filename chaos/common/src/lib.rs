//! What the fault rig, the simulator and the benchmarks share: recorded histories, the checks over
//! them, the linearizability checker, seeded random numbers and the real clock.
//!
//! This crate must not depend on the product's crates, because the rig depends on it.

pub mod checks;
pub mod cli;
pub mod clock;
pub mod final_state;
pub mod history;
pub mod linear;
pub mod random;
