//! The two ends of a transfer. A user's client and another agent send in the same way.

use std::{io, sync::Arc};

use palisade_node_config::uploads::{Transfer, UploadId};
use palisade_tunnel::{Control, Failure, Receiver, Tunnel, blobs};

use super::{
    Uploads,
    bases::Earlier,
    store::{Partial, Store},
};
use crate::system::{Problem, blocking};

/// Runs blocking work on an upload's files.
pub(super) async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    blocking(work).await.flatten().map_err(failure)
}

fn failure(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Failure {
            hint: Some("free disk space on the node, or run `palisade upload rm`".to_owned()),
            ..Failure::new("NO_SPACE", format!("the node has no space for the upload: {error}"))
        },
        io::ErrorKind::InvalidData => Failure::new("INVALID_INPUT", error.to_string()),
        _ => Failure::new("UNAVAILABLE", format!("the node cannot access the upload: {error}")),
    }
}

impl From<Failure> for Problem {
    fn from(Failure { code, detail, hint }: Failure) -> Self {
        let code = match code.as_str() {
            "NOT_FOUND" => "UPLOAD_NOT_FOUND",
            "NO_SPACE" => "DISK_FULL",
            _ => "UPLOAD_UNAVAILABLE",
        };
        Self::new(code, hint.iter().fold(detail, |text, hint| format!("{text}; {hint}")))
    }
}

impl Uploads {
    /// Serves a tunnel that a replica has asked for. Returns its last message.
    pub(crate) async fn serve(
        &self,
        transfer: Transfer,
        tunnel: &mut Tunnel,
    ) -> Result<Option<Control>, Failure> {
        match transfer {
            Transfer::Receive(upload) => self.receive(&upload, None, None, tunnel).await?,
            Transfer::ReceiveWithin(upload, limit) => {
                self.receive(&upload, Some(limit), None, tunnel).await?
            }
            Transfer::ReceiveChanges { upload, base, bytes_max } => {
                self.receive(&upload, Some(bytes_max), Some(base), tunnel).await?
            }
            Transfer::Send(upload) => {
                return send(self.store().clone(), upload, tunnel).await.map(|()| None);
            }
        };
        Ok(Some(Control::Exit { code: 0 }))
    }

    /// The parts of an upload that this node lacks, and the size of the others.
    pub(crate) async fn missing(&self, upload: &UploadId) -> Result<(Vec<String>, u64), Failure> {
        let (uploads, upload) = (self.clone(), upload.clone());
        on_disk(move || uploads.find_missing(&upload)).await
    }

    /// As [`Uploads::missing`]. This blocks.
    pub(super) fn find_missing(&self, upload: &UploadId) -> io::Result<(Vec<String>, u64)> {
        let _not_collecting = super::lock(&self.0.collecting);
        self.touch(upload, 0);
        self.store().missing(upload)
    }

    /// Asks for the parts that are missing until there are none. If the node has `base`, it asks only for the
    /// differences. Returns the upload's size.
    pub(crate) async fn receive(
        &self,
        upload: &UploadId,
        limit: Option<u64>,
        mut base: Option<UploadId>,
        Tunnel { sender, receiver }: &mut Tunnel,
    ) -> Result<u64, Failure> {
        loop {
            let (missing, bytes) = sender.wait(self.missing(upload)).await??;
            if missing.is_empty() {
                return Ok(bytes);
            }

            let mut earlier = None;
            // `UPL-4`
            if let Some(base) = base.take().filter(|base| base.tenant() == upload.tenant()) {
                let store = self.store().clone();
                let opening = on_disk(move || Ok(Earlier::open(&store, &base)));
                if let Some((opened, signature)) = sender.wait(opening).await?? {
                    for part in blobs::offer(&signature) {
                        sender.send(part).await?;
                    }
                    earlier = Some(Arc::new(opened));
                }
            }
            sender.send(blobs::want(&missing)).await?;
            let all = async {
                for hash in missing {
                    self.receive_blob(upload, hash, limit, earlier.clone(), receiver).await?;
                }
                Ok::<(), Failure>(())
            };
            sender.wait(all).await??;
        }
    }

    async fn receive_blob(
        &self,
        upload: &UploadId,
        hash: String,
        limit: Option<u64>,
        earlier: Option<Arc<Earlier>>,
        receiver: &mut Receiver,
    ) -> Result<(), Failure> {
        let (store, id) = (self.store().clone(), upload.clone());
        let mut partial = on_disk(move || store.begin(&id, &hash, limit)).await?;
        while let Some(chunk) = blobs::next_chunk(receiver).await? {
            let (uploads, id) = (self.clone(), upload.clone());
            let earlier = earlier.clone();
            let write = move || {
                let mut append = |bytes: &[u8]| uploads.append(&id, &mut partial, bytes);
                match earlier {
                    Some(earlier) => earlier.expand(&chunk, append)?,
                    None => append(&chunk)?,
                }
                Ok(partial)
            };
            partial = on_disk(write).await?;
        }
        on_disk(move || partial.finish()).await
    }

    /// Adds bytes to a blob, and frees space for them if it must. This blocks.
    pub(super) fn append(
        &self,
        upload: &UploadId,
        partial: &mut Partial,
        chunk: &[u8],
    ) -> io::Result<()> {
        let bytes = chunk.len() as u64;
        self.touch(upload, bytes);
        self.evict(Some(upload.tenant()), || partial.exceeds_share(bytes))?;
        self.evict(None, || Ok(super::store::require_space(&self.store().root, bytes).is_err()))?;
        partial.write(chunk)
    }
}

/// Sends the parts of one upload that another agent asks for, and no other blob.
async fn send(store: Store, upload: UploadId, tunnel: &mut Tunnel) -> Result<(), Failure> {
    let send_all = move |wanted: &[String], sink: &blobs::Sink| {
        let parts = store.parts(&upload).map_err(failure)?;
        for hash in wanted {
            if !parts.contains(hash) {
                let why = "the node that was asked does not have all of it";
                return Err(Failure::new("UNAVAILABLE", why));
            }
            store.open(&upload, hash).and_then(|blob| sink.send(blob, false)).map_err(failure)?;
        }
        Ok(())
    };
    Ok(blobs::serve(tunnel, send_all).await?)
}
