//! Convergence of an instance with init tasks or sidecars. No clock, no I/O, no task.
//!
//! Each task is an instance of its own to its driver, and [`plan_one`] decides for it. This module only holds starts and
//! stops back until their turn, and merges the statuses. It decides from what the drivers have on record, so an agent that
//! restarts continues where it was.
//!
//! Tasks start in this order: the network's container, the init tasks, the sidecars, the main task. The main task stops
//! first, and the network's container last.

use std::{borrow::Cow, time::Duration};

use palisade_node_config::{
    facts::Facts,
    instance::{NETWORK, Role},
    released_text::Remark,
};
use palisade_proto::agent::{InstancePhase, InstanceSpec, InstanceStatus, Wanted};

use super::{Action, Seen, instance_status, plan_one};
use crate::{driver::Process, fence::Fence};

/// One task of an instance.
pub(crate) struct Member<'a> {
    pub(crate) id: &'a str,
    pub(crate) role: Role,
    /// `None` when the node's spec no longer has it.
    pub(crate) spec: Option<&'a InstanceSpec>,
    pub(crate) seen: &'a Seen,
}

impl Member<'_> {
    /// Its process, if that was started from its spec and has not been asked to stop.
    fn current(&self) -> Option<&Process> {
        let (instance, spec) = self.seen.instance.as_ref().zip(self.spec)?;
        let is_current = instance.spec_version == spec.spec_version
            && instance.fence == Fence::of(spec.fence.as_ref())
            && instance.stop_asked.is_none();
        is_current.then_some(&instance.process)
    }

    fn runs(&self) -> bool {
        let process = self.seen.instance.as_ref().map(|one| &one.process);
        matches!(process, Some(Process::Running { .. }))
    }

    /// Whether the tasks after it may start.
    fn is_ready(&self) -> bool {
        match (self.role, self.current()) {
            (Role::Init, Some(Process::Ended(end))) => end.success() && !self.seen.track.busy,
            (Role::Init, _) => false,
            (_, process) => matches!(process, Some(Process::Running { .. })),
        }
    }

    /// Whether it has ended, and its restart policy leaves it at that.
    fn is_final(&self, now: Duration) -> bool {
        matches!(self.current(), Some(Process::Ended(_)))
            && !self.seen.track.busy
            && plan_one(self.id, self.spec, self.seen, now).is_none()
    }

    fn name(&self) -> &str {
        self.id.split_once('.').map_or("", |(_, name)| name)
    }

    fn label(&self) -> String {
        let name = self.name();
        match self.role {
            Role::Init => Remark::InitTask(name).to_string(),
            _ if name == NETWORK => "the instance's network".to_owned(),
            _ => format!("sidecar {name}"),
        }
    }
}

/// The tasks of one instance that are wanted or on the node. Those that are wanted are in the order in which they start.
pub(crate) struct Group<'a> {
    pub(crate) members: Vec<Member<'a>>,
    /// It may not run, for lack of contact with the control plane.
    pub(crate) is_cut_off: bool,
}

impl<'a> Group<'a> {
    fn with_role(&self, role: Role) -> impl Iterator<Item = &Member<'a>> {
        self.members.iter().filter(move |one| one.role == role)
    }

    fn main(&self) -> Option<&Member<'a>> {
        self.with_role(Role::Main).next()
    }

    fn network(&self) -> Option<&Member<'a>> {
        self.with_role(Role::Network).find(|one| one.spec.is_some())
    }

    fn is_wanted(&self) -> bool {
        self.main().and_then(|main| main.spec).is_some_and(|spec| spec.wanted() != Wanted::Offline)
    }

    /// Whether the main task is to run, now or later.
    fn is_up(&self, now: Duration) -> bool {
        let has_failed = |init: &Member| init.is_final(now) && !init.is_ready();
        self.is_wanted()
            && !self.is_cut_off
            && !self.main().is_some_and(|main| main.is_final(now))
            && !self.with_role(Role::Init).any(has_failed)
    }

    fn others_may_run(&self, id: &str) -> bool {
        self.members.iter().any(|other| other.id != id && other.seen.may_run())
    }

    /// What to do now for one of its tasks.
    pub(crate) fn plan(&self, id: &str, now: Duration) -> Option<Action> {
        let member = self.members.iter().find(|one| one.id == id)?;
        if self.must_run_again(member, now) {
            return plan_one(id, None, member.seen, now);
        }
        // A container cannot join another network while it runs.
        let has_network =
            member.role == Role::Network || self.network().is_none_or(Member::is_ready);
        let spec = member.spec.map(|spec| match self.is_up(now) && has_network {
            true => Cow::Borrowed(spec),
            false => Cow::Owned(InstanceSpec { wanted: Wanted::Offline.into(), ..spec.clone() }),
        });
        plan_one(id, spec.as_deref(), member.seen, now).filter(|action| match action {
            Action::Start { .. } => self.may_start(member),
            Action::Stop { .. } => self.may_stop(member),
            _ => true,
        })
    }

    /// An init task runs again when the instance starts after a stop, or gets a new network. Its record is removed for that.
    fn must_run_again(&self, member: &Member, now: Duration) -> bool {
        let has_record = member.role == Role::Init && member.seen.instance.is_some();
        has_record
            && !self.members.iter().any(|one| one.seen.may_run())
            && match self.network() {
                Some(_) => self.is_up(now),
                None => !self.is_wanted() && member.is_ready(),
            }
    }

    fn may_start(&self, member: &Member) -> bool {
        let is_leftover = |other: &Member| {
            other.id != member.id
                && (other.runs() || other.seen.track.unknown.is_some())
                && other.current().is_none()
        };
        let mut earlier = self.members.iter().take_while(|one| one.id != member.id);
        !self.members.iter().any(is_leftover)
            && match member.role {
                Role::Network => {
                    !self.others_may_run(member.id)
                        && self.with_role(Role::Init).all(|init| init.seen.instance.is_none())
                }
                Role::Init if self.main().is_some_and(|main| main.seen.may_run()) => false,
                _ => earlier.all(|one| {
                    // A sidecar that keeps failing does not keep the others down.
                    let are_sidecars = (one.role, member.role) == (Role::Sidecar, Role::Sidecar);
                    one.is_ready() || (are_sidecars && one.current().is_some())
                }),
            }
    }

    fn may_stop(&self, member: &Member) -> bool {
        match member.role {
            Role::Main => true,
            Role::Network => !self.others_may_run(member.id),
            _ => !self.main().is_some_and(|main| main.seen.may_run()),
        }
    }

    /// The status of the instance, given that of its main task.
    pub(crate) fn status(
        &self,
        id: &str,
        main: Option<InstanceStatus>,
        now: Duration,
    ) -> Option<InstanceStatus> {
        // `CONV-3`
        let others_may_run = self.others_may_run(id);
        let mut status = main.or_else(|| {
            others_may_run
                .then(|| InstanceStatus { id: id.to_owned(), ..InstanceStatus::default() })
        })?;
        let main = self.main().filter(|_| self.is_wanted());
        let Some(main) = main.filter(|main| !main.is_final(now)) else {
            if others_may_run {
                status.set_phase(InstancePhase::Stopping);
            }
            return Some(status);
        };
        if main.runs() {
            self.add_failed_sidecar(&mut status, now);
            self.add_image_volumes(&mut status);
        } else if let Some(blocker) = self.blocker(now) {
            wait_for(blocker, &mut status, now);
            if others_may_run && blocker.is_final(now) {
                status.set_phase(InstancePhase::Stopping);
            }
        }
        Some(status)
    }

    /// Adds what [`Self::status`] says of the other tasks, as fields.
    pub(crate) fn add_facts(&self, facts: &mut Facts, now: Duration) {
        let Some(main) = self.main().filter(|main| self.is_wanted() && !main.is_final(now)) else {
            return;
        };
        if main.runs() {
            for sidecar in self.with_role(Role::Sidecar) {
                let paths = &sidecar.seen.track.details.image_volumes;
                facts.sidecar_image_paths.extend_from_slice(paths);
            }
        } else if let Some(init) = self.blocker(now).filter(|one| one.role == Role::Init) {
            facts.init_task = Some(init.name().to_owned());
        }
    }

    /// The task that the main task waits for.
    fn blocker(&self, now: Duration) -> Option<&Member<'a>> {
        let failed = self.with_role(Role::Init).find(|one| one.is_final(now) && !one.is_ready());
        let mut wanted = self.members.iter().filter(|one| one.spec.is_some());
        failed.or_else(|| wanted.find(|one| one.role != Role::Main && !one.is_ready()))
    }

    /// The control plane keeps a sidecar's data as it does the main task's.
    fn add_image_volumes(&self, status: &mut InstanceStatus) {
        for sidecar in self.with_role(Role::Sidecar) {
            let paths = sidecar.seen.track.details.image_volumes.join(", ");
            if !paths.is_empty() {
                let separator = if status.message.is_empty() { "" } else { "; " };
                let name = sidecar.label();
                status.message +=
                    &format!("{separator}{name}: {}", Remark::SidecarImageData(&paths));
            }
        }
    }

    /// An instance is not healthy without its sidecars.
    fn add_failed_sidecar(&self, status: &mut InstanceStatus, now: Duration) {
        if !matches!(status.phase(), InstancePhase::Starting | InstancePhase::Healthy) {
            return;
        }
        for sidecar in self.with_role(Role::Sidecar).filter(|one| one.spec.is_some()) {
            let Some(own) = instance_status(sidecar.id, sidecar.spec, sidecar.seen, None, now)
            else {
                continue;
            };
            if sidecar.runs() && (own.restarts == 0 || own.phase() == InstancePhase::Healthy) {
                continue;
            }
            status.set_phase(InstancePhase::Unhealthy);
            "SIDECAR_FAILED".clone_into(&mut status.code);
            let why = if own.message.is_empty() { "is restarting" } else { &own.message };
            status.message = format!("{}: {why}", sidecar.label());
            return;
        }
    }
}

/// Reports what keeps the main task from starting.
fn wait_for(blocker: &Member, status: &mut InstanceStatus, now: Duration) {
    let Some(own) = instance_status(blocker.id, blocker.spec, blocker.seen, None, now) else {
        return;
    };
    let has_failed = matches!(own.phase(), InstancePhase::Failed | InstancePhase::CrashLoop);
    status.set_phase(if has_failed { own.phase() } else { InstancePhase::Pending });
    (status.pid, status.next_try_in_ms) = (0, own.next_try_in_ms);
    if has_failed {
        (status.spec_version, status.last_exit) = (own.spec_version, own.last_exit);
    }
    status.message = match (blocker.role, own.message.as_str()) {
        // Its problems, such as the image or a port, are the main task's too.
        (Role::Network, message) => message.to_owned(),
        (_, "") => format!("waiting for {}", blocker.label()),
        (_, message) if own.code == "EXIT_CODE" => {
            format!(
                "{}: {message} (`logs --task {}` prints its log)",
                blocker.label(),
                blocker.name()
            )
        }
        (_, message) => format!("{}: {message}", blocker.label()),
    };
    status.code = own.code;
}
