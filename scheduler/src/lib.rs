//! Shard ownership, the reconciler loop, migrations, node controllers, placement and the job engine.
//!
//! **Architecture invariant:** `dag` and `placement` are pure. Everything else performs I/O only through the
//! ports of its context.

pub mod dag;
pub mod migrate;
mod node_controllers;
pub mod placement;
pub mod rehearsal;
pub mod resources;
mod resync;
mod run;
pub mod worker;

pub use node_controllers::NodeControllers;
