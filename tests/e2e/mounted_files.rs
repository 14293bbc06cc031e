//! What deploy scripts see of mounted files under `palisade compose`, in both directions (`UPL-7`).

use std::{path::Path, process::Command};

use palisade_test_engine::Image;

use crate::support::{BINARY, Dev, docker_that_sees_mounts};

#[test]
#[ignore = "it deploys a dozen times, so it runs nightly"]
fn scripts_see_present_files_and_get_what_commands_write() {
    let Some(engine) = docker_that_sees_mounts() else { return };
    engine.import("box:1", &Image::busybox());
    let dev = Dev::with_engine(&engine.socket());

    let mut bash = Command::new("bash");
    for (name, value) in dev.home.command::<&str>(&[]).get_envs() {
        match value {
            Some(value) => bash.env(name, value),
            None => bash.env_remove(name),
        };
    }
    let programs = Path::new(BINARY).parent().unwrap().display();
    bash.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
    bash.args(["-c", include_str!("mounted_files.sh")]).current_dir(dev.home.path());
    assert!(bash.status().unwrap().success());
}
