//! Drafts from their first start to their deletion.

use palisade_node_config::{instance::Settings, wire};

use super::*;
use crate::config::Config;

const VOLUME: &str = "shop_FILE-state";

struct Node {
    _dir: tempfile::TempDir,
    content: Content,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let content = Content::new(&Config::new(dir.path()), "127.0.0.1", Default::default());
        Self { _dir: dir, content }
    }

    /// Returns the mounts of a task that has `version` at `/state`, and these volumes.
    fn prepare(&self, id: &str, version: &str, held: &[Mount]) -> Result<Vec<Mount>, Problem> {
        let inner = &self.content.0;
        let own = inner.generated.write(id, 0, (version.as_bytes(), 0o644), false).unwrap();
        let mut copies = Copies::default();
        copies.add("/state", &own, version.as_bytes());

        let mut settings = Settings::default();
        let file = SharedFile { volume: VOLUME.to_owned(), ..SharedFile::default() };
        settings.shared_files.insert("/state".to_owned(), file);
        let driver = wire::Level::Settings.name("docker");
        let mut spec = InstanceSpec { id: id.to_owned(), ..InstanceSpec::default() };
        spec.labels.extend(wire::settings_label(&driver, &settings));
        spec.driver = driver;
        spec.mounts = held.to_vec();
        spec.mounts.push(Mount { path: "/state".to_owned(), ..Mount::default() });
        inner.share_files(&mut spec, &mut copies).map(|()| spec.mounts)
    }

    /// Returns the file that the task's container gets.
    fn start(&self, id: &str, version: &str) -> PathBuf {
        self.prepare(id, version, &[]).unwrap().remove(0).host_path.into()
    }

    /// Tends the drafts, and returns the volumes.
    fn tend(&self) -> BTreeMap<String, Disk> {
        self.content.0.tend_drafts(&mut Checked::new(), true).unwrap();
        self.content.0.volumes.disks.report_all().unwrap().remove(0).disks
    }

    fn mount(&self, id: &str, path: &str) -> Mount {
        Mount {
            host_path: text(self.content.0.volumes.root.join(id).join("data")).unwrap(),
            path: path.to_owned(),
            volume: id.to_owned(),
            volume_name: VOLUME.to_owned(),
            ..Mount::default()
        }
    }
}

#[test]
fn each_version_has_one_draft_which_goes_with_its_last_user() {
    let node = Node::new();
    let old = node.start("a", "one");
    assert_eq!(node.start("b", "one"), old);
    let new = node.start("c", "two");
    fs::write(&new, "two").unwrap();

    node.content.generated().remove("a");
    assert!(node.tend().is_empty());
    assert_eq!(fs::read_to_string(&old).unwrap(), "one");
    node.content.generated().remove("b");
    assert!(node.tend().is_empty() && !old.exists() && new.exists());
}

#[test]
fn a_write_is_kept_even_if_its_task_is_gone_before_it_is_noticed() {
    let node = Node::new();
    let file = node.start("a", "one");
    fs::write(&file, "saved").unwrap();
    node.content.generated().remove("a");

    let (id, disk) = node.tend().pop_first().unwrap();
    assert!(disk.is_current() && disk.first_users.is_empty() && !file.exists());
    let held = node.mount(&id, &format!("{FILES_PATH}/state"));
    let mounts = node.prepare("b", "edited", &[held]).unwrap();
    assert_eq!(mounts.len(), 1, "FILE-3");
    assert_eq!(fs::read_to_string(&mounts[0].host_path).unwrap(), "saved", "FILE-2");
}

#[test]
fn a_writer_keeps_its_file_through_an_update_in_place_and_gets_one_volume() {
    let node = Node::new();
    let file = node.start("a", "one");
    fs::write(&file, "saved").unwrap();
    assert_eq!(node.start("a", "two"), file);
    assert_eq!(fs::read_to_string(&file).unwrap(), "saved");

    let volumes = node.tend();
    assert_eq!(Vec::from_iter(volumes.values().flat_map(|disk| &disk.first_users)), ["a"]);
    assert_eq!(node.tend(), volumes);
}

#[test]
fn the_volume_of_a_file_is_no_directory_and_no_link() {
    let node = Node::new();
    fs::write(node.start("a", "one"), "saved").unwrap();
    let (id, _) = node.tend().pop_first().unwrap();
    assert!(node.prepare("b", "one", &[node.mount(&id, "/data")]).is_err(), "FILE-3");

    let held = node.mount(&id, &format!("{FILES_PATH}/state"));
    let file = Path::new(&held.host_path).join(FILE_NAME);
    fs::rename(&file, file.with_file_name("other")).unwrap();
    symlink("other", &file).unwrap();
    assert!(node.prepare("b", "one", &[held]).is_err());
}
