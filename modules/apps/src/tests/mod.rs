//! The module on a bench, with the real modules below it and simulated agents.

mod access;
mod admission;
mod approvals;
mod clones;
mod commands;
mod copies;
mod data;
mod deploys;
mod going_back;
mod history;
mod images;
mod locks;
mod numbers;
mod parts;
mod previews;
mod projects;
mod refresh;
mod removal;
mod rights;
mod snapshots;
mod starts;
mod summaries;
mod take_overs;
mod undo;
mod volume_work;
mod world;
