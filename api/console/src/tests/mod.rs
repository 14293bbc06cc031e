mod changes;
mod pages;
mod sessions;
mod tenants;
mod world;
