//! Downloads a binary in constant memory, and verifies it (`UPG-1`).

use std::{
    error::Error, fs::Permissions, io, os::unix::fs::PermissionsExt, path::Path, time::Duration,
};

use sha2::{Digest, Sha256};
use tokio::{fs, io::AsyncWriteExt};

use super::Order;
use crate::driver::Problem;

const BYTES_MAX: usize = 2 << 30;
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

fn failed(error: impl Error) -> Problem {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let causes: String = causes.map(|cause| format!(": {cause}")).collect();
    Problem::new("DOWNLOAD_FAILED", format!("cannot download the binary: {error}{causes}"))
}

pub(super) fn not_stored(error: io::Error) -> Problem {
    Problem::new(
        "IO_ERROR",
        format!("cannot use `binaries` in the agent's data directory: {error}"),
    )
}

fn client() -> Result<reqwest::Client, Problem> {
    palisade_https::outgoing(palisade_https::tls(palisade_https::system_roots()).map_err(failed)?)
        .redirect(reqwest::redirect::Policy::default())
        .connect_timeout(SILENCE_LIMIT)
        .read_timeout(SILENCE_LIMIT)
        .build()
        .map_err(failed)
}

/// Stores the ordered binary durably at `path`. After a failure the caller deletes the file's directory.
pub(super) async fn fetch(order: &Order, path: &Path) -> Result<(), Problem> {
    let sent = client()?.get(&order.url).send().await;
    let mut response = sent
        .and_then(reqwest::Response::error_for_status)
        .map_err(|error| failed(error.without_url()))?;
    let dir = path.parent().unwrap_or(path);
    fs::create_dir_all(dir).await.map_err(not_stored)?;
    let mut options = fs::OpenOptions::new();
    let mut file =
        options.write(true).create_new(true).mode(0o600).open(path).await.map_err(not_stored)?;
    let (mut hash, mut head, mut size) = (Sha256::new(), Vec::new(), 0);
    while let Some(chunk) = response.chunk().await.map_err(|error| failed(error.without_url()))? {
        size += chunk.len();
        if size > BYTES_MAX {
            return Err(Problem::new("DOWNLOAD_FAILED", "the download is larger than 2 GiB"));
        }
        head.extend(chunk.iter().take(4 - head.len()));
        hash.update(&chunk);
        file.write_all(&chunk).await.map_err(not_stored)?;
    }
    file.flush().await.map_err(not_stored)?;
    let found = hex::encode(hash.finalize());
    if found != order.sha256 {
        let why =
            format!("the download has sha256 {found}, not {}; nothing was changed", order.sha256);
        return Err(Problem::new("DIGEST_MISMATCH", why));
    }
    if !head.starts_with(b"\x7fELF") && !head.starts_with(b"#!") {
        let why = "the download is not an executable; serve the binary itself, not an archive or a package";
        return Err(Problem::new("NOT_EXECUTABLE", why));
    }
    file.set_permissions(Permissions::from_mode(0o755)).await.map_err(not_stored)?;
    file.sync_all().await.map_err(not_stored)?;
    fs::File::open(dir).await.map_err(not_stored)?.sync_all().await.map_err(not_stored)
}
