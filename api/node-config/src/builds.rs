//! The messages of a build of an image on a node. `docs/internals/uploads.md` describes their order.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The most bytes of a secret. The builder gets it in a variable, so that it is never on the node's disk.
pub const SECRET_BYTES_MAX: usize = 64 * 1024;

/// What a replica allows on a tunnel. Its text takes the place of the instance's id in the request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The owner of the context and the image.
    pub tenant: String,
    /// The app whose cache the build uses.
    pub app: String,
    /// How many builds the node runs at a time.
    pub slots: u32,
    /// The most bytes of the tenant's uploads on the node.
    pub bytes_max: u64,
}

impl Grant {
    /// Reads what `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split('~').collect();
        let ["build", tenant, app, slots, bytes_max] = parts[..] else { return None };
        Some(Self {
            tenant: tenant.to_owned(),
            app: app.to_owned(),
            slots: slots.parse().ok()?,
            bytes_max: bytes_max.parse().ok()?,
        })
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "build~{}~{}~{}~{}", self.tenant, self.app, self.slots, self.bytes_max)
    }
}

/// What a client wants built. It has secrets, so it is not `Debug`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Request {
    /// The digest of the context's archive.
    pub context: String,
    /// The text of the Dockerfile.
    pub dockerfile: String,
    /// The text of the `.dockerignore` that applies.
    pub ignore: String,
    /// Flags of `docker build`, each with its value after `=`.
    pub flags: Vec<String>,
    /// The values of secrets, by id.
    pub secrets: BTreeMap<String, String>,
}

impl Request {
    /// `BUILD-1` Checks that it names nothing of the node, and asks for no privilege.
    ///
    /// # Errors
    /// What it cannot use. The text has no value of a secret or an argument.
    pub fn check(&self) -> Result<(), String> {
        if let Some(flag) = self.flags.iter().find(|flag| !is_allowed(flag)) {
            return Err(setting_of(flag).to_owned());
        }

        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
        for (id, value) in &self.secrets {
            if id.is_empty() || !id.bytes().all(is_plain) {
                return Err(format!("{id:?} as the id of a secret"));
            }
            if value.len() > SECRET_BYTES_MAX || value.contains('\0') {
                let most = SECRET_BYTES_MAX / 1024;
                return Err(format!("the secret {id}, which is not text of at most {most} KiB"));
            }
        }
        Ok(())
    }
}

fn is_allowed(flag: &str) -> bool {
    match flag.split_once('=') {
        None => matches!(flag, "--no-cache" | "--pull"),
        // Without a value, the builder would take one from its environment.
        Some(("--build-arg", argument)) => argument.contains('='),
        Some(("--network", network)) => matches!(network, "default" | "none"),
        Some((name, _)) => matches!(
            name,
            "--add-host"
                | "--label"
                | "--no-cache-filter"
                | "--platform"
                | "--shm-size"
                | "--target"
        ),
    }
}

/// What a Compose file calls a flag that is refused.
fn setting_of(flag: &str) -> &str {
    match flag.split_once('=').map_or(flag, |(name, _)| name) {
        "--allow" => "`privileged` or `entitlements`",
        "--build-context" => "`additional_contexts`",
        "--network" => "a `network` other than `none`",
        "--ssh" => "`ssh`",
        "--ulimit" => "`ulimits`",
        other => other,
    }
}

/// The image that a node has built. It has its blobs, but the cluster has no record of it yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Built {
    /// The digest of its configuration.
    pub digest: String,
    /// Such as `amd64`.
    pub architecture: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_names_nothing_of_the_node() {
        let with_flag = |flag: &str| Request { flags: vec![flag.to_owned()], ..Request::default() };
        for flag in ["--pull", "--target=web", "--build-arg=A=b,c", "--network=none"] {
            assert_eq!(with_flag(flag).check(), Ok(()), "{flag}");
        }
        let refused = "dir --target --file=a --output=a --secret=id=a,src=a --build-context=a=b --ssh=default \
                       --cache-from=type=local,src=a --build-arg=HOME --network=host --allow=network.host --tag=a";
        for flag in refused.split(' ') {
            assert!(with_flag(flag).check().is_err(), "BUILD-1: {flag}");
        }

        for (id, value) in [("a,src=b", "hidden"), ("a", "hidden\0")] {
            let secrets = BTreeMap::from([(id.to_owned(), value.to_owned())]);
            let refusal = Request { secrets, ..Request::default() }.check().unwrap_err();
            assert!(!refusal.contains("hidden"));
        }
    }
}
