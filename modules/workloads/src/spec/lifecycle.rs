//! `maxRestarts`, and the hooks of a container.

use palisade_contract::{Problems, input::pointer_segment, node::RestartMode};
use palisade_node_config::container::LifecycleHook;

use super::{ContainerSettings, WorkloadSpec, check::at_most, container::LIST_MAX};

impl WorkloadSpec {
    /// The restart mode of an instance that has been restarted so many times.
    pub(crate) fn restart_mode_after(&self, restarts: u32) -> RestartMode {
        match self.max_restarts {
            Some(limit) if restarts >= limit => RestartMode::Never,
            _ => self.restart.mode,
        }
    }
}

impl ContainerSettings {
    pub(super) fn check_hooks(&self, at: &str, problems: &mut Problems) {
        for (field, hooks) in [("postStart", &self.post_start), ("preStop", &self.pre_stop)] {
            at_most(problems, format!("{at}/{field}"), hooks.len(), LIST_MAX);
            for (position, hook) in hooks.iter().enumerate() {
                check_hook(hook, &format!("{at}/{field}/{position}"), problems);
            }
        }
    }
}

fn check_hook(hook: &LifecycleHook, at: &str, problems: &mut Problems) {
    if hook.command.first().is_none_or(String::is_empty) {
        problems.add(format!("{at}/command"), "must name a program");
    }
    if hook.working_dir.as_ref().is_some_and(|directory| !directory.starts_with('/')) {
        problems.add(format!("{at}/workingDir"), "must be absolute in a container");
    }
    for name in hook.env.keys() {
        if name.is_empty() || name.contains(['=', '\0']) {
            let here = format!("{at}/env/{}", pointer_segment(name));
            problems.add(here, "a variable name must not be empty or contain \"=\"");
        }
    }

    let texts = hook.command.iter().chain(hook.env.values());
    if texts.chain(&hook.user).chain(&hook.working_dir).any(|text| text.contains('\0')) {
        problems.add(at, "must not contain a NUL byte");
    }
}
