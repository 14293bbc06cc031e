mod pages;
mod sessions;
mod world;
