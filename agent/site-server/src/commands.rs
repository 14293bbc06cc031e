//! Runs the commands of workflows.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant, SystemTime},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use palisade_site::{
    BOOTS_MAX, DELIVER, Deliver, ERASE, Erase, IDENTIFY, Identified, Identify, PREPARE, Prepare,
    Prepared, REBOOT, Reboot, WRITE, Write, Written, code,
};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    Failure, Site, boot,
    installer::{Report, choose_disk, is_word},
    seed,
    state::{Content, Step, Workflow},
};

/// A command can arrive before the section that lists its workflow.
const SECTION_LIMIT: Duration = Duration::from_secs(60);
/// The installer reports once a second, also during a step.
const SILENCE_LIMIT: Duration = Duration::from_secs(120);

type Result<T> = std::result::Result<T, Failure>;

fn parse<T: serde::de::DeserializeOwned>(payload: Value) -> Result<T> {
    serde_json::from_value(payload)
        .map_err(|error| Failure::new(code::INVALID_PAYLOAD, error.to_string()))
}

fn not_listed(workflow: &str) -> Failure {
    Failure::new(code::NO_WORKFLOW, format!("workflow {workflow} is not running on this site"))
}

/// Withdraws a step when its command ends, also by a timeout.
struct Offered<'a>(&'a Site, &'a str);

impl Drop for Offered<'_> {
    fn drop(&mut self) {
        self.0.change(self.1, |workflow| workflow.step = None);
    }
}

impl Site {
    /// Runs a command of one of [`palisade_site::KINDS`].
    ///
    /// # Errors
    /// See [`palisade_site::code`].
    pub async fn run(&self, kind: &str, payload: Value) -> Result<Value> {
        Ok(match kind {
            _ if kind == PREPARE.name => json!(self.prepare(&parse(payload)?).await?),
            _ if kind == IDENTIFY.name => json!(self.identify(&parse(payload)?).await?),
            _ if kind == ERASE.name => json!(self.erase(&parse(payload)?).await?),
            _ if kind == WRITE.name => json!(self.write(&parse(payload)?).await?),
            _ if kind == DELIVER.name => json!(self.deliver(&parse(payload)?).await?),
            _ if kind == REBOOT.name => {
                let Reboot { workflow, .. } = parse(payload)?;
                self.change(&workflow, |workflow| workflow.finished = true);
                Value::Null
            }
            _ => return Err(Failure::new(code::INVALID_PAYLOAD, format!("unknown kind {kind}"))),
        })
    }

    async fn prepare(&self, prepare: &Prepare) -> Result<Prepared> {
        self.listed(&prepare.workflow).await?;
        let mut files = boot::FILES.iter().map(|name| self.installer_file(name));
        if let Some(path) = files.find(|path| !path.is_file()) {
            let path = path.display();
            let why = format!("the site has no {path}; create it with deploy/installer/build");
            return Err(Failure::new(code::NO_INSTALLER, why));
        }
        let image = self.while_listed(&prepare.workflow, self.cache.get(&prepare.image)).await?;
        Ok(Prepared { disk_bytes: image.disk_bytes })
    }

    async fn identify(&self, identify: &Identify) -> Result<Identified> {
        self.listed(&identify.workflow).await?;
        let limit = Duration::from_secs(identify.wait_seconds);
        let report = self.next_report(&identify.workflow, limit).await?;
        let secret = self.secret("join", &identify.workflow);
        Ok(Identified {
            boot_id: report.boot_id,
            product_uuid: report.uuid,
            macs: report.macs,
            disks: report.disks,
            secret_sha256: hex::encode(digest(&SHA256, secret.as_ref())),
        })
    }

    /// Returns the names of the disks.
    async fn erase(&self, erase: &Erase) -> Result<Vec<String>> {
        let Erase { workflow, boot_id, .. } = erase;
        self.listed(workflow).await?;
        let report = self.next_report_of(workflow, boot_id).await?;
        if !report.can_erase {
            let why = "the installer cannot erase disks; rebuild it with deploy/installer/build";
            return Err(Failure::new(code::NO_INSTALLER, why));
        }
        if report.disks.is_empty() {
            let why = "the installer found no disk; check that it has the driver";
            return Err(Failure::new(code::NO_DISK, why));
        }

        for disk in &report.disks {
            let arguments = format!("{} {}", disk.name, disk.bytes);
            let step = self.new_step(boot_id, "erase", &arguments, Content::Nothing);
            tracing::info!(workflow, disk = disk.name, bytes = disk.bytes, "erasing a disk");
            let outcome = self.run_step(workflow, step).await?;
            outcome.map_err(|why| Failure::new(code::WRITE_FAILED, why))?;
        }
        Ok(report.disks.into_iter().map(|disk| disk.name).collect())
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        let Write { workflow, boot_id, .. } = write;
        self.listed(workflow).await?;
        let image = self.while_listed(workflow, self.cache.get(&write.image)).await?;
        let report = self.next_report_of(workflow, boot_id).await?;
        let disk = choose_disk(&report.disks, &write.disk, image.disk_bytes)
            .map_err(|why| Failure::new(code::NO_DISK, why))?;
        let (disk, bytes) = (disk.name.clone(), image.disk_bytes);
        let format = if image.is_gzip { "gzip" } else { "raw" };
        let arguments = format!("{disk} {format} {bytes} {}", image.disk_sha256);
        let step = self.new_step(boot_id, "write", &arguments, Content::Image(image));
        tracing::info!(workflow, disk, bytes, "writing an image");
        if let Err(why) = self.run_step(workflow, step).await? {
            self.cache.distrust(&write.image).await;
            return Err(Failure::new(code::WRITE_FAILED, why));
        }
        Ok(Written { disk, bytes })
    }

    async fn deliver(&self, deliver: &Deliver) -> Result<()> {
        let Deliver { workflow, boot_id, disk, .. } = deliver;
        let lacks_cluster = deliver.servers.is_empty() || deliver.pins.is_empty();
        if !is_word(disk) || !is_word(&deliver.token_id) || lacks_cluster {
            let why = "disk, tokenId, servers or pins is missing or malformed";
            return Err(Failure::new(code::INVALID_PAYLOAD, why));
        }
        self.listed(workflow).await?;
        let failed = |why: String| Failure::new(code::DELIVER_FAILED, why);
        let secret = URL_SAFE_NO_PAD.encode(self.secret("join", workflow));
        let archive = seed::archive(deliver, &secret).map_err(|error| failed(error.to_string()))?;
        let step = self.new_step(boot_id, "deliver", disk, Content::Archive(archive.into()));
        self.run_step(workflow, step).await?.map_err(failed)
    }

    fn new_step(&self, boot_id: &str, verb: &str, arguments: &str, content: Content) -> Step {
        static STEPS: AtomicU64 = AtomicU64::new(0);
        let unique = format!("{:?}/{}", SystemTime::now(), STEPS.fetch_add(1, Ordering::Relaxed));
        let id = hex::encode(self.secret("step", &unique));
        let instruction = format!("{verb} {id} {arguments}");
        Step { id, boot_id: boot_id.to_owned(), instruction, content }
    }

    /// Offers a step to the installer, and returns its outcome.
    async fn run_step(
        &self,
        workflow: &str,
        step: Step,
    ) -> Result<std::result::Result<(), String>> {
        let (id, boot_id) = (step.id.clone(), step.boot_id.clone());
        self.change(workflow, |workflow| workflow.step = Some(step));
        let _offered = Offered(self, workflow);
        loop {
            let done = self.next_report_of(workflow, &boot_id).await?.done;
            if let Some((_, outcome)) = done.filter(|(step, _)| *step == id) {
                return Ok(outcome);
            }
        }
    }

    fn change(&self, id: &str, change: impl FnOnce(&mut Workflow)) {
        self.workflows.send_modify(|workflows| {
            if let Some(workflow) = workflows.0.get_mut(id) {
                change(workflow);
            }
        });
    }

    async fn listed(&self, id: &str) -> Result<()> {
        let mut workflows = self.workflows.subscribe();
        let listed = workflows.wait_for(|workflows| workflows.0.contains_key(id));
        timeout(SECTION_LIMIT, listed).await.map(drop).map_err(|_| not_listed(id))
    }

    /// Waits until `find` returns something.
    async fn until<T>(&self, id: &str, find: impl Fn(&Workflow) -> Option<Result<T>>) -> Result<T> {
        let mut workflows = self.workflows.subscribe();
        loop {
            let found = workflows.borrow_and_update().0.get(id).map(&find);
            if let Some(result) = found.ok_or_else(|| not_listed(id))? {
                return result;
            }
            workflows.changed().await.map_err(|_| not_listed(id))?;
        }
    }

    async fn while_listed<T>(&self, id: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
        let (work, unlisted) = (Box::pin(work), Box::pin(self.until(id, |_| None)));
        futures::future::select(work, unlisted).await.factor_first().0
    }

    /// A report that arrives from now on. An earlier one may be from before a power cycle.
    async fn next_report(&self, id: &str, limit: Duration) -> Result<Report> {
        let start = Instant::now();
        let report = self.until(id, |workflow| {
            if workflow.is_looping() {
                let why = format!(
                    "the machine loaded the installer more than {BOOTS_MAX} times; check its console"
                );
                return Some(Err(Failure::new(code::BOOT_LOOP, why)));
            }
            let (report, at) = workflow.report.as_ref()?;
            (*at >= start).then(|| Ok(report.clone()))
        });
        timeout(limit, report).await.unwrap_or_else(|_| {
            let workflows = self.workflows.borrow();
            let hint = match workflows.0.get(id) {
                Some(Workflow { boots: 0, report: None, .. }) => {
                    "the machine has not asked this site what to boot; check DHCP, dnsmasq and the machine's UUID"
                }
                Some(Workflow { report: None, .. }) => {
                    "the machine loaded it, so it may lack a network driver; check the machine's console"
                }
                _ => "it reported earlier; check the machine's power and network",
            };
            let why = format!("the installer did not report for {} s: {hint}", limit.as_secs());
            Err(Failure::new(code::INSTALLER_TIMEOUT, why))
        })
    }

    async fn next_report_of(&self, id: &str, boot_id: &str) -> Result<Report> {
        let report = self.next_report(id, SILENCE_LIMIT).await?;
        if report.boot_id != boot_id {
            let why = "the machine has restarted since it was identified, or another has its UUID";
            return Err(Failure::new(code::MACHINE_RESTARTED, why));
        }
        Ok(report)
    }
}
