//! The files and the image of one build, and their removal.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use bollard::query_parameters::RemoveImageOptions;
use futures::StreamExt;
use hyper::Method;
use palisade_node_config::{
    builds::Request,
    uploads::{IMAGE_PREFIX, UploadId},
};
use tokio::{io::AsyncWriteExt, time::timeout};

use super::SPACE_NEEDED;
use crate::{
    driver::{
        Problem,
        docker::{Inner, api, connection::Connection},
        passable,
        prepare::io_problem,
    },
    system::{blocking, if_found, space::Space},
    uploads::{Store, require_space, unpack},
};

/// Below the driver's directory.
const BUILDS: &str = "builds";
/// The engine keeps this much build cache, or a tenth of its disk if that is less.
const CACHE_BYTES_MAX: u64 = 10 << 30;
const PRUNE_LIMIT: Duration = Duration::from_secs(60);
const SAVE_LIMIT: Duration = Duration::from_secs(3600);

/// Where a build keeps things. Its directory is removed last, so that nothing is left behind after a crash.
#[derive(Clone)]
pub(super) struct Workspace {
    pub driver_dir: PathBuf,
    pub dir: PathBuf,
    /// Its name is unique, because BuildKit would reuse the files of a context of the same name by size and time.
    pub context: PathBuf,
    /// It has a directory of its own, because the build can read all of that.
    pub dockerfile: PathBuf,
    pub tag: String,
}

impl Workspace {
    pub fn new(driver_dir: &Path, id: &str) -> Self {
        let dir = driver_dir.join(BUILDS).join(id);
        Self {
            driver_dir: driver_dir.to_owned(),
            context: dir.join(id),
            dockerfile: dir.join("dockerfile/Dockerfile"),
            tag: format!("{IMAGE_PREFIX}build:{id}"),
            dir,
        }
    }

    /// Writes the build's files. This blocks.
    pub fn fill(&self, request: &Request, store: &Store, context: &UploadId) -> io::Result<()> {
        passable(&self.driver_dir)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.dir.join("dockerfile"))?;
        fs::write(&self.dockerfile, &request.dockerfile)?;
        // Unless it is empty, it takes the place of a `.dockerignore` in the context.
        fs::write(self.dockerfile.with_extension("dockerignore"), format!("{}\n", request.ignore))?;
        unpack(store, context, &self.context, |_| Ok(()))
    }

    /// Writes the built image to a file, and returns its path.
    pub async fn save(&self, engine: &Connection) -> Result<PathBuf, Problem> {
        let what = "cannot save the image";
        let failed = |error: io::Error| io_problem(what, &error);
        let path = self.dir.join("image.tar");
        let mut file = tokio::fs::File::create(&path).await.map_err(failed)?;

        let docker = engine.docker.clone().with_timeout(SAVE_LIMIT);
        let mut chunks = pin!(docker.export_image(&self.tag));
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| api::problem(what, &error))?;
            require_space(&path, chunk.len() as u64).map_err(failed)?;
            file.write_all(&chunk).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        Ok(path)
    }

    async fn remove(self, engine: &Connection) -> Result<(), Problem> {
        if engine.image(&self.tag).await?.is_some() {
            let removed =
                engine.docker.remove_image(&self.tag, None::<RemoveImageOptions>, None).await;
            removed.map_err(|error| api::problem("cannot remove the image", &error))?;
        }
        let removed = tokio::fs::remove_dir_all(&self.dir).await;
        removed.map_err(|error| io_problem("cannot remove the files", &error))?;
        prune_cache(engine).await
    }
}

async fn prune_cache(engine: &Connection) -> Result<(), Problem> {
    let bytes = match Space::of(&engine.image_dir) {
        Ok(space) if space.is_below(SPACE_NEEDED) => 0,
        Ok(space) => CACHE_BYTES_MAX.min(space.size_bytes / 10),
        // An agent that is not root may be unable to measure it.
        Err(_) => CACHE_BYTES_MAX,
    };

    // The parameter has its second name from Docker 28.
    let path = format!("/build/prune?all=1&keep-storage={bytes}&reserved-space={bytes}");
    let response = timeout(PRUNE_LIMIT, api::fetch(&engine.socket, Method::POST, &path)).await;
    let (status, body) = response.map_err(api::unavailable)?.map_err(api::unavailable)?;
    if status.is_success() {
        return Ok(());
    }
    let why = api::shortened(&String::from_utf8_lossy(&body));
    Err(Problem::new("ENGINE_ERROR", format!("cannot prune the build cache: {why}")))
}

fn ids_in(dir: &Path) -> io::Result<Vec<String>> {
    let mut ids = Vec::new();
    for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        ids.push(entry?.file_name().to_string_lossy().into_owned());
    }
    Ok(ids)
}

impl Inner {
    /// Removes what the builds that have ended left. The caller holds `sweeping`, and the next sweep repeats what fails.
    pub(in crate::driver::docker) async fn collect_builds(&self, engine: &Connection) {
        let dir = self.context.dir.join(BUILDS);
        let mut ids = match blocking(move || ids_in(&dir)).await.flatten() {
            Ok(ids) => ids,
            Err(error) => return tracing::warn!(%error, "cannot list the directories of builds"),
        };

        ids.retain(|id| !self.builds.is_running(id));
        for id in ids {
            let removal = Box::pin(Workspace::new(&self.context.dir, &id).remove(engine));
            if let Err(problem) = removal.await {
                tracing::warn!(build = id, %problem, "cannot clean up after a build");
            }
        }
    }
}
