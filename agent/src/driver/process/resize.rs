//! Changes the cgroups of a running process.

use std::io;

use super::Inner;
use crate::{
    driver::{
        Problem, Size,
        files::{RunConfig, read_json},
        prepare::io_problem,
        tree,
    },
    system::cgroup::{Cgroup, Limits},
};

impl Inner {
    pub(super) fn resize(&self, id: &str, size: Size) -> Result<(), Problem> {
        let dir = self.dir(id)?;
        let fail = |error: io::Error| io_problem("cannot record the new limits", &error);
        let config = read_json::<RunConfig>(&dir.run()).map_err(fail)?;
        let state = self.state(id)?.filter(|state| state.process.alive());
        let Some((mut config, mut state)) = config.zip(state) else { return Ok(()) };
        let limits = Limits::of(size, config.limits.pids_max, config.limits.pids_default);
        if limits == config.limits {
            return Ok(());
        }
        // Without any group nothing was enforced at the start, which the instance's status says.
        if let Some(name) = state.cgroups.first().and_then(|dir| dir.file_name()?.to_str()) {
            let members = || tree::members(&state).iter().map(|member| member.id.pid).collect();
            let group = Cgroup::change(self.bases(), name, (&config.limits, &limits), members);
            let added = group.dirs.into_iter().filter(|dir| !state.cgroups.contains(dir));
            let added: Vec<_> = added.collect();
            state.cgroups.extend(added);
            state.not_enforced = group.not_enforced;
            dir.write_state(&state).map_err(fail)?;
        }
        config.limits = limits;
        dir.write_run(&config).map_err(fail)
    }
}
