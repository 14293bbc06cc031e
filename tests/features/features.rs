//! Gives one crate's tests the dependency features of the whole workspace, so that no dependency is built twice.
//!
//! Cargo unifies features over the packages that a command selects, and `tests/run -p CRATE` selects this one too. Its
//! only target is this empty benchmark, which `cargo test` does not build. So its dependencies count for the features,
//! but are neither compiled for it nor linked into `CRATE`.
