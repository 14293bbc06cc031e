//! Compares releases, and says which of them can take part in a cluster.

use semver::Version;

/// The release of this program.
pub const PRESENT: &str = env!("CARGO_PKG_VERSION");

/// The oldest release whose replicas, agents and CLI work with this one.
pub const OLDEST: &str = "0.8.0";

/// A release that a new feature waits for during an upgrade. There is one for each release after [`OLDEST`].
///
/// A gate names its release. One that asked for [`PRESENT`] would close again in each later upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gate {
    /// Release 0.9.0.
    V0_9,
}

impl Gate {
    /// Every gate.
    pub const ALL: &[Self] = &[Self::V0_9];

    /// The first release that passes it.
    #[must_use]
    pub const fn version(self) -> &'static str {
        match self {
            Self::V0_9 => "0.9.0",
        }
    }
}

/// Whether `version` is an earlier release than `other`. Builds of one release, such as `1.2.0+git`, are equal.
///
/// Every release reports a semantic version, so any other text is neither older nor newer.
#[must_use]
pub fn is_older(version: &str, other: &str) -> bool {
    match (Version::parse(version), Version::parse(other)) {
        (Ok(version), Ok(other)) => version.cmp_precedence(&other).is_lt(),
        _ => false,
    }
}

/// Whether a program of this release must be refused.
#[must_use]
pub fn is_too_old(version: &str) -> bool {
    is_older(version, OLDEST)
}

/// A program that takes part in a cluster.
#[derive(Clone, Copy, Debug)]
pub enum Peer<'a> {
    /// The replica with this id.
    Replica(u64),
    /// The agent of the node with this name.
    Agent(&'a str),
    /// The agent on the machine with this host name, which is not a node yet.
    Joining(&'a str),
    /// The CLI that sent a request.
    Cli,
}

impl Peer<'_> {
    /// Why it is refused, and how to upgrade it. A replica before 0.8.0 does not send its release.
    #[must_use]
    pub fn refusal(self, version: Option<&str>) -> String {
        format!("{}; {}", self.problem(version), self.remedy())
    }

    /// The first half of [`Self::refusal`].
    #[must_use]
    pub fn problem(self, version: Option<&str>) -> String {
        let name = match self {
            Self::Replica(id) => format!("replica {id}"),
            Self::Agent(node) => format!("the agent of node {node}"),
            Self::Joining(host) => format!("the agent on {host}"),
            Self::Cli => "this CLI".to_owned(),
        };
        let runs = version.map_or_else(|| format!("a release before {OLDEST}"), str::to_owned);
        format!("{name} runs {runs:.64}, but {PRESENT} works only with {OLDEST} or later")
    }

    /// The second half of [`Self::refusal`].
    #[must_use]
    pub fn remedy(self) -> String {
        match self {
            Self::Replica(_) => {
                format!("install {OLDEST} on its machine, and run `systemctl restart palisade`")
            }
            Self::Agent(_) => {
                "upgrade it with `palisade cluster upgrade --apply [USER@]HOST`".to_owned()
            }
            Self::Joining(_) => {
                format!("install {PRESENT} there, and run `palisade agent join` again")
            }
            Self::Cli => format!("install {PRESENT}, and check with `palisade version`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_by_their_numbers() {
        assert!(is_older("0.9.0", "0.10.0"));
        assert!(is_older("0.10.0-rc.1", "0.10.0"));
        assert!(!is_older("1.2.0", "1.2.0+git-ab"));
        assert!(!is_older("1.2.0+git-ab", "1.2.0"));
    }

    #[test]
    fn no_gate_has_expired() {
        for gate in Gate::ALL {
            assert!(
                is_older(OLDEST, gate.version()),
                "every cluster passes `Gate::{gate:?}`: delete it and its `Capability`, keep the open branch at each \
                 use, and move the capability's name to the agent's `BASELINE`"
            );
        }
    }

    #[test]
    fn only_a_release_before_the_window_is_too_old() {
        assert!(is_too_old("0.1.0") && is_too_old("0.7.9"));
        for version in [OLDEST, PRESENT, "0.99.0", "", "simulated"] {
            assert!(!is_too_old(version), "{version}");
        }
    }
}
