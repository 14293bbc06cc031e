//! `--debian`: boots a cloud image, logs in with the user's key, and measures snapshots and a move of a large disk.

use std::{convert::Infallible, pin::pin, time::Duration};

use anyhow::{Result, ensure};
use futures::future::{Either, select, try_join};
use palisade_chaos_common::clock::{self, Clock};
use tokio::{io::AsyncReadExt, net::TcpStream};

use super::site::Site;
use crate::{failover::PUBLIC_ADDRESS, ingress::scenario::until};

const SSH_PORT: u16 = 2222;
const FILES_PER_GIB: u32 = 16;
/// Lets the guest reach its full write rate before a snapshot.
const RAMP_UP: Duration = Duration::from_secs(3);
/// OpenSSH blocks a client that leaves without logging in as often as once a second.
const PROBE_PAUSE: Duration = Duration::from_secs(2);
const PROBE_LIMIT: Duration = Duration::from_secs(3);

/// Runs a command in the guest. The host key must stay the same after the first login.
async fn ssh(site: &Site<'_>, command: &str) -> Result<String> {
    let options = "-F /dev/null -i key -o BatchMode=yes -o UserKnownHostsFile=known_hosts \
                   -o StrictHostKeyChecking=accept-new";
    let line = format!("ssh {options} -p {SSH_PORT} debian@{PUBLIC_ADDRESS} '{command}'");
    site.machines.run(&line).await
}

pub(super) async fn run(site: &Site<'_>, data_gib: u8) -> Result<()> {
    let deploying = Clock::start();
    site.deploy().await?;
    let name = until(async || ssh(site, "hostname").await).await?;
    site.say(&format!("logged in {:.0?} after the start of the deploy", deploying.elapsed()));
    ensure!(name.trim() == "vm", "the guest's name is {name:?}");
    let status = ssh(site, "sudo cloud-init status --wait --long && df -h / && uptime").await?;
    site.say(&status);
    site.check_log("Cloud-init").await?;

    // Emulated random numbers are slow, so the files repeat 64 MiB of them. No step deduplicates data.
    ssh(site, "head -c 64M /dev/urandom >sample").await?;
    for gib in 1..=data_gib {
        let write = format!(
            "seq {FILES_PER_GIB} | xargs -I N cp --reflink=never sample data-{gib}-N && sync"
        );
        let snapshot = async {
            clock::sleep(RAMP_UP).await;
            site.snapshot("").await
        };
        let (_, snapshot) = try_join(ssh(site, &write), snapshot).await?;
        site.say(&format!("pause while the guest writes GiB {gib}: {} ms", snapshot.pause_ms));
    }
    for _ in 0..3 {
        site.say(&format!("pause of the idle guest: {} ms", site.snapshot("").await?.pause_ms));
    }

    let moving = Clock::start();
    let mut outage = Duration::ZERO;
    match select(pin!(site.move_to_next_node()), pin!(watch_outage(&mut outage))).await {
        Either::Left((moved, _)) => moved?,
        Either::Right((never, _)) => match never {},
    }
    site.say(&format!("move: {:.0?}, with an outage of {outage:.0?}", moving.elapsed()));

    let previous_boot = "sudo journalctl --boot -1 --output cat --lines 100";
    let journal = until(async || ssh(site, previous_boot).await).await?;
    ensure!(journal.contains("poweroff.target"), "the guest did not shut down:\n{journal}");
    let equal = ssh(site, "for file in data-*; do cmp sample $file && echo equal; done").await?;
    let count = u32::from(data_gib) * FILES_PER_GIB;
    ensure!(equal == "equal\n".repeat(usize::try_from(count)?), "files have changed:\n{equal}");
    Ok(())
}

/// Keeps `longest` at the longest time without a greeting from the guest's SSH server.
async fn watch_outage(longest: &mut Duration) -> Infallible {
    let mut silence = Clock::start();
    loop {
        let greeting = clock::within(PROBE_LIMIT, async {
            TcpStream::connect((PUBLIC_ADDRESS, SSH_PORT)).await?.read_u8().await
        });
        let has_greeted = matches!(greeting.await, Some(Ok(_)));
        *longest = silence.elapsed().max(*longest);
        if has_greeted {
            silence = Clock::start();
        }
        clock::sleep(PROBE_PAUSE).await;
    }
}
