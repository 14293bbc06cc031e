//! Runs `btrfs send` and `btrfs receive`. Each is killed when its future or stream is dropped.

use std::{
    io,
    process::{Output, Stdio},
};

use bytes::Bytes;
use futures::{StreamExt, future::join, stream::try_unfold};
use rustix::{fs::Access, io::Errno};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use super::{Btrfs, Chunks, Error, ErrorKind, Round, Volume, rounds, snapshot_name, whole_rounds};
use crate::{
    storage::pools::{Hold, command, require_success, run},
    system::{lock, space::reserve::is_full},
};

/// What a pipe holds.
const CHUNK_BYTES: usize = 64 << 10;

struct Sender {
    child: Child,
    output: ChildStdout,
    _snapshots: Vec<Hold>,
}

fn spawn(command: std::process::Command) -> io::Result<Child> {
    Command::from(command).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()
}

fn check(program: &str, output: &Output) -> Result<(), Error> {
    require_success(program, output).map_err(|error| {
        let kind = if is_full(&error) { ErrorKind::Full } else { ErrorKind::Damaged };
        Error::new(kind, error.to_string())
    })
}

pub(super) async fn send(
    btrfs: &Btrfs,
    volume: &Volume,
    round: Round,
    base: Option<Round>,
) -> Result<Chunks<'static>, Error> {
    let held = btrfs.with_volume(volume, move |btrfs, volume| {
        let rounds = base.into_iter().chain([round]);
        rounds.map(|round| btrfs.hold(volume, round)).collect::<Result<Vec<Hold>, Error>>()
    });
    let snapshots = held.await?;

    let mut send = command(if base.is_some() { "btrfs -q send -p" } else { "btrfs -q send" });
    send.args(snapshots.iter().map(Hold::path));
    let mut child = spawn(send)?;
    let output = child.stdout.take().ok_or_else(|| io::Error::other("btrfs send has no output"))?;
    Ok(try_unfold(Sender { child, output, _snapshots: snapshots }, next_chunk).boxed())
}

async fn next_chunk(mut sender: Sender) -> Result<Option<(Bytes, Sender)>, Error> {
    let mut chunk: Vec<u8> = Vec::with_capacity(CHUNK_BYTES);
    if sender.output.read_buf(&mut chunk).await? > 0 {
        return Ok(Some((Bytes::from(chunk), sender)));
    }
    let output = sender.child.wait_with_output().await?;
    check("btrfs send", &output)?;
    Ok(None)
}

/// A round that is being received.
struct Incoming {
    snapshot: Hold,
    _base: Option<Hold>,
}

pub(super) async fn receive(
    btrfs: &Btrfs,
    volume: &Volume,
    round: Round,
    base: Option<Round>,
    mut chunks: Chunks<'_>,
) -> Result<(), Error> {
    let begun = btrfs.with_volume(volume, move |btrfs, volume| begin(btrfs, volume, round, base));
    let Some(incoming) = begun.await? else {
        while let Some(chunk) = chunks.next().await {
            chunk?;
        }
        return Ok(());
    };

    // It checks no path in the stream, so it is confined to the pool, where device files do not work.
    let mut receive = command("btrfs -q receive -e --chroot");
    receive.arg(&incoming.snapshot.pool.top).stdin(Stdio::piped());
    let mut child = spawn(receive)?;
    let input = child.stdin.take().ok_or_else(|| io::Error::other("btrfs receive has no input"))?;
    let (fed, output) = join(feed(chunks, input), child.wait_with_output()).await;

    let outcome = fed.and(check("btrfs receive", &output?));
    btrfs.with_volume(volume, move |btrfs, _| finish(btrfs, incoming, round, outcome)).await
}

/// Creates the volume if needed. `None` if it has the whole round, as after a commit that reached only part of a group.
fn begin(
    btrfs: &Btrfs,
    volume: &Volume,
    round: Round,
    base: Option<Round>,
) -> Result<Option<Incoming>, Error> {
    let base = base.map(|base| btrfs.hold(volume, base)).transpose()?;
    let pool = match btrfs.pool(volume)? {
        Some(pool) => pool,
        None => {
            btrfs.require_not_deleted(volume)?;
            let disks = &btrfs.volumes.disks;
            let kind = palisade_node_config::volumes::Pool::new(volume.size_bytes_max);
            let pool = disks.pools.create(&volume.id, kind)?;
            disks.change(&volume.id, |disk| {
                disk.label = volume.label.clone();
                disk.generations.clear();
            })?;
            pool
        }
    };

    let _changing = lock(&pool.changing);
    rounds::require_standby(&pool)?;
    let whole = whole_rounds(&pool)?;
    if whole.contains(&round) {
        return Ok(None);
    }

    // A receiver that was killed has left a partial snapshot under its final name.
    lock(&btrfs.received).remove(&volume.id);
    rounds::prune(&pool, &whole)?;
    Ok(Some(Incoming { snapshot: pool.hold(&snapshot_name(round)), _base: base }))
}

async fn feed(mut chunks: Chunks<'_>, mut input: ChildStdin) -> Result<(), Error> {
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        match input.write_all(&chunk).await {
            // The receiver has exited, and says why.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            written => written?,
        }
    }
    Ok(())
}

fn finish(
    btrfs: &Btrfs,
    incoming: Incoming,
    round: Round,
    outcome: Result<(), Error>,
) -> Result<(), Error> {
    let pool = incoming.snapshot.pool.clone();
    // The receiver makes a snapshot read-only at the end of its stream.
    let access = rustix::fs::access(incoming.snapshot.path(), Access::WRITE_OK);
    let mut error = match outcome {
        Ok(()) if access == Err(Errno::ROFS) => {
            lock(&btrfs.received).insert(pool.id.clone(), round);
            return Ok(());
        }
        Ok(()) => Error::new(ErrorKind::Damaged, format!("the stream lacks round {round}")),
        Err(error) => error,
    };

    incoming.snapshot.delete()?;
    if error.kind == ErrorKind::Full {
        // This has btrfs free the snapshot's space now, and not within half a minute.
        run(command("btrfs -q filesystem sync").arg(&pool.top))?;
        error.message = pool.describe_shortage()?;
    }
    Err(error)
}
