//! What is on a machine, and its systemd units.

use std::net::IpAddr;

use palisade_cli::output::{Failure, Outcome};

use super::{
    compose,
    firewall::Firewall,
    ssh::{Machine, with_tail},
    tools::{Manager, Tool},
    voter,
};

pub(super) const REPLICA_UNIT: &str = "palisade";
pub(super) const AGENT_UNIT: &str = "palisade-agent";

/// Continues a script in a private directory, which is deleted at its end.
pub(super) const TEMP_DIR: &str = r#"temp=$(mktemp -d); trap 'rm -rf "$temp"' EXIT; cd "$temp""#;

/// Prints `key=value` lines for [`Facts`].
const INSPECT: &str = r#"
has() { [ -x "$(command -v "$1")" ]; }
field() { sed -n 's/.*"'"$2"'": *"*\([0-9A-Za-z_]*\).*/\1/p' "$1/identity.json" | head -n 1 | grep . || echo unknown; }
echo "hostname=$(uname -n)"
echo "arch=$(uname -m)"
[ ! -d /run/systemd/system ] || echo systemd=yes
if has apt-get; then echo manager=apt; elif has dnf; then echo manager=dnf; fi
! has podman || echo podman=yes
restic version 2>/dev/null | sed -n 's/^restic \([0-9.]*\).*/restic-version=\1/p'
dockerd --version 2>/dev/null | sed -n 's/^Docker version \([0-9.]*\).*/docker-version=\1/p'
for name in docker.io docker-ce moby-engine; do
    if dpkg -s $name 2>/dev/null | grep -q '^Status:.* installed' || { has dnf && rpm --quiet -q $name; }; then
        echo docker-package=$name
    fi
done
if systemctl cat palisade palisade-agent >/dev/null 2>&1 && version=$(palisade --version 2>/dev/null); then
    echo "version=${version#* }"
    [ ! -e /usr/bin/palisade ] || [ -e /usr/local/bin/palisade ] || echo deb=yes
fi
echo "addresses=$(ip -o address 2>/dev/null | sed -n 's|.* inet6* \([^/ ]*\).*|\1|p' | tr '\n' ' ')"
if grep -qs '^ENABLED=yes' /etc/ufw/ufw.conf; then
    echo firewall=ufw
elif systemctl is-active --quiet firewalld 2>/dev/null; then
    echo firewall=firewalld
elif nft list chain inet filter input 2>/dev/null | grep -qw -e drop -e reject; then
    echo firewall=nftables
elif iptables -S INPUT 2>/dev/null | grep -qw -e DROP -e REJECT; then
    echo firewall=iptables
fi
dir=/var/lib/palisade
if [ -e $dir/identity.json ]; then
    echo "replica=$(field $dir lineage)"
    echo "replica-id=$(field $dir replica)"
    echo "cluster=$(field $dir cluster)"
    echo "epoch=$(field $dir epoch)"
elif [ ! -e $dir/.installing ] && ls -A $dir 2>/dev/null | grep -qvx -e lost+found -e LOCK; then
    echo replica=unknown
fi
if [ -e $dir-agent/identity.json ]; then
    echo "agent=$(field $dir-agent lineage)"
    echo "node=$(field $dir-agent nodeId)"
fi
"#;

/// What is on a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub hostname: String,
    pub arch: String,
    pub has_systemd: bool,
    pub manager: Option<Manager>,
    pub has_podman: bool,
    /// The package that its Docker engine came from.
    pub docker_package: Option<String>,
    pub docker_version: Option<String>,
    pub restic_version: Option<String>,
    /// Why its containers cannot use the cluster network. The checks of the ports and of the network set it.
    pub network_problem: Option<String>,
    pub compose: compose::Projects,
    pub missing: Vec<Tool>,
    pub firewall: Option<Firewall>,
    /// The version of Palisade, if the binary and both units are there.
    pub version: Option<String>,
    /// That binary is the Debian package's.
    pub uses_deb: bool,
    /// Empty if they cannot be listed.
    pub addresses: Vec<IpAddr>,
    /// The lineage of its replica, or `unknown` if the directory holds something else.
    pub replica: Option<String>,
    pub replica_id: Option<u64>,
    /// The id of its replica's cluster.
    pub cluster: Option<String>,
    /// The epoch of that cluster.
    pub epoch: Option<u64>,
    /// The lineage that its agent has joined.
    pub agent: Option<String>,
    /// The id of its node.
    pub node: Option<String>,
    /// An earlier run has listed it with `--voter`.
    pub has_voter_marker: bool,
}

/// The value of a script's line `key=value`. A login script may have printed other lines.
pub(super) fn value_of<'a>(printed: &'a str, key: &str) -> Option<&'a str> {
    printed.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

impl Facts {
    fn parse(printed: &str) -> Self {
        let get = |key: &str| value_of(printed, key).map(str::to_owned);
        let addresses = value_of(printed, "addresses").unwrap_or_default().split(' ');
        Self {
            hostname: get("hostname").unwrap_or_default(),
            arch: get("arch").unwrap_or_default(),
            has_systemd: get("systemd").is_some(),
            manager: match value_of(printed, "manager") {
                Some("apt") => Some(Manager::Apt),
                Some("dnf") => Some(Manager::Dnf),
                _ => None,
            },
            has_podman: get("podman").is_some(),
            docker_package: get("docker-package"),
            docker_version: get("docker-version"),
            restic_version: get("restic-version"),
            network_problem: None,
            compose: compose::parse(printed),
            missing: Tool::ALL
                .into_iter()
                .filter(|tool| get(&format!("{tool:?}")).is_some())
                .collect(),
            firewall: value_of(printed, "firewall").and_then(Firewall::named),
            version: get("version"),
            uses_deb: get("deb").is_some(),
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            replica: get("replica"),
            replica_id: get("replica-id").and_then(|id| id.parse().ok()),
            cluster: get("cluster"),
            epoch: get("epoch").and_then(|epoch| epoch.parse().ok()),
            agent: get("agent"),
            node: get("node"),
            has_voter_marker: get("voter").is_some(),
        }
    }

    /// Whether it has a replica or an agent.
    pub(crate) fn is_member(&self) -> bool {
        self.replica.is_some() || self.agent.is_some()
    }
}

impl Machine {
    pub async fn inspect(&self) -> Outcome<Facts> {
        let mut script = format!("{INSPECT}[ ! -e {} ] || echo voter=yes\n", voter::MARKER);
        script.push_str(compose::LIST);
        for tool in Tool::ALL {
            script.push_str(&format!("{} || echo {tool:?}=missing\n", tool.test()));
        }
        let printed = self.run("inspect the system", &script, &[]).await?;
        Ok(Facts::parse(&printed))
    }

    /// Starts a unit, now and at each boot.
    pub async fn enable(&self, unit: &str) -> Outcome {
        let script = format!("systemctl enable --now {unit}");
        self.run(&format!("start {unit}"), &script, &[]).await.map(drop)
    }

    pub async fn restart(&self, unit: &str) -> Outcome {
        let script = format!("systemctl restart {unit}");
        self.run(&format!("restart {unit}"), &script, &[]).await.map(drop)
    }

    pub(crate) async fn is_running(&self, unit: &str) -> Outcome<bool> {
        let script = format!("! systemctl is-active --quiet {unit} || echo active=yes");
        let printed = self.run(&format!("check {unit}"), &script, &[]).await?;
        Ok(value_of(&printed, "active").is_some())
    }

    /// Adds the end of a unit's log to a failure.
    pub(crate) async fn with_log(&self, failure: Failure, unit: &str) -> Failure {
        let script = format!("journalctl --unit {unit} --lines 10 --output cat --no-pager");
        match self.run("read the log", &script, &[]).await {
            Ok(log) => with_tail(failure.note(format!("the log of {unit} ends with:")), &log),
            Err(other) => failure.note(other.detail),
        }
    }
}
