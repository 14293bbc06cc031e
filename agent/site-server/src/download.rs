//! Downloads an image to a file.

use std::{error::Error, io, path::Path, time::Duration};

use tokio::io::AsyncWriteExt;

/// A download stops before it takes the space that the agent and its instances need.
const FREE_BYTES_MIN: u64 = 256 << 20;
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

pub(crate) fn client() -> io::Result<reqwest::Client> {
    palisade_https::outgoing(
        palisade_https::tls(palisade_https::system_roots()).map_err(io::Error::other)?,
    )
    .redirect(reqwest::redirect::Policy::default())
    .no_gzip()
    .connect_timeout(SILENCE_LIMIT)
    .read_timeout(SILENCE_LIMIT)
    .build()
    .map_err(io::Error::other)
}

pub(crate) async fn download(client: &reqwest::Client, url: &str, to: &Path) -> io::Result<()> {
    let response = client.get(url).send().await.and_then(reqwest::Response::error_for_status);
    let mut response = response.map_err(with_causes)?;
    let mut file = tokio::fs::File::create(to).await?;
    check_space(&file, response.content_length().unwrap_or(0))?;
    while let Some(chunk) = response.chunk().await.map_err(with_causes)? {
        check_space(&file, 0)?;
        file.write_all(&chunk).await?;
    }
    file.flush().await?;
    file.sync_all().await
}

fn check_space(file: &tokio::fs::File, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(bytes) < FREE_BYTES_MIN {
        return Err(io::Error::other("it would leave less than 256 MiB free on the site's disk"));
    }
    Ok(())
}

fn with_causes(error: reqwest::Error) -> io::Error {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
    io::Error::other(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}
