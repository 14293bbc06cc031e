//! Jobs from end to end on the state machine in memory: the real modules, and agents that record what they do.

mod bad_nodes;
mod drains;
mod failover;
mod guarantees;
mod instances;
mod parameters;
mod pipelines;
mod plugins;
mod queue;
mod recovery;
mod runs;
mod schedules;
mod sweeps;
mod workspaces;
mod world;
