//! Finds the directory in which an engine keeps images.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;

const CONFIG: &str = "/etc/containerd/config.toml";
const DEFAULT_ROOT: &str = "/var/lib/containerd";

/// With the containerd image store, which is Docker 29's default, that is containerd's root. The API does not name it.
pub(super) fn image_dir(info: &Value) -> PathBuf {
    let own = PathBuf::from(info["DockerRootDir"].as_str().unwrap_or_default());
    // A containerd that dockerd started itself has its root below Docker's.
    let is_separate = match info["Containerd"]["Address"].as_str() {
        Some(address) => address.trim_start_matches("/var") == "/run/containerd/containerd.sock",
        None => !own.join("containerd").exists(),
    };
    if !is_separate || !is_containerd_store(info) {
        return own;
    }
    root_in(&fs::read_to_string(CONFIG).unwrap_or_default()).to_owned()
}

pub(super) fn is_containerd_store(info: &Value) -> bool {
    info["DriverStatus"].to_string().contains("io.containerd.snapshotter")
}

pub(super) fn manifests_dir(info: &Value) -> PathBuf {
    let text = |key| info[key].as_str().unwrap_or_default();
    Path::new(text("DockerRootDir")).join(format!("{}-images", text("Driver")))
}

/// The top-level key `root` of containerd's configuration.
fn root_in(config: &str) -> &Path {
    let top = config.lines().map(str::trim).take_while(|line| !line.starts_with('['));
    let found = top.filter_map(|line| line.split_once('=')).find(|(key, _)| key.trim() == "root");
    Path::new(found.and_then(|(_, value)| value.split(['"', '\'']).nth(1)).unwrap_or(DEFAULT_ROOT))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn images_of_the_containerd_store_are_under_its_root() {
        let mut info = json!({"DockerRootDir": "/d", "Containerd": {"Address": "/run/containerd/containerd.sock"}});
        assert_eq!(image_dir(&info), Path::new("/d"));
        info["DriverStatus"] = json!([["driver-type", "io.containerd.snapshotter.v1"]]);
        assert_ne!(image_dir(&info), Path::new("/d"));
        assert_eq!(root_in("#root = \"/a\"\nroot = '/b' # moved\n"), Path::new("/b"));
        assert_eq!(root_in("[plugins.x]\n  root = \"/c\"\n"), Path::new(DEFAULT_ROOT));
    }
}
