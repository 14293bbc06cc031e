//! Tests of the module on an in-memory store, with the modules that it depends on and one that has a destructive
//! method.

mod approvers;
mod commands;
mod ends;
mod findings;
mod inputs;
mod own;
mod plans;
mod release;
mod walk;
mod world;
