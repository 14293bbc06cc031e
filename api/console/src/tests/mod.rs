mod app;
mod changes;
mod pages;
mod sessions;
mod tenants;
mod world;
