//! The release that goes to the machines. It is staged there first, which shows that it runs, and then activated.

use std::{fs, path::Path};

use bytes::Bytes;
use palisade_cli::{
    commands::version::VERSION,
    output::{self, Exit, Failure, Outcome},
};
use palisade_provider::bootstrap::quote;

use super::{
    download::Release,
    host::{Facts, value_of},
    ssh::Machine,
    tools::{APT_FUNCTIONS, Manager},
};

/// It has the layout of the tarball. Temporary directories may be mounted `noexec`.
const STAGE: &str = "/usr/local/lib/palisade-staged";

/// What a package gets if it lacks them.
const FILES: [(&str, &str); 7] = [
    ("install", include_str!("../../../../deploy/packaging/install")),
    ("lib/sysusers.d/palisade.conf", include_str!("../../../../deploy/palisade.sysusers")),
    ("lib/systemd/system/palisade.service", include_str!("../../../../deploy/palisade.service")),
    (
        "lib/systemd/system/palisade-agent.service",
        include_str!("../../../../deploy/palisade-agent.service"),
    ),
    (
        "lib/systemd/system/palisade-shutdown.service",
        include_str!("../../../../deploy/palisade-shutdown.service"),
    ),
    ("lib/systemd/system/wg-quick@.service.d/palisade.conf", STOPS_LATER),
    ("lib/systemd/system/libpod-.scope.d/palisade.conf", STOPS_LATER),
];
const STOPS_LATER: &str = include_str!("../../../../deploy/palisade-shutdown.conf");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Deb,
    Tarball,
    Binary,
}

/// A release to install.
pub(super) enum Package {
    /// The user's file.
    File(Kind, Bytes),
    /// This program. A machine where it cannot serve gets a file of its release, if that is published.
    Own(Option<Release>),
}

fn can_serve_on(facts: &Facts) -> bool {
    cfg!(server) && facts.arch == std::env::consts::ARCH
}

/// The file that `deploy/release` builds for a machine. One that has the Debian package keeps using it.
fn published_file(facts: &Facts) -> (Kind, String) {
    match facts.arch.as_str() {
        "x86_64" if facts.uses_deb => (Kind::Deb, format!("palisade_{VERSION}_amd64.deb")),
        "aarch64" if facts.uses_deb => (Kind::Deb, format!("palisade_{VERSION}_arm64.deb")),
        arch => (Kind::Tarball, format!("palisade-{VERSION}-linux-{arch}.tar.gz")),
    }
}

impl Package {
    /// The file, or without one this program's release.
    pub fn open(path: Option<&Path>) -> Outcome<Self> {
        let Some(path) = path else { return Ok(Self::Own(Release::own()?)) };
        let bytes = fs::read(path)
            .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;

        let kind = if bytes.starts_with(b"!<arch>\ndebian-binary") {
            Kind::Deb
        } else if bytes.starts_with(&[0x1f, 0x8b]) {
            Kind::Tarball
        } else if bytes.starts_with(b"\x7fELF") {
            Kind::Binary
        } else {
            return Err(Failure::usage(format!("{} is not a package", path.display()))
                .hint("pass the .deb, the .tar.gz or the Linux binary of a release"));
        };
        Ok(Self::File(kind, bytes.into()))
    }

    pub fn is_own(&self) -> bool {
        matches!(self, Self::Own(_))
    }

    pub(crate) fn is_deb_for(&self, facts: &Facts) -> bool {
        match self {
            Self::File(kind, _) => *kind == Kind::Deb,
            Self::Own(_) => !can_serve_on(facts) && facts.uses_deb,
        }
    }

    /// Why it cannot be installed on a machine.
    pub fn problem(&self, facts: &Facts) -> Option<String> {
        match self {
            Self::File(Kind::Deb, _) if facts.manager != Some(Manager::Apt) => {
                Some("it has no apt-get; pass the .tar.gz as --package".to_owned())
            }
            Self::Own(None) if !can_serve_on(facts) => Some(format!(
                "this build of Palisade cannot serve there; pass a release for Linux on {} as --package FILE",
                facts.arch
            )),
            _ => None,
        }
    }

    async fn file_for(&self, facts: &Facts) -> Outcome<(Kind, Bytes)> {
        match self {
            Self::File(kind, bytes) => Ok((*kind, bytes.clone())),
            Self::Own(Some(release)) if !can_serve_on(facts) => {
                let (kind, name) = published_file(facts);
                Ok((kind, release.file(&name).await?))
            }
            Self::Own(_) => {
                let bytes = std::env::current_exe().and_then(fs::read).map_err(|error| {
                    Failure::caused("cannot read this program's binary", &error)
                })?;
                Ok((Kind::Binary, bytes.into()))
            }
        }
    }
}

impl Kind {
    fn stage_script(self) -> String {
        let unpack = match self {
            Self::Deb => {
                "mv received palisade.deb; dpkg-deb --extract palisade.deb .; mv usr/* .\n\
                 sed -i s,/usr/bin/palisade,/usr/local/bin/palisade,g lib/systemd/system/*.service"
            }
            Self::Tarball => "tar -xzf received --strip-components=1 --no-same-owner",
            Self::Binary => "mkdir bin; chmod 755 received; mv received bin/palisade",
        };
        let mut script = format!(
            "umask 022; rm -rf {STAGE}; mkdir -p {STAGE}; cd {STAGE}; trap 'rm -rf {STAGE}' EXIT\n\
             cat >received\n{unpack}\nmkdir -p share\n"
        );
        for (name, text) in FILES {
            script.push_str(&format!("mkdir -p \"$(dirname {name})\"\n"));
            script.push_str(&format!("[ -e {name} ] || printf %s {} >{name}\n", quote(text)));
        }
        script.push_str(
            r#"version=$(bin/palisade --version); echo "version=${version#* }"; trap - EXIT"#,
        );
        script
    }
}

impl Machine {
    /// Copies the package, and returns its version. What is installed stays as it is.
    pub async fn stage(&self, package: &Package, facts: &Facts) -> Outcome<String> {
        let (kind, bytes) = package.file_for(facts).await?;

        output::say(format!("{}: copying Palisade", self.address));
        let staged = self.run("copy and run the new binary", &kind.stage_script(), &bytes).await;
        let printed = staged.map_err(|failure| {
            failure
                .hint("if it does not run there, pass a release for that machine as --package FILE")
        })?;
        value_of(&printed, "version").map(str::to_owned).ok_or_else(|| {
            Failure::new(
                Exit::Error,
                format!("the new binary printed no version on {}", self.destination),
            )
        })
    }

    /// Installs the staged package, and restarts nothing. Files in `/usr/local` would override those that apt installs.
    pub(crate) async fn activate(&self) -> Outcome {
        let script = format!(
            "{APT_FUNCTIONS}\ncd {STAGE}; export PALISADE_NO_RESTART=1\n\
             if [ -e palisade.deb ] && [ ! -e /usr/local/bin/palisade ]\n\
             then apt_install ./palisade.deb\n\
             else sh ./install\n\
             fi >&2\n\
             rm -rf {STAGE}"
        );
        self.run("install the package", &script, &[]).await.map(drop)
    }

    /// Deletes a staged package that is not needed.
    pub(crate) async fn unstage(&self) -> Outcome {
        self.run("delete the copy of the package", &format!("rm -rf {STAGE}"), &[]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_release_has_a_file_for_a_machine_where_this_program_cannot_serve() {
        let mut facts = Facts { arch: "other".into(), ..Facts::default() };
        let release = Release::at("https://releases.test").unwrap();
        assert!(Package::Own(None).problem(&facts).unwrap().contains("--package"));
        assert_eq!(Package::Own(Some(release)).problem(&facts), None);

        facts.arch = "aarch64".into();
        let tarball = format!("palisade-{VERSION}-linux-aarch64.tar.gz");
        assert_eq!(published_file(&facts), (Kind::Tarball, tarball));
        facts.uses_deb = true;
        assert_eq!(published_file(&facts), (Kind::Deb, format!("palisade_{VERSION}_arm64.deb")));
    }
}
