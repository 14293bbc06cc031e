//! Sends the parts of a snapshot to their stores. Each group of volumes has an ordinary backup job that reads the capture,
//! and so keeps its own store, repositories and retention.

use palisade_contract::{Code, Error, Result};
use palisade_instances::volumes::{VOLUMES, VolumeRow};
use palisade_jobs::{JobState, Outcome, Step};
use palisade_state::Tx;
use palisade_workloads::{spec::BackupConsistency, volume_users::policy};
use serde::{Deserialize, Serialize};

use super::{Part, Stored, retention};
use crate::{
    backup, claims, effects, history,
    upkeep::{is_node_busy, schedule_of},
};

const POLL_MS: u64 = 1000;
/// How many of an app's jobs run at once.
const CHILDREN_MAX: usize = 3;

/// Chooses those of an app's volumes that are backed up with a pause, and have this schedule if one is given, or no
/// `backup` of their own. Returns their ids. The caller's job makes up for their scheduled backups that are due.
pub fn plan_backup(
    tx: &mut Tx,
    volumes: Vec<VolumeRow>,
    schedule: Option<&str>,
) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for mut volume in volumes {
        let Some(policy) = policy(tx.view(), &volume)? else { continue };
        // A new volume may not have recorded its schedule yet.
        let is_due = schedule.is_none_or(|schedule| schedule == schedule_of(&policy.spec));
        // One service's schedule must not split the backup of its app.
        let joins = policy.is_of_setting;
        if policy.spec.consistency() != BackupConsistency::Pause || (!is_due && !joins) {
            continue;
        }

        if schedule.is_none()
            && let Some(known) = history::of(tx.view(), (&volume.tenant, &volume.name))?
        {
            effects::record_pushed_out(tx, &volume, &known.store)?;
        }
        volume = tx.get(&VOLUMES, &volume.id)?.unwrap_or(volume);
        backup::postpone(tx.view(), &mut volume, &policy.spec)?;
        ids.push(volume.id.clone());
        claims::save(tx, &[volume])?;
    }
    Ok(ids)
}

/// The backups of an app. It is a step's memo.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Uploading {
    /// The ids of the volumes that have had no job yet.
    waiting: Vec<String>,
    /// The ids of those that may need a second prune, once all have had their first.
    unpruned: Vec<String>,
    children: Vec<Child>,
    failures: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Child {
    job: String,
    /// The view of the transaction that submitted it does not have it yet.
    submitted_ms: u64,
    /// The ids of the volumes that it reads from the snapshot.
    captured: Vec<String>,
    /// It may stop instances, so no other starts beside it.
    may_stop: bool,
}

impl Child {
    fn submit(step: &Step<'_>, tx: &mut Tx, mut prepared: claims::Prepared) -> Result<Self> {
        prepared.request.parent = Some(step.reference.clone());
        let job = prepared.submit(step.cx, tx, step.created_by)?.id;
        Ok(Self { job, submitted_ms: step.now_ms, captured: Vec::new(), may_stop: false })
    }
}

impl Uploading {
    /// For the result of [`plan_backup`].
    #[must_use]
    pub fn new(volumes: Vec<String>) -> Self {
        Self { unpruned: volumes.clone(), waiting: volumes, ..Self::default() }
    }

    /// Follows the backups, and records them in the parts. A volume without a part is backed up by itself.
    pub fn poll(
        &mut self,
        step: &mut Step<'_>,
        tx: &mut Tx,
        parts: &mut [Part],
    ) -> Result<Outcome> {
        step.poll_within(POLL_MS);
        for child in std::mem::take(&mut self.children) {
            if !self.has_ended(step, tx, &child, parts)? {
                self.children.push(child);
            }
        }
        if !step.cancelling {
            self.start_backups(step, tx, parts)?;
            let are_backups_done = self.waiting.is_empty() && self.children.is_empty();
            if are_backups_done && self.failures.is_empty() {
                self.start_prunes(step, tx)?;
            }
        }

        Ok(if !self.children.is_empty() {
            Outcome::Waiting
        } else if step.cancelling {
            Outcome::Cancelled
        } else if !self.waiting.is_empty() {
            Outcome::Waiting
        } else if self.failures.is_empty() {
            Outcome::Done
        } else {
            Outcome::Failed(self.failures.join("; "))
        })
    }

    /// Deletes the rest of each snapshot whose last part has just expired.
    fn start_prunes(&mut self, step: &mut Step<'_>, tx: &mut Tx) -> Result<()> {
        while self.children.len() < CHILDREN_MAX
            && let Some(id) = self.unpruned.pop()
        {
            let Some(volume) = tx.get(&VOLUMES, &id)? else { continue };
            if !retention::has_leftovers(step.cx, tx.view(), &volume)? {
                continue;
            }

            match tx.attempt(|tx| backup::prepare_prune(step.cx, tx, &volume)) {
                Ok(prepared) => self.children.push(Child::submit(step, tx, prepared)?),
                Err(refusal) => step.output(
                    &format!("warning about {}", volume.name),
                    format!("its expired backups stay until the next one: {}", refusal.detail),
                ),
            }
        }
        Ok(())
    }

    fn has_room_for(&self, tx: &mut Tx, id: &String) -> Result<bool> {
        if self.children.len() >= CHILDREN_MAX || self.children.iter().any(|child| child.may_stop) {
            return Ok(false);
        }
        let volume = tx.get(&VOLUMES, id)?.unwrap_or_default();
        Ok(self.children.is_empty() || !is_node_busy(tx.view(), &volume)?)
    }

    fn start_backups(&mut self, step: &mut Step<'_>, tx: &mut Tx, parts: &[Part]) -> Result<()> {
        while let Some(id) = self.waiting.first().cloned()
            && self.has_room_for(tx, &id)?
        {
            match tx.attempt(|tx| self.submit(step, tx, &id, parts)) {
                Ok(()) => {}
                Err(error) if error.code == Code::Conflict => {
                    step.say(format!("waiting, because {}", error.detail));
                    break;
                }
                Err(error) => {
                    if let Some(mut volume) = tx.get(&VOLUMES, &id)? {
                        volume.upkeep.failure =
                            format!("a scheduled backup could not start: {}", error.detail);
                        crate::upkeep::retry_if_overdue(tx.view(), &mut volume);
                        claims::save(tx, &[volume])?;
                    }
                    self.waiting.remove(0);
                    self.failures.push(error.detail);
                }
            }
        }
        Ok(())
    }

    fn submit(
        &mut self,
        step: &mut Step<'_>,
        tx: &mut Tx,
        id: &String,
        parts: &[Part],
    ) -> Result<()> {
        let volume = tx.get(&VOLUMES, id)?.ok_or_else(|| Error::not_found("volume", id))?;
        let mut prepared = backup::prepare(step.cx, tx, &[volume], (None, None))?;
        let ids = Vec::from_iter(prepared.volumes.iter().map(|volume| volume.id.clone()));

        let mut captures = Vec::new();
        for part in parts.iter().filter(|part| ids.contains(&part.volume)) {
            captures.extend(part.holder(tx.view())?.and(part.capture()));
        }
        let capture = captures.first().filter(|_| captures.len() == ids.len());
        match capture {
            Some(capture) => backup::read_capture(&mut prepared, capture)?,
            None => step.output(
                &format!("warning about {}", claims::names(&prepared.volumes)),
                "its backup is not from the same moment as those of the app's other volumes",
            ),
        }

        let child = Child::submit(step, tx, prepared)?;
        self.waiting.retain(|id| !ids.contains(id));
        let captured = if capture.is_some() { ids } else { Vec::new() };
        self.children.push(Child { captured, may_stop: capture.is_none(), ..child });
        Ok(())
    }

    fn has_ended(
        &mut self,
        step: &mut Step<'_>,
        tx: &mut Tx,
        child: &Child,
        parts: &mut [Part],
    ) -> Result<bool> {
        match step.jobs.get(tx.view(), &child.job)? {
            None if step.now_ms <= child.submitted_ms => return Ok(false),
            None => self.failures.push(format!("job {} no longer exists", child.job)),
            Some(job) if !job.is_finished() => {
                if step.cancelling {
                    step.jobs.cancel(tx, &job.id, &format!("job {}", step.reference.job))?;
                }
                step.say(format!("{}: {}", job.subject, job.message));
                return Ok(false);
            }
            Some(job) if job.state == JobState::Done => {
                for part in parts.iter_mut().filter(|part| child.captured.contains(&part.volume)) {
                    let known =
                        history::of(tx.view(), (step.tenant, &part.name))?.unwrap_or_default();
                    let made = tx
                        .get(&VOLUMES, &part.volume)?
                        .and_then(|volume| volume.upkeep.last_backup);
                    part.stored = made.map(|made| Stored { store: known.store, backup: made.id });
                }
                for (name, value) in
                    step.jobs.steps(tx.view(), &job.id)?.into_iter().flat_map(|step| step.output)
                {
                    step.output(&format!("{name} ({})", job.subject), value);
                }
            }
            Some(job) => self.failures.push(format!(
                "{}: {}",
                job.subject,
                crate::stored::failure_text(&job)
            )),
        }
        Ok(true)
    }
}
