//! The `palisade-chaos` program: one command line for the fault rig (`chaos/rig`), the simulator
//! (`chaos/sim`) and the benchmarks (`chaos/bench`). What they share is in `chaos/common`.

mod cli;

pub use cli::main;
pub use palisade_chaos_common::{checks, final_state, history, linear};
