//! Runs the binary at another time.

use palisade_test_support::{Need, skip};

/// The variables that move a process's wall clock by an offset such as `+400d`. `None`, with a message, without libfaketime.
pub fn shifted(offset: &str) -> Option<[(&'static str, String); 5]> {
    let dirs = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let mut candidates = dirs.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"));
    let Some(library) = candidates.find(|file| file.exists()) else {
        skip(Need::Program("libfaketime"));
        return None;
    };

    Some([
        ("LD_PRELOAD", library.display().to_string()),
        ("FAKETIME", offset.into()),
        ("DONT_FAKE_MONOTONIC", "1".into()),
        ("FAKETIME_FORCE_MONOTONIC_FIX", "0".into()),
        ("NO_FAKE_STAT", "1".into()),
    ])
}
