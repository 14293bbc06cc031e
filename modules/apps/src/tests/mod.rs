//! The module on a bench, with the real modules below it and simulated agents.

mod access;
mod admission;
mod approvals;
mod commands;
mod copies;
mod data;
mod deploys;
mod images;
mod locks;
mod numbers;
mod parts;
mod previews;
mod projects;
mod removal;
mod starts;
mod summaries;
mod undo;
mod world;
