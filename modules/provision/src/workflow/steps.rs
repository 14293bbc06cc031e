//! The steps of a workflow. Each acts only by writing to its transaction: a request to the metal module, a command to
//! the site, or a join token.

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_contract::{Code, Context, Error, Result};
use palisade_inventory::{Grant, NodeQuestions, Provisioning};
use palisade_jobs::{Edge, Jobs, Outcome, Step, StepSpec};
use palisade_metal::{Action, Machine};
use palisade_site as site;
use palisade_state::Tx;

use super::{
    WORKFLOWS, Workflow,
    command::{self, Attempts, Polled},
};
use crate::signers::trusted_key;

/// The deadline of a step's power actions, which the metal module normally gives up earlier.
const POWER_LIMIT_MS: u64 = 20 * 60_000;
/// What a token's lifetime adds to the join timeout, for the steps that deliver it and reboot.
const TOKEN_MARGIN_SECONDS: u64 = 30 * 60;

type Poll = fn(&mut Step<'_>, &mut Tx, &mut Workflow) -> Result<Polled<String>>;

/// The one step that a workflow has only on request.
const ERASE: &str = "provision.erase";

/// The kinds of steps in order, and what users read while each runs.
const STEPS: [(&str, &str, Poll); 10] = [
    ("provision.prepare", "the site is downloading and verifying the image", prepare),
    ("provision.power-off", "powering off", |step, tx, row| power(step, tx, row, &[Action::Off])),
    ("provision.network-boot", "setting network boot", |step, tx, row| {
        power(step, tx, row, &[Action::NetworkBoot])
    }),
    ("provision.power-on", "powering on", |step, tx, row| power(step, tx, row, &[Action::On])),
    ("provision.identify", "waiting for the installer", identify),
    (ERASE, "overwriting all disks", erase),
    ("provision.write", "writing and verifying the image", write),
    ("provision.deliver", "delivering the join token", deliver),
    ("provision.reboot", "rebooting", reboot),
    ("provision.join", "waiting for the node", join),
];

pub(crate) fn plan(machine: &str, erases_all_disks: bool) -> Vec<StepSpec> {
    let mut steps: Vec<StepSpec> = vec![];
    for (kind, ..) in STEPS {
        if kind == ERASE && !erases_all_disks {
            continue;
        }
        let step = StepSpec::new(kind.trim_start_matches("provision."), kind).on(machine);
        steps.push(match steps.last() {
            Some(before) => step.after(before.id(), Edge::AfterOk),
            None => step,
        });
    }
    steps
}

pub fn register(cx: &Context) -> Result<()> {
    let jobs = cx.service::<Jobs>()?;
    for (kind, doing, poll) in STEPS {
        jobs.register(kind, move |step: &mut Step<'_>, tx: &mut Tx| {
            let found = tx.get(&WORKFLOWS, &step.spec.target)?;
            let found = found.filter(|row| row.job == step.reference.job && !step.cancelling);
            let Some(mut workflow) = found else { return Ok(Outcome::Cancelled) };
            if step.memo::<Attempts>()?.is_none() {
                step.say(doing);
            }
            Ok(match poll(step, tx, &mut workflow)? {
                Polled::Waiting | Polled::Retrying => Outcome::Waiting,
                Polled::Failed(why) => Outcome::Failed(why),
                Polled::Done(result) => {
                    step.say(result);
                    Outcome::Done
                }
            })
        });
    }
    Ok(())
}

impl<T> Polled<T> {
    fn then(self, done: impl FnOnce(T) -> Result<Polled<String>>) -> Result<Polled<String>> {
        Ok(match self {
            Self::Waiting => Polled::Waiting,
            Self::Retrying => Polled::Retrying,
            Self::Failed(why) => Polled::Failed(why),
            Self::Done(value) => done(value)?,
        })
    }
}

fn done(result: impl Into<String>) -> Result<Polled<String>> {
    Ok(Polled::Done(result.into()))
}

impl Workflow {
    /// The fields `workflow` and `machine` of a payload.
    fn ids(&self) -> (String, String) {
        (self.job.clone(), self.uuid.clone())
    }

    fn site_image(&self) -> site::Image {
        self.image.for_site(self.public_key.clone())
    }
}

fn prepare(step: &mut Step<'_>, tx: &mut Tx, row: &mut Workflow) -> Result<Polled<String>> {
    let (workflow, machine) = row.ids();
    let payload = site::Prepare { workflow, machine, image: row.site_image() };
    command::poll(step, tx, row, site::PREPARE, &payload)?.then(|_| done("the image is verified"))
}

fn power(
    step: &mut Step<'_>,
    tx: &mut Tx,
    row: &Workflow,
    actions: &[Action],
) -> Result<Polled<String>> {
    let Some(mut machine) = Machine::claimed(tx, &row.machine, &row.job)? else {
        return Ok(Polled::Failed("the machine was retired".to_owned()));
    };
    let mut attempts: Attempts = step.memo()?.unwrap_or_default();
    if attempts.power_until_ms.is_none() {
        machine.request(tx, actions, Some(step.waker()))?;
    }
    let until_ms = *attempts.power_until_ms.get_or_insert(step.now_ms + POWER_LIMIT_MS);
    let polled = match machine.action() {
        Some(action) if step.is_due(until_ms) => {
            Polled::Failed(format!("still {} after 20 minutes", action.doing()))
        }
        Some(_) => Polled::Waiting,
        None if machine.message.is_empty() => {
            attempts.power_until_ms = None;
            Polled::Done("done".to_owned())
        }
        None => Polled::Failed(machine.message),
    };
    step.remember(&attempts)?;
    Ok(polled)
}

/// An installer that does not start gets another power cycle with each attempt.
fn identify(step: &mut Step<'_>, tx: &mut Tx, row: &mut Workflow) -> Result<Polled<String>> {
    const CYCLE: [Action; 3] = [Action::Off, Action::NetworkBoot, Action::On];
    if step.memo::<Attempts>()?.is_some_and(|attempts| attempts.power_until_ms.is_some()) {
        match power(step, tx, row, &CYCLE)? {
            Polled::Done(_) => {}
            other => return Ok(other),
        }
    }
    let (workflow, machine) = row.ids();
    let payload =
        site::Identify { workflow, machine, wait_seconds: row.profile.boot_timeout_seconds };
    let polled = command::poll(step, tx, row, site::IDENTIFY, &payload)?;
    if matches!(polled, Polled::Retrying) {
        return power(step, tx, row, &CYCLE);
    }
    polled.then(|data| {
        let found: site::Identified = command::decode(data)?;
        if !site::same_uuid(&found.product_uuid, &row.uuid) {
            let why = format!("the installer runs on {}, not on {}", found.product_uuid, row.uuid);
            return Ok(Polled::Failed(why));
        }
        (row.progress.boot_id, row.progress.secret_sha256) = (found.boot_id, found.secret_sha256);
        row.save(tx)?;
        let disks: Vec<String> = found.disks.into_iter().map(|disk| disk.name).collect();
        done(format!("found the disks {}", disks.join(", ")))
    })
}

fn erase(step: &mut Step<'_>, tx: &mut Tx, row: &mut Workflow) -> Result<Polled<String>> {
    let (workflow, machine) = row.ids();
    let payload = site::Erase { workflow, machine, boot_id: row.progress.boot_id.clone() };
    command::poll(step, tx, row, site::ERASE, &payload)?.then(|data| {
        let disks: Vec<String> = command::decode(data)?;
        if let Some(machine) = Machine::claimed(tx, &row.machine, &row.job)? {
            machine.note_erased(tx)?;
        }
        done(format!("erased the disks {}", disks.join(", ")))
    })
}

fn write(step: &mut Step<'_>, tx: &mut Tx, row: &mut Workflow) -> Result<Polled<String>> {
    // PROV-1: the signer may have been revoked or replaced since the workflow started.
    if step.memo::<Attempts>()?.is_none()
        && trusted_key(tx, &row.image.tenant, &row.image.signer)? != row.public_key
    {
        return Ok(Polled::Failed(format!("signer {} has another key now", row.image.signer)));
    }
    let ((workflow, machine), boot_id) = (row.ids(), row.progress.boot_id.clone());
    let (image, disk) = (row.site_image(), row.profile.disk.clone());
    let payload = site::Write { workflow, machine, boot_id, image, disk };
    command::poll(step, tx, row, site::WRITE, &payload)?.then(|data| {
        let site::Written { disk, bytes, .. } = command::decode(data)?;
        row.progress.disk.clone_from(&disk);
        row.save(tx)?;
        done(format!("wrote and verified {bytes} bytes on {disk}"))
    })
}

fn deliver(step: &mut Step<'_>, tx: &mut Tx, row: &mut Workflow) -> Result<Polled<String>> {
    let cx = step.cx;
    if row.progress.token.is_none() {
        let grant = Grant {
            secret_sha256: row.progress.secret_sha256.clone(),
            product_uuid: row.uuid.clone(),
            pool: row.pool.clone(),
            tenant: row.tenant.clone(),
            ttl_seconds: row.profile.join_timeout_seconds + TOKEN_MARGIN_SECONDS,
        };
        row.progress.token = Some(cx.service::<dyn Provisioning>()?.issue(cx, tx, grant)?);
        row.save(tx)?;
    }
    let mut servers = row.profile.servers.clone();
    if servers.is_empty() {
        servers.extend(cx.store.status().members.into_iter().map(|member| member.api_addr));
    }
    let authorities = cx.ports.certificates.get()?.authorities(tx.view())?;
    let keys =
        authorities.iter().flat_map(|all| all.trusted()).filter_map(|key| hex::decode(key).ok());
    let (workflow, machine) = row.ids();
    let payload = site::Deliver {
        workflow,
        machine,
        boot_id: row.progress.boot_id.clone(),
        disk: row.progress.disk.clone(),
        token_id: row.progress.token.clone().unwrap_or_default(),
        servers,
        pins: keys.map(|key| format!("sha256/{}", STANDARD.encode(key))).collect(),
        node_name: row.machine.clone(),
        labels: row.profile.labels.clone(),
        user_data: row.profile.user_data.clone(),
    };
    command::poll(step, tx, row, site::DELIVER, &payload)?.then(|_| done("done"))
}

fn reboot(step: &mut Step<'_>, tx: &mut Tx, row: &mut Workflow) -> Result<Polled<String>> {
    let (workflow, machine) = row.ids();
    command::poll(step, tx, row, site::REBOOT, &site::Reboot { workflow, machine })?
        .then(|_| row.set_listed(tx, false).and_then(|()| done("done")))
}

fn join(step: &mut Step<'_>, tx: &mut Tx, row: &mut Workflow) -> Result<Polled<String>> {
    let (cx, seconds) = (step.cx, row.profile.join_timeout_seconds);
    let token = row.progress.token.as_deref();
    let token = token.ok_or_else(|| Error::new(Code::InvalidState, "no join token was issued"))?;
    let joined = cx.service::<dyn Provisioning>()?.redeemed(tx, token)?;
    let node = joined.map(|id| cx.ports.nodes.get()?.find(tx.view(), id.as_str()));
    let node = node.transpose()?.flatten();
    if let Some(node) = node.as_ref().filter(|node| node.applies_its_spec()) {
        return done(format!("node {} is ready", node.name));
    }
    let mut attempts: Attempts = step.memo()?.unwrap_or_default();
    let until_ms = *attempts.join_until_ms.get_or_insert(step.now_ms + seconds * 1000);
    step.remember(&attempts)?;
    if step.is_due(until_ms) {
        let what = if node.is_some() { "joined, but was not ready" } else { "did not join" };
        return Ok(Polled::Failed(format!(
            "the machine {what} within {seconds} s; check its console, and that it reaches the replicas"
        )));
    }
    step.poll_within(2000);
    Ok(Polled::Waiting)
}
