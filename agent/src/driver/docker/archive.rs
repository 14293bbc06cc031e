//! `palisade cp` through the engine's archive API, which needs no program in the container.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bollard::{
    body_try_stream,
    query_parameters::{
        ContainerArchiveInfoOptions, DownloadFromContainerOptions, UploadToContainerOptions,
    },
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::ready, stream};
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    sync::oneshot,
};

use super::{Inner, access, api, connection::Connection};
use crate::{
    driver::{
        Problem,
        access::{Channel, Data, Execution, FileAction},
        prepare::io_problem,
    },
    system::{
        blocking,
        space::{Level, Space},
    },
};

const CHUNK_BYTES: usize = 128 * 1024;
/// Free space is checked each time that so much has arrived. A smaller copy also works on a nearly full disk.
const UNCHECKED_BYTES: u64 = 1 << 20;
/// The engine responds only after the whole archive.
const WRITE_LIMIT: Duration = Duration::from_secs(24 * 3600);
/// Bits of Go's `fs.FileMode`.
const MODE_DIRECTORY: u32 = 1 << 31;
const MODE_LINK: u32 = 1 << 27;
const LINKS_MAX: usize = 8;

impl Inner {
    pub(super) async fn archive(
        self: Arc<Self>,
        id: String,
        action: FileAction,
        path: String,
    ) -> Result<Execution, Problem> {
        let ((_, container), engine) = (self.running(&id)?, self.engine()?);
        let mut execution = Execution {
            input: Box::pin(tokio::io::sink()),
            output: stream::empty().boxed(),
            resize: Box::new(|_| Box::pin(ready(Ok(())))),
            exit: Box::pin(ready(Ok(0))),
        };
        match action {
            FileAction::Stat => {
                let (kind, path) = stat(&engine, &container, path).await?;
                let below = tmpfs_below(&engine, &container, &path).await?.join("\0");
                execution.output =
                    access::raw(io::Cursor::new(format!("{kind}\n{path}\n\0{below}")));
            }
            FileAction::Read => {
                let options = Some(DownloadFromContainerOptions { path });
                let chunks = engine.docker.download_from_container(&container, options);
                let split = |chunk: Bytes| {
                    let data = |piece| Ok::<_, io::Error>(Data::new(Channel::Output, piece));
                    stream::iter(Vec::from_iter(chunk.chunks(CHUNK_BYTES).map(data)))
                };
                execution.output =
                    chunks.map_err(io::Error::other).map_ok(split).try_flatten().boxed();
            }
            FileAction::Write => {
                let (input, archive) = tokio::io::duplex(CHUNK_BYTES);
                execution.input = Box::pin(input);
                execution.exit = Box::pin(async move {
                    let whole = spool(&self.context.dir, archive, Space::of).await;
                    let whole = whole.map_err(|error| {
                        io_problem("cannot store the archive on the node", &error)
                    })?;
                    // The engine overwrites files in place, so it must finish even if the client leaves.
                    let (sender, written) = oneshot::channel();
                    let writing = write(engine, container, path, access::raw(whole));
                    self.spawn(writing.map(|result| drop(sender.send(result))));
                    written
                        .await
                        .map_err(|_| crate::system::unavailable("the agent is stopping"))?
                });
            }
        }
        Ok(execution)
    }
}

/// Docker would use the directory that a tmpfs hides. So this refuses a path in one, and returns those below the path.
/// For both, `palisade cp` runs `tar` in the container.
async fn tmpfs_below(
    engine: &Connection,
    container: &str,
    path: &str,
) -> Result<Vec<String>, Problem> {
    if engine.is_podman {
        return Ok(Vec::new());
    }
    let found = engine.inspect(container).await?.unwrap_or_default();
    let mut roots = vec!["/dev".to_owned()];
    for (root, _) in found.host_config["Tmpfs"].as_object().into_iter().flatten() {
        // `/var/run` is often a link.
        roots.extend([root.clone(), stat(engine, container, root.clone()).await?.1]);
    }
    for above in Path::new(path).ancestors() {
        if roots.iter().any(|root| Path::new(root) == above) {
            return Err(Problem::new(
                "UNSUPPORTED",
                format!("Docker cannot copy {path}, which is in a tmpfs"),
            ));
        } else if found.mounts().any(|mount| Path::new(&mount.destination) == above) {
            break;
        }
    }
    roots.retain(|root| Path::new(root).starts_with(path));
    roots.dedup();
    Ok(roots)
}

async fn stat(
    engine: &Connection,
    container: &str,
    mut path: String,
) -> Result<(&'static str, String), Problem> {
    for _ in 0..LINKS_MAX {
        let options = Some(ContainerArchiveInfoOptions { path: path.clone() });
        let found = match engine.docker.get_container_archive_info(container, options).await {
            Ok(found) => found,
            Err(error) if api::status(&error) == Some(404) => return Ok(("missing", path)),
            Err(error) => return Err(api::problem(&format!("cannot look up {path}"), &error)),
        };
        // Docker describes a link, and Podman its target. Both name the target.
        if !found.link_target.is_empty() {
            path = Path::new(&path).with_file_name(&found.link_target).display().to_string();
        }
        if found.file_mode & MODE_LINK == 0 {
            return Ok((
                if found.file_mode & MODE_DIRECTORY == 0 { "file" } else { "directory" },
                path,
            ));
        }
    }
    Err(Problem::new("INVALID_INPUT", format!("{path} has too many levels of symbolic links")))
}

/// Receives the whole archive into a file without a name. It fails as soon as the archive and its extracted files would
/// leave so little space that the agent deletes logs or purges the trash.
async fn spool(
    dir: &Path,
    archive: impl AsyncRead + Unpin,
    measure: fn(&Path) -> io::Result<Space>,
) -> io::Result<File> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let path = dir.join(format!("cp-{}.tmp", NEXT.fetch_add(1, Ordering::Relaxed)));
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&path).await?;
    tokio::fs::remove_file(path).await?;
    let mut archive = tokio::io::BufReader::with_capacity(CHUNK_BYTES, archive);
    let mut bytes = 0;
    while let count @ 1.. =
        tokio::io::copy_buf(&mut (&mut archive).take(UNCHECKED_BYTES), &mut file).await?
    {
        bytes += count;
        let dir = dir.to_owned();
        if bytes > UNCHECKED_BYTES
            && blocking(move || measure(&dir)).await??.after(bytes).is_below(Level::Logs)
        {
            let why = format!(
                "its disk has space for a copy of less than {}, and no file was changed; copy less at once, or free space",
                palisade_values::size::rounded(bytes)
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
    }
    file.flush().await?;
    file.rewind().await?;
    Ok(file)
}

async fn write(
    engine: Arc<Connection>,
    container: String,
    path: String,
    archive: access::Output,
) -> Result<i32, Problem> {
    let what = format!("cannot write to {path}");
    let no_overwrite_dir_non_dir = Some("true".to_owned());
    let options = UploadToContainerOptions { path, no_overwrite_dir_non_dir, copy_uidgid: None };
    let body = body_try_stream(archive.map_ok(|data| Bytes::copy_from_slice(data.payload())));
    let docker = engine.docker.clone().with_timeout(WRITE_LIMIT);
    let written = docker.upload_to_container(&container, Some(options), body).await;
    written.map(|()| 0).map_err(|error| api::problem(&what, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_archive_leaves_space_for_its_files_and_a_small_one_is_always_taken() {
        let dir = tempfile::tempdir().unwrap();
        let tight: fn(&Path) -> io::Result<Space> =
            |_| Ok(Space { size_bytes: 100 << 20, free_bytes: 8 << 20, ..Space::default() });
        let full: fn(&Path) -> io::Result<Space> =
            |_| Ok(Space { size_bytes: 100 << 20, ..Space::default() });
        for (disk, bytes, fits) in
            [(tight, 5 << 19, true), (full, 4096, true), (tight, 9 << 20, false)]
        {
            let mut archive = tokio::io::repeat(1).take(bytes);
            match spool(dir.path(), &mut archive, disk).await {
                Ok(file) => assert_eq!(file.metadata().await.unwrap().len(), bytes),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::StorageFull),
            }
            assert_eq!(archive.limit() == 0, fits, "{bytes}");
        }
    }
}
