//! The checks for what a driver says it can do. Each passes at once for a driver that does not claim it.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use palisade_node_config::{
    instance::{NETWORK, companion_id},
    wire::{Level, settings_label},
};
use palisade_proto::agent::{InstanceSpec, Mount, Resources};

use super::{IDLE, Suite};
use crate::driver::{
    Process, Start,
    settings::{Role, Settings},
};

const MIB: u64 = 1 << 20;

/// Gives a task its settings, as a replica does.
pub(super) fn add_settings(spec: &mut InstanceSpec, settings: &Settings) {
    spec.driver = Level::Settings.name(&spec.driver);
    spec.labels.extend(settings_label(&spec.driver, settings));
}

/// Makes a directory of the node appear as `shared` in the task's working directory.
fn mount_shared(spec: &mut InstanceSpec, dir: &Path) {
    let mut path = "shared".to_owned();
    if spec.container.is_some() {
        path.insert(0, '/');
        "/".clone_into(&mut spec.working_dir);
    }
    let host_path = dir.to_str().unwrap().to_owned();
    spec.mounts.push(Mount { host_path, path, volume: "shared".to_owned(), ..Mount::default() });
}

impl Suite<'_> {
    /// The agent does not offer a capability without those that it depends on.
    pub(super) fn claims_are_complete(&self) {
        let driver = self.driver;
        if driver.takes_settings() {
            assert!(driver.takes_content(), "`takes_settings` needs `takes_content`");
            let target = driver.kill_target(&InstanceSpec::default());
            assert!(target.is_some(), "`takes_settings` needs a `kill_target`");
        }
        if driver.joins_network() {
            assert!(driver.takes_settings(), "`joins_network` needs `takes_settings`");
        }
    }

    pub(super) async fn a_resize_keeps_the_run(&self) {
        if !self.driver.can_resize() {
            return;
        }
        let limited = |memory_limit_bytes| Resources { memory_limit_bytes, ..Resources::default() };
        let mut start = self.start("resized", IDLE, 1);
        start.spec.resources = Some(limited(256 * MIB));
        let before = self.launch(start.clone()).await;

        start.spec.resources = Some(limited(512 * MIB));
        for _ in 0..2 {
            let resize = self.driver.resize(&start.spec).expect("`can_resize` needs `resize`");
            assert_eq!(resize.await, Ok(()), "a resize succeeds, also when it is repeated");
        }
        let after = self.inspect("resized").await;
        assert_eq!((after.run, after.process), (1, before.process), "a resize is no restart");
        self.kill_and_remove("resized").await;
    }

    pub(super) async fn a_sidecar_shares_a_mount_and_ends_alone(&self) {
        if !self.driver.takes_settings() {
            return;
        }
        let volume = std::env::temp_dir().join(format!("palisade-{:016x}", rand::random::<u64>()));
        let data = volume.join("data");
        fs::create_dir_all(&data).unwrap();
        fs::set_permissions(&data, fs::Permissions::from_mode(0o777)).unwrap();

        let (id, sidecar) = ("group", companion_id("group", "side"));
        let mut settings = Settings::default();
        let holder = self.network_holder(id, &settings);
        if let Some(holder) = &holder {
            self.launch(holder.clone()).await;
            settings.network_of = Some(holder.spec.id.clone());
        }
        let writes = format!("echo $PALISADE_INSTANCE >shared/note; echo written; {IDLE}");
        let reads = format!("echo \"<$(cat shared/note)>\"; {IDLE}");
        for (task, role, script, line) in [
            (sidecar.as_str(), Role::Sidecar, writes, "written"),
            (id, Role::Main, reads, "<group>"),
        ] {
            let mut start = self.start(task, &script, 1);
            settings.role = role;
            add_settings(&mut start.spec, &settings);
            mount_shared(&mut start.spec, &data);
            self.launch(start).await;
            self.logged(task, line).await;
        }

        self.kill_and_remove(&sidecar).await;
        let main = self.inspect(id).await.process;
        assert!(matches!(main, Process::Running { .. }), "a sidecar ends alone: {main:?}");
        self.kill_and_remove(id).await;
        if let Some(holder) = holder {
            self.kill_and_remove(&holder.spec.id).await;
        }
        fs::remove_dir_all(volume).expect("a driver does not remove the data of a mount");
    }

    /// The task without a command that holds the network of an instance. Only an instance with an image has one.
    pub(super) fn network_holder(&self, instance: &str, settings: &Settings) -> Option<Start> {
        let mut start = self.start_command(&companion_id(instance, NETWORK), &[], 1);
        start.spec.container.as_mut()?.entrypoint_len = 0;
        let mut settings = settings.clone();
        settings.role = Role::Network;
        add_settings(&mut start.spec, &settings);
        Some(start)
    }
}
