//! The modules in memory, with an emulated BMC and a scripted site.

mod approvals;
mod catalog;
mod failover;
mod workflows;
mod world;
