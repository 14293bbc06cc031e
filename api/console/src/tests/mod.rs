mod app;
mod changes;
mod jobs;
mod pages;
pub(crate) mod samples;
mod sessions;
mod tenants;
mod world;
