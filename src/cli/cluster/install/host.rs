//! The steps that `cluster install` runs on one machine. Each can be repeated.

use std::{fs, io, net::IpAddr, path::Path};

use palisade_cli::output::{Exit, Failure, Outcome, text};
use palisade_provider::bootstrap::quote;

use super::ssh::{Machine, with_tail};
use crate::replica::dir::IDENTITY;

/// Prints one `key=value` line for each field of [`Facts`].
const INSPECT: &str = r#"
lineage() { grep -o 'ln_[0-9a-z]*' "$1/identity.json" | head -n 1 | grep . || echo unknown; }
echo "hostname=$(uname -n)"
[ ! -d /run/systemd/system ] || echo systemd=yes
! command -v apt-get >/dev/null || echo apt=yes
! { palisade --version && systemctl cat palisade palisade-agent; } >/dev/null 2>&1 || echo installed=yes
echo "addresses=$(ip -o address 2>/dev/null | sed -n 's|.* inet6* \([^/ ]*\).*|\1|p' | tr '\n' ' ')"
dir=/var/lib/palisade
if [ -e $dir/identity.json ]; then
    echo "replica=$(lineage $dir)"
elif [ ! -e $dir/.installing ] && ls -A $dir 2>/dev/null | grep -qvx -e lost+found -e LOCK; then
    echo replica=unknown
fi
[ ! -e $dir-agent/identity.json ] || echo "agent=$(lineage $dir-agent)"
"#;

/// The archive ends with the replica's identity, named `.installing`. The directory is complete once that is renamed.
const COPY_REPLICA: &str = r#"
umask 077; mkdir -p /var/lib/palisade; cd /var/lib/palisade
[ ! -e identity.json ] || { echo "$PWD already holds a replica" >&2; exit 1; }
: >.installing; chmod 700 .; tar -xmf -; [ -s .installing ]
chown -R palisade:palisade .; sync -f .; mv .installing identity.json; sync -f .
"#;

const TEMP_DIR: &str = r#"temp=$(mktemp -d); trap 'rm -rf "$temp"' EXIT; cd "$temp""#;

/// What is on a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub hostname: String,
    pub has_systemd: bool,
    pub has_apt: bool,
    /// The binary and both units are there.
    pub is_installed: bool,
    /// Empty if they cannot be listed.
    pub addresses: Vec<IpAddr>,
    /// The lineage of its replica, or `unknown` if the directory holds something else.
    pub replica: Option<String>,
    /// The lineage that its agent has joined.
    pub agent: Option<String>,
}

/// A release to install.
pub(super) struct Package {
    pub is_deb: bool,
    bytes: Vec<u8>,
}

impl Package {
    pub fn read(path: &Path) -> Outcome<Self> {
        let bytes = fs::read(path)
            .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
        let is_deb = bytes.starts_with(b"!<arch>\ndebian-binary");
        if !is_deb && !bytes.starts_with(&[0x1f, 0x8b]) {
            return Err(Failure::usage(format!("{} is not a package", path.display()))
                .hint("pass the .deb or the .tar.gz of a release"));
        }
        Ok(Self { is_deb, bytes })
    }
}

impl Machine {
    pub async fn inspect(&self) -> Outcome<Facts> {
        let output = self.run("run a command as root", INSPECT, &[]).await.map_err(|failure| {
            failure.hint("log in as root, or as a user who can run sudo without a password")
        })?;
        let get =
            |key: &str| output.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        let addresses = get("addresses").unwrap_or_default().split(' ');
        Ok(Facts {
            hostname: get("hostname").unwrap_or_default().to_owned(),
            has_systemd: get("systemd").is_some(),
            has_apt: get("apt").is_some(),
            is_installed: get("installed").is_some(),
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            replica: get("replica").map(str::to_owned),
            agent: get("agent").map(str::to_owned),
        })
    }

    pub async fn install(&self, package: &Package) -> Outcome {
        let install = if package.is_deb {
            "cat >palisade.deb; chmod 755 .; chmod 644 palisade.deb\n\
             DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends \
             -o DPkg::Lock::Timeout=300 ./palisade.deb"
        } else {
            "cat >palisade.tar.gz; tar -xzf palisade.tar.gz --strip-components=1; sh ./install"
        };
        let script = format!("{TEMP_DIR}\n{install} >&2\npalisade --version");
        self.run("install the package", &script, &package.bytes).await.map(drop)
    }

    pub async fn copy_replica(&self, dir: &Path) -> Outcome {
        let archive = archive(dir)
            .map_err(|error| Failure::caused(format!("cannot read {}", dir.display()), &error))?;
        self.run("copy the replica's directory", COPY_REPLICA, &archive).await.map(drop)
    }

    /// Starts a unit, now and at each boot.
    pub async fn enable(&self, unit: &str) -> Outcome {
        let script = format!("systemctl enable --now {unit}");
        self.run(&format!("start {unit}"), &script, &[]).await.map(drop)
    }

    /// Joins the agent unless it has joined, and returns its node's id.
    pub async fn join(&self, servers: &[String], pins: &[String], token: &str) -> Outcome<String> {
        let servers = servers.iter().map(|server| format!("--server={}", quote(server)));
        let pins = pins.iter().map(|pin| format!("--pin={}", quote(pin)));
        let flags = servers.chain(pins).collect::<Vec<_>>().join(" ");
        let script = format!(
            "{TEMP_DIR}\n(umask 077; cat >token)\npalisade agent join -o json --token-file token {flags}"
        );
        let output = self.run("join the agent", &script, token.as_bytes()).await?;
        // A login script may have printed something first.
        let json = output.rfind('{').and_then(|start| serde_json::from_str(&output[start..]).ok());
        json.as_ref().and_then(|node| text(node, "/id")).map(str::to_owned).ok_or_else(|| {
            let detail = format!("the agent on {} did not print its node's id", self.destination);
            with_tail(Failure::new(Exit::Error, detail), &output)
        })
    }

    /// Adds the end of a unit's log to a failure.
    pub async fn with_log(&self, failure: Failure, unit: &str) -> Failure {
        let script = format!("journalctl --unit {unit} --lines 10 --output cat --no-pager");
        match self.run("read the log", &script, &[]).await {
            Ok(log) => with_tail(failure.note(format!("the log of {unit} ends with:")), &log),
            Err(other) => failure.note(other.detail),
        }
    }
}

fn archive(dir: &Path) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            archive.append_dir_all(entry.file_name(), entry.path())?;
        } else if entry.file_name() != IDENTITY {
            archive.append_path_with_name(entry.path(), entry.file_name())?;
        }
    }
    archive.append_path_with_name(dir.join(IDENTITY), ".installing")?;
    archive.into_inner()
}
