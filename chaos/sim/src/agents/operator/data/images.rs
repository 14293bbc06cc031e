//! The fault of a disk that goes back in time: a machine boots from an image with a volume and its agent's stored spec.
//!
//! It happens between the operator's other actions. If a restore took the records back too, nothing could notice it.

use std::{sync::Arc, time::Duration};

use palisade_node_config::disks::CHECKED_LABEL;
use palisade_proto::agent::NodeSpec;
use palisade_state::Store;
use serde_json::json;

use super::{Admin, serves};
use crate::agents::{
    Fleet,
    disks::Directory,
    machine::Machine,
    rows::{self, text},
};

/// How long the fault waits for a quiet moment.
const PATIENCE: Duration = Duration::from_secs(4);

struct Image {
    machine: Arc<Machine>,
    instance: String,
    volume: String,
    directory: Directory,
    spec: NodeSpec,
}

impl Image {
    /// The disk of a database, if that serves, no job works on it, and the cluster knows its newest generation.
    fn take(fleet: &Fleet, database: &str) -> Option<Self> {
        let status =
            fleet.read("volumes.get", json!({ "volume": format!("{database}-1.data") }))?.ok()?;
        let volume = text(&status, "/id").to_owned();
        let machine =
            fleet.machines().find(|machine| machine.name == text(&status, "/nodeName"))?.clone();
        let instance = machine.user_of(&volume)?;
        let directory = machine.state().volumes.get(&volume).cloned()?;
        let spec = machine.state().spec.clone()?;

        let key = format!("{}/{volume}", machine.node_id()?);
        let report = rows::one(&fleet.newest_replica()?.1.view(), "volume_disks", &key)?;
        let is_known = report["disk"] == json!(directory.disk)
            && spec
                .instances
                .iter()
                .any(|task| task.id == instance && task.labels.contains_key(CHECKED_LABEL));
        let is_quiet = status["job"].is_null()
            && text(&status, "/message").is_empty()
            && directory.disk.is_current()
            && serves(fleet, database);
        (is_known && is_quiet).then_some(Self { machine, instance, volume, directory, spec })
    }

    /// Whether the database has written since, and nothing else has changed.
    fn precedes(&self, later: &Self) -> bool {
        self.volume == later.volume
            && self.spec.instances == later.spec.instances
            && self.directory.data != later.directory.data
    }

    fn restart_database(&self) {
        let run = self.machine.state().procs.get(&self.instance).map_or(0, |process| process.run);
        self.machine.end(&self.instance, run, 11);
    }

    /// The database writes without a restart, and its agent takes a checkpoint.
    fn write_on(&self, fleet: &Fleet, random: u64) {
        let mut directory = self.directory.clone();
        directory.data = fleet.ledger.advance(&directory.data.0);
        directory.disk.add_generation(random);
        self.machine.state().volumes.insert(self.volume.clone(), directory);
    }

    fn boot(&self, fleet: &Fleet) {
        fleet
            .nodes
            .tell(|| format!("{}: its disk goes back, with {}", self.machine.name, self.volume));
        fleet.end_agent(&self.machine, Duration::from_millis(500));
        self.machine.power_off();
        fleet.ledger.roll_back(&self.directory);

        let mut state = self.machine.state();
        state.volumes.insert(self.volume.clone(), self.directory.clone());
        state.spec = Some(self.spec.clone());
    }

    fn accept(&self, fleet: &Fleet) {
        if let Some(directory) = self.machine.state().volumes.get_mut(&self.volume) {
            fleet.ledger.accept(directory);
        }
    }

    /// Whether the volume's status asks the user to choose. `None` while no replica can tell.
    fn is_reported(&self, fleet: &Fleet) -> Option<bool> {
        let status = fleet.read("volumes.get", json!({ "volume": self.volume }))?.ok()?;
        Some(text(&status, "/message").contains("palisade volume switch"))
    }
}

impl Admin {
    /// `VOL-15`: the cluster must report the older disk, and serve it once the user has accepted it.
    pub(super) async fn roll_back_disk(&mut self, database: &str) {
        let fleet = self.session.fleet.clone();
        let taken = self.session.poll(PATIENCE, |fleet| Image::take(fleet, database)).await;
        let Some(image) = taken else { return };

        if self.session.random.coin() {
            image.restart_database();
        } else {
            image.write_on(&fleet, self.session.random.next());
        }
        let has_written = |fleet: &Fleet| {
            Image::take(fleet, database).is_some_and(|later| image.precedes(&later))
        };
        if !self.session.wait(PATIENCE, has_written).await {
            return;
        }

        image.boot(&fleet);
        let is_reported = |fleet: &Fleet| image.is_reported(fleet) == Some(true);
        self.session.expect("VOL-15", "the report of a disk that went back", is_reported).await;
        self.session.pause(2_000).await;

        image.accept(&fleet);
        let is_accepted = |fleet: &Fleet| image.is_reported(fleet) == Some(false);
        while !is_accepted(&fleet) {
            self.session.submit("volumes.switch", json!({ "volume": image.volume })).await;
            self.session.wait(PATIENCE, is_accepted).await;
        }
    }
}
