//! `palisade mcp`, with the official Python SDK as its client.

use std::{path::Path, process::Command};

use palisade_test_engine::{Need, has};

use crate::support::{Dev, finish};

/// `.ci/install` creates this environment.
const PYTHON: &str = "/usr/local/lib/palisade-ci/mcp/bin/python";

#[test]
fn an_assistant_operates_an_app_and_a_job_within_its_rights() {
    if !has(Need::Program("the Python SDK of MCP"), Path::new(PYTHON).exists()) {
        return;
    }
    let dev = Dev::small();
    dev.palisade(&["mcp", "--allow", "open-route"]).ends(2).says(&["remove --allow"]);

    let palisade = dev.home.command(&["mcp"]);
    let mut client = Command::new(PYTHON);
    client.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mcp/test_tools.py"));
    client.arg(palisade.get_program()).current_dir(dev.home.path());
    for (name, value) in palisade.get_envs() {
        match value {
            Some(value) => client.env(name, value),
            None => client.env_remove(name),
        };
    }
    finish(&mut client).ok();
}
