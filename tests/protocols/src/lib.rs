//! The Rust code of each gRPC protocol is committed beside its `.proto` file, so that building the product needs no protobuf
//! compiler. This crate's build script generates that code again, and its test compares the two.
#![cfg(test)]

use std::{env, fs, path::Path};

const GENERATED: [(&str, &str); 2] = [
    (
        "api/proto/proto/agent.rs.inc",
        include_str!(concat!(env!("OUT_DIR"), "/palisade.agent.v1.rs")),
    ),
    ("raft/proto/peer.rs.inc", include_str!(concat!(env!("OUT_DIR"), "/palisade.raft.v1.rs"))),
];

#[test]
fn the_committed_code_matches_the_protocol_files() {
    for (name, generated) in GENERATED {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name);
        if env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&path, generated).unwrap();
        }
        assert!(
            fs::read_to_string(&path).unwrap() == generated,
            "{name} is out of date; run `UPDATE_GOLDEN=1 cargo test -p palisade-protocols`"
        );
    }
}
