//! Downloads an image to a file.

use std::{error::Error, io, path::Path, sync::Arc, time::Duration};

use rustls_pki_types::{CertificateDer, pem::PemObject};
use tokio::io::AsyncWriteExt;

const SYSTEM_CAS: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
/// A download stops before it takes the space that the agent and its instances need.
const FREE_BYTES_MIN: u64 = 256 << 20;
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

pub(crate) fn client() -> io::Result<reqwest::Client> {
    let pem = SYSTEM_CAS.iter().find_map(|path| std::fs::read(path).ok()).unwrap_or_default();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls.with_root_certificates(roots).with_no_client_auth())
        .no_proxy()
        .no_gzip()
        .connect_timeout(SILENCE_LIMIT)
        .read_timeout(SILENCE_LIMIT)
        .user_agent(concat!("palisade/", env!("CARGO_PKG_VERSION")))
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
