//! Three machines with the example's project, as its user sees them.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use palisade_chaos_common::clock::Clock;
use serde::Deserialize;

use super::Vm;
use crate::{
    database::engine::Engine,
    enclosure,
    failover::{MACHINES, PUBLIC_ADDRESS, say, state::Volume},
    ingress::scenario::until,
    machines::{Layout, Machines},
    rig::{Binary, Folder, Member, node_name, spaces, tool, words},
};

/// The image that the example's Dockerfile starts from.
const BASE_IMAGE: &str = "debian:13-slim";
const IMAGE_PORT: u16 = 8000;
/// Longer than the example's deadline for a start.
const COMMAND_LIMIT: Duration = Duration::from_secs(20 * 60);

/// An item of `app snapshots`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Snapshot {
    pub id: String,
    pub pause_ms: u64,
}

pub(super) struct Site<'a> {
    pub machines: Machines<'a>,
    pub clock: Clock,
    _laptop: Engine,
    _image_server: Member,
}

/// Starts a web server for the guest's image, and returns it with the image's URL.
fn serve_image(image: &Path, dir: &Path) -> Result<(Member, String)> {
    let image = image.canonicalize().with_context(|| format!("cannot find {}", image.display()))?;
    let files = dir.join("www");
    fs::create_dir(&files)?;
    std::os::unix::fs::symlink(image, files.join("image"))?;

    let busybox = enclosure::tool("busybox").context("busybox is not installed")?;
    let address = format!("{}:{IMAGE_PORT}", spaces::HUB);
    let args = words(&[&"httpd", &"-f", &"-p", &address, &"-h", &files]);
    let server = Member::new("the web server".to_owned(), &busybox, args, dir.join("logs/www.log"));
    server.start()?;
    Ok((server, format!("http://{address}/image")))
}

impl<'a> Site<'a> {
    /// Starts the cluster, and writes the project. The user's SSH key is the file `key` beside it.
    pub async fn start(options: &Vm, binary: &'a Binary, folder: &'a Folder) -> Result<Self> {
        let (clock, dir) = (Clock::start(), folder.path());
        say(clock, &format!("starting three machines in {}", dir.display()));
        let layout = Layout { machines: MACHINES, replicas: MACHINES, loses_unsynced_data: true };
        let mut machines = Box::pin(Machines::start(binary, folder, layout)).await?;
        machines.shell.limit = COMMAND_LIMIT;

        let set_address = format!("ingress set-address {PUBLIC_ADDRESS}");
        for args in ["network enable", "ingress enable --local-ca", set_address.as_str()] {
            until(async || machines.run(&format!("palisade {args} --timeout 90s")).await).await?;
        }

        let laptop = machines.start_laptop().await?;
        let base = options.images.join("base.tar").display().to_string();
        laptop.docker(&["import", &base, BASE_IMAGE]).await?;
        let tiny_guest = options.images.join("guest.img");
        let (image_server, url) = serve_image(options.debian.as_ref().unwrap_or(&tiny_guest), dir)?;

        tool::run("cp", &[&"-r", &options.example, &dir.join("vm")]).await?;
        let key = machines.run("ssh-keygen -q -t ed25519 -N '' -f key && cat key.pub").await?;
        fs::write(dir.join("vm/.env"), format!("IMAGE_URL={url}\nSSH_KEYS={key}"))?;
        Ok(Self { machines, clock, _laptop: laptop, _image_server: image_server })
    }

    pub(crate) fn say(&self, text: &str) {
        say(self.clock, text);
    }

    /// Runs the CLI in the project's directory.
    pub async fn palisade(&self, args: &str) -> Result<String> {
        self.say(&format!("palisade {args}"));
        self.machines.run(&format!("cd vm && palisade {args}")).await
    }

    pub async fn deploy(&self) -> Result<()> {
        self.palisade("up --quiet-build").await.map(drop)
    }

    /// Replaces a text in a file of the project.
    pub(crate) fn edit(&self, name: &str, old: &str, new: &str) -> Result<()> {
        let path = self.machines.dir().join("vm").join(name);
        let text = fs::read_to_string(&path)?;
        ensure!(text.contains(old), "{name} does not have {old:?}");
        Ok(fs::write(path, text.replace(old, new))?)
    }

    /// Takes a snapshot with these flags.
    pub async fn snapshot(&self, flags: &str) -> Result<Snapshot> {
        #[derive(Deserialize)]
        struct Response {
            snapshots: Vec<Snapshot>,
        }

        let id = self.palisade(&format!("app snapshot -o name {flags}")).await?;
        let listed: Response = self.machines.shell.json("app snapshots vm").await?;
        let found = listed.snapshots.into_iter().find(|snapshot| snapshot.id == id.trim());
        found.with_context(|| format!("the snapshot {id} is not listed"))
    }

    /// The volume with the guest's disk.
    pub async fn volume(&self) -> Result<Volume> {
        let volumes: Vec<Volume> = self.machines.shell.json("volume ls").await?;
        volumes.into_iter().find(|volume| volume.name == "vm_disk").context("there is no vm_disk")
    }

    pub(crate) async fn move_to_next_node(&self) -> Result<()> {
        let target = node_name((self.volume().await?.node()? + 1) % MACHINES);
        self.palisade(&format!("volume move vm_disk --to {target}")).await?;
        let node = self.volume().await?.node_name;
        ensure!(node == target, "the volume is on {node}, and not on {target}");
        Ok(())
    }

    /// Fails unless the log has the line about emulation, and this text from the guest's console.
    pub(crate) async fn check_log(&self, console_text: &str) -> Result<()> {
        let log = self.palisade("logs machine --tail 0").await?;
        for text in ["the guest is emulated", console_text] {
            ensure!(log.contains(text), "the log lacks {text:?}");
        }
        Ok(())
    }

    /// Adds the app's state to the log of commands.
    pub(crate) async fn explain(&self) {
        for args in ["ps", "app snapshots", "volume ls", "job ls", "doctor", "logs --tail 60"] {
            let line = format!("cd vm && timeout 20 palisade {args}");
            if let Err(error) = self.machines.shell.attempt(&line).await {
                self.say(&format!("{error:#}"));
            }
        }
        let dir = self.machines.dir().display();
        self.say(&format!("{dir}/logs/laptop.log has the commands and the app's state"));
    }
}
