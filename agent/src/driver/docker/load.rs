//! Loads uploaded images into the engine.

use std::{
    io::{self, BufWriter, Read, Write},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bollard::{errors::Error, query_parameters::ImportImageOptions};
use bytes::Bytes;
use futures::{StreamExt, future::join, stream};
use palisade_node_config::uploads::{IMAGE_PREFIX, UploadId, image_architecture};
use serde_json::json;
use tokio::sync::mpsc;

use super::{
    Inner,
    api::{self, Image},
    connection::Connection,
};
use crate::{
    driver::{Problem, prepare::io_problem},
    system::blocking,
    uploads::{FETCHING, ImageConfig, Store, Uploads},
};

const LOAD_LIMIT: Duration = Duration::from_secs(3600);
const CHUNK_BYTES: usize = 256 * 1024;
const QUEUED_MAX: usize = 4;

/// The name of an upload in the engine.
fn tag(upload: &UploadId) -> String {
    match upload.tenant() {
        "" => format!("{IMAGE_PREFIX}cluster:{}", upload.hex()),
        tenant => format!("{IMAGE_PREFIX}tenant/{tenant}:{}", upload.hex()),
    }
}

impl Inner {
    /// The image of a run that names an upload, and the name by which the spec pins it.
    pub(super) async fn resolve_upload(
        self: &Arc<Self>,
        engine: &Arc<Connection>,
        wire: &str,
    ) -> Result<(Image, String), Problem> {
        let both = UploadId::of_wire_image(wire).zip(self.context.uploads.as_ref());
        let ((upload, name), uploads) = both.ok_or_else(|| {
            Problem::new("INVALID_SPEC", format!("{wire} is not an uploaded image"))
        })?;
        let found = self.inspections.image(engine, &tag(&upload)).await?;
        if let Some(image) = self.if_loaded_from(found, &upload).await {
            return Ok((image, name.to_owned()));
        }
        let short = name.split_once('@').map_or(name, |(short, _)| short);
        let load = self.clone().load(engine.clone(), uploads.clone(), upload.clone());
        uploads.wait_for(&upload, &format!("the image {short}"), load).await?;
        let found = engine.image(&tag(&upload)).await?;
        let image = self.if_loaded_from(found, &upload).await;
        let image = image.ok_or_else(|| Problem::new(FETCHING, format!("loading {short}")))?;
        Ok((image, name.to_owned()))
    }

    /// The image, if this node has loaded it for the upload's tenant.
    async fn if_loaded_from(&self, found: Option<Image>, upload: &UploadId) -> Option<Image> {
        let mut ledger = self.ledger.lock().await;
        found.filter(|image| ledger.admit_upload(&image.id, upload))
    }

    async fn load(
        self: Arc<Self>,
        engine: Arc<Connection>,
        uploads: Uploads,
        upload: UploadId,
    ) -> Result<(), Problem> {
        // An engine unpacks the archive before it stores the layers.
        let (bytes, own) = (2 * uploads.fetch(&upload).await?, uploads.clone());
        self.make_space(&engine, bytes).await?;
        let freed = blocking(move || own.free_space(bytes)).await.flatten();
        freed.map_err(|error| io_problem("cannot delete unused uploads", &error))?;
        let (store, id) = (uploads.store().clone(), upload.clone());
        let config = blocking(move || store.config(&id)).await.flatten();
        let config = config.map_err(|error| io_problem("cannot read it", &error))?;
        let config = config.ok_or_else(|| Problem::new("INVALID_SPEC", "it is not an image"))?;
        check_platform(&config)?;
        // Usually the digest becomes the image's id. It is recorded first, so that no other tenant can ever use the image.
        let (name, digest) = (tag(&upload), upload.digest());
        let existed = engine.image(&digest).await?.is_some();
        self.ledger.lock().await.loaded(&digest, (&upload, &name), existed).await?;
        import(&engine, uploads.store().clone(), upload.clone(), config).await?;
        let image = engine.image(&name).await?.ok_or_else(|| {
            Problem::new("IMAGE_LOAD_FAILED", "the engine does not have it after loading it")
        })?;
        tracing::info!(image = name, "image loaded");
        self.ledger.lock().await.loaded(&image.id, (&upload, &name), false).await
    }
}

fn check_platform(ImageConfig { os, architecture, .. }: &ImageConfig) -> Result<(), Problem> {
    let own = image_architecture(std::env::consts::ARCH);
    if os == "linux" && architecture == own {
        return Ok(());
    }
    let why = format!(
        "it is for {:.32}/{:.32}, and this node is linux/{own}; build it for that platform, or use placement to choose other nodes",
        api::shortened(os),
        api::shortened(architecture)
    );
    Err(Problem::new("IMAGE_WRONG_PLATFORM", why))
}

/// The body of a request, written by a thread that may block.
struct Body(mpsc::Sender<io::Result<Bytes>>);

impl Write for Body {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

async fn import(
    engine: &Connection,
    store: Store,
    upload: UploadId,
    config: ImageConfig,
) -> Result<(), Problem> {
    let (body, mut queue) = mpsc::channel(QUEUED_MAX);
    let writing = blocking(move || {
        write_archive(&store, &upload, &config, BufWriter::with_capacity(CHUNK_BYTES, Body(body)))
    });
    let loading = async {
        let body = bollard::body_try_stream(stream::poll_fn(move |task| queue.poll_recv(task)));
        let options = ImportImageOptions { quiet: true, ..ImportImageOptions::default() };
        let docker = engine.docker.clone().with_timeout(LOAD_LIMIT);
        let mut messages = pin!(docker.import_image(options, body, None));
        while let Some(message) = messages.next().await {
            message?;
        }
        Ok(())
    };
    let (written, loaded) = join(writing, loading).await;
    match (written.flatten(), loaded) {
        (Err(error), _) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(io_problem("cannot read it", &error))
        }
        (_, Ok(())) => Ok(()),
        (
            _,
            Err(
                Error::DockerResponseServerError { message, .. }
                | Error::DockerStreamError { error: message },
            ),
        ) => {
            let why = format!("the engine cannot load it: {}", api::shortened(&message));
            Err(Problem::new("IMAGE_LOAD_FAILED", why))
        }
        (_, Err(other)) => Err(api::unavailable(other)),
    }
}

/// Writes what `docker save` would. The manifest comes last, so the engine loads nothing if a blob is corrupt.
fn write_archive(
    store: &Store,
    upload: &UploadId,
    config: &ImageConfig,
    out: impl Write,
) -> io::Result<()> {
    let mut archive = tar::Builder::new(out);
    let mut append = |name: &str, bytes: u64, content: &mut dyn Read| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(bytes);
        archive.append_data(&mut header, name, content)
    };
    let name = |hash: &str| match hash == upload.hex() {
        true => format!("{hash}.json"),
        false => format!("{hash}.tar"),
    };
    for hash in store.parts(upload)? {
        let mut blob = store.open(upload, &hash)?;
        append(&name(&hash), blob.bytes, &mut blob)?;
    }
    let layers: Vec<String> = config.layers()?.iter().map(|hash| name(hash)).collect();
    let entry =
        json!({ "Config": name(upload.hex()), "RepoTags": [tag(upload)], "Layers": layers });
    let manifest = json!([entry]).to_string();
    append("manifest.json", manifest.len() as u64, &mut manifest.as_bytes())?;
    archive.into_inner()?.flush()
}
