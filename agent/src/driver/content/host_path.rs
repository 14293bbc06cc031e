//! Decides whether a container may mount a path of the node.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::generated::may_reach_secrets;
use crate::{config::how_to_allow, driver::Problem};

const ROOT_RISK: &str = "gives every workload that is not isolated root access to the node";

/// The real path of `wanted`, if it is within one of `allowed`. Only `allows_root` opens `/`, and the allowed paths that
/// contain volumes, secrets or the agent's key.
pub(super) fn resolve(
    wanted: &str,
    allowed: &[PathBuf],
    allows_root: bool,
    data_dir: &Path,
) -> Result<PathBuf, Problem> {
    let refuse =
        |why: &str| Problem::new("HOST_PATH_NOT_ALLOWED", format!("the host path {wanted} {why}"));
    if wanted == "/" {
        let refusal = || {
            let hint = how_to_allow("--driver-option docker.allowHostRoot=true");
            refuse(&format!(
                "is not allowed on this node: mount a narrower path, or {hint}, which {ROOT_RISK}"
            ))
        };
        return allows_root.then(|| wanted.into()).ok_or_else(refusal);
    }
    let real_allowed = allowed.iter().filter_map(|path| fs::canonicalize(path).ok());
    let allowed: Vec<PathBuf> = allowed.iter().cloned().chain(real_allowed).collect();
    let is_allowed = |path: &Path| allowed.iter().any(|allowed| path.starts_with(allowed));
    if !is_allowed(Path::new(wanted)) {
        let hint = how_to_allow("--allow-host-path PATH");
        return Err(refuse(&format!("is not allowed on this node: {hint}")));
    }
    let real = fs::canonicalize(wanted).map_err(|error| {
        Problem::new("HOST_PATH_MISSING", format!("cannot use the host path {wanted}: {error}"))
    })?;
    if !is_allowed(&real) {
        return Err(refuse("leads outside the paths that this node allows"));
    }
    let data_dir = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let exposes = data_dir.starts_with(&real) || may_reach_secrets(&real);
    if real.starts_with(&data_dir) || (exposes && !allows_root) {
        return Err(refuse("would expose the agent's data or secrets: mount a narrower path"));
    }
    Ok(real)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_needs_its_own_consent() {
        let dir = tempfile::tempdir().unwrap();
        let (above, data) = (dir.path().to_str().unwrap(), dir.path().join("agent"));
        fs::create_dir(&data).unwrap();
        let all = [PathBuf::from("/")];
        assert!(resolve("/", &all, false, &data).unwrap_err().message.contains("allowHostRoot"));
        assert_eq!(resolve("/", &[], true, &data), Ok("/".into()));
        assert!(
            resolve(above, &all, true, &data).is_ok() && resolve(above, &[], true, &data).is_err()
        );
        assert!(resolve(data.to_str().unwrap(), &all, true, &data).is_err());
    }

    #[test]
    fn only_allowed_paths_outside_the_data_directory_are_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        for name in ["srv/www", "srv/agent/volumes", "srv2"] {
            fs::create_dir_all(top.join(name)).unwrap();
        }
        std::os::unix::fs::symlink(top.join("srv2"), top.join("srv/link")).unwrap();
        let mount = |name: &str| {
            let wanted = top.join(name);
            let found = resolve(
                wanted.to_str().unwrap(),
                &[top.join("srv")],
                false,
                &top.join("srv/agent"),
            );
            found.map_err(|problem| problem.code)
        };
        assert_eq!(mount("srv/www"), Ok(top.join("srv/www")));
        assert_eq!(mount("srv/typo").unwrap_err(), "HOST_PATH_MISSING");
        for name in ["srv2", "typo", "srv/link", "srv/../srv2", "srv", "srv/agent/volumes"] {
            assert_eq!(mount(name).unwrap_err(), "HOST_PATH_NOT_ALLOWED", "{name}");
        }
    }
}
