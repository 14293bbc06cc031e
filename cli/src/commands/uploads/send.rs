//! Sends an image or an archive to the cluster, unless it is there.

use std::{
    io::{self, Read, Seek},
    pin::pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::{Either, select};
use palisade_client::{BASE, Call, Client, edge, typed};
use palisade_node_config::{builds::Built, uploads::hex_of};
use palisade_tunnel::{self as tunnel, PROTOCOL, Role, Tunnel, blobs};
use palisade_uploads::api::{GET_UPLOAD, UploadRecord, UploadState};
use serde_json::{Value, json};

use super::{engine::Image, pack::Archive};
use crate::output::{self, Exit, Failure, Outcome, Progress, human};

const POLL_FIRST: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(500);
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

/// What is sent.
pub(super) enum Content {
    Image(Image),
    Files(Archive),
}

impl Content {
    pub(super) fn digest(&self) -> &str {
        match self {
            Self::Image(image) => &image.digest,
            Self::Files(archive) => &archive.digest,
        }
    }

    fn base(&self) -> Option<&str> {
        match self {
            Self::Image(_) => None,
            Self::Files(archive) => archive.base.as_deref(),
        }
    }

    fn part(&mut self, hash: &str) -> Outcome<Box<dyn Read + '_>> {
        match self {
            Self::Image(image) => image.part(hash),
            Self::Files(Archive { digest, file, .. }) if hex_of(digest) == Some(hash) => {
                file.rewind()
                    .map_err(|error| Failure::caused("cannot read the archive", &error))?;
                Ok(Box::new(file))
            }
            Self::Files(_) => Err(Failure::new(Exit::Error, "the node asked for other data")),
        }
    }
}

/// What has been sent so far.
#[derive(Default)]
pub(super) struct Sent {
    layers: AtomicUsize,
    bytes: AtomicU64,
    /// How many of those bytes the node has taken from an earlier version.
    reused: AtomicU64,
}

struct Counted<'a, R> {
    reader: R,
    bytes: &'a AtomicU64,
}

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.reader.read(buffer)?;
        self.bytes.fetch_add(length as u64, Relaxed);
        Ok(length)
    }
}

/// A record, or `None` if there is none.
pub(super) async fn get(client: &Client, call: Call) -> Outcome<Option<Value>> {
    match client.call(call).await {
        Ok(answer) => Ok(Some(answer.body)),
        Err(error) if error.is("NOT_FOUND") => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Makes a call whose response is an upload.
async fn call_for_record(client: &Client, call: Call) -> Outcome<UploadRecord> {
    Ok(typed::read(GET_UPLOAD, client.call(call).await?.body)?.value)
}

/// Whether the cluster has an upload, and will keep it until a deploy uses it.
pub(super) async fn is_stored(
    client: &Client,
    tenant: Option<&str>,
    name: &str,
    digest: &str,
) -> Outcome<bool> {
    let show = Call::get(format!("{BASE}/uploads/{digest}")).query_some("tenant", tenant);
    let Some(found) = get(client, show.clone()).await? else { return Ok(false) };
    let mut record = typed::read(GET_UPLOAD, found)?.value;
    if record.nodes.is_empty() {
        record = copied(client, &show, name, record).await?;
    }
    Ok(record.is_in_use())
}

/// Returns once two nodes have the upload, if the cluster has two. It writes nothing if the upload is there and in use.
pub(super) async fn send(
    client: &Client,
    tenant: Option<&str>,
    name: &str,
    content: Content,
) -> Outcome {
    if is_stored(client, tenant, name, content.digest()).await? {
        return Ok(());
    }

    let path = format!("{BASE}/uploads/{}", content.digest());
    let show = Call::get(&path).query_some("tenant", tenant);
    let architecture = match &content {
        Content::Image(image) => image.architecture.clone(),
        Content::Files(_) => String::new(),
    };
    let input = json!({ "tenant": tenant, "name": name, "architecture": architecture });
    let mut record = call_for_record(client, Call::put(&path).json(input)).await?;

    let mut sent = None;
    if !record.is_on_a_node() {
        require_space(name, &content, &record)?;
        let data = Call::get(format!("{path}/data"))
            .query_some("tenant", tenant)
            .query_some("base", content.base().filter(|_| record.takes_base));
        let complete = Call::post(format!("{path}/complete")).json(json!({ "tenant": tenant }));
        match transfer(client, data, name, content).await {
            Ok(counts) => {
                record = call_for_record(client, complete).await?;
                sent = Some(counts);
            }
            // Another client has completed the same upload in the meantime.
            Err(failure) if failure.exit == Exit::Conflict => {
                record = call_for_record(client, show.clone()).await?;
            }
            Err(failure) => {
                let again = "run the command again; what runs has not changed";
                let detail = format!("cannot send {name}: {}", failure.detail);
                return Err(Failure {
                    detail,
                    hint: failure.hint.or(Some(again.into())),
                    ..failure
                });
            }
        }
    }

    let record = stored(client, &show, name, record).await?;
    let Some(sent) = sent else { return Ok(()) };
    let reused = sent.reused.load(Relaxed);
    let mut amount = human::bytes(sent.bytes.load(Relaxed) - reused);
    if !architecture.is_empty() {
        let layers = human::count(sent.layers.load(Relaxed), "new layer", "new layers");
        amount = format!("{layers}, {amount} of {}", human::bytes(record.bytes));
    } else if reused > 0 {
        amount = format!("{amount} of {}", human::bytes(record.bytes));
    }
    output::say(format!("sent {name}: {amount}"));
    warn_of_one_copy(name, &record);
    Ok(())
}

/// Records an image that a node has built, and waits as [`send`] does. `build` is that input of `uploads.begin`.
pub(super) async fn record_built(
    client: &Client,
    tenant: Option<&str>,
    name: &str,
    image: &Built,
    build: Value,
) -> Outcome {
    let path = format!("{BASE}/uploads/{}", image.digest);
    let input = json!({ "tenant": tenant, "name": name, "architecture": image.architecture, "build": build });
    let mut record = call_for_record(client, Call::put(&path).json(input)).await?;
    if !record.is_on_a_node() {
        let complete = Call::post(format!("{path}/complete")).json(json!({ "tenant": tenant }));
        record = call_for_record(client, complete).await?;
    }

    let show = Call::get(&path).query_some("tenant", tenant);
    warn_of_one_copy(name, &stored(client, &show, name, record).await?);
    Ok(())
}

fn warn_of_one_copy(name: &str, record: &UploadRecord) {
    if !record.message.is_empty() {
        output::warn(output::Harmless, format!("{name} has only one copy: {}", record.message));
    }
}

/// Waits for the copies, and fails if there is none.
async fn stored(
    client: &Client,
    show: &Call,
    name: &str,
    record: UploadRecord,
) -> Outcome<UploadRecord> {
    let record = copied(client, show, name, record).await?;
    if record.state == UploadState::Ready {
        return Ok(record);
    }
    let problem = if record.message.is_empty() { "its node has left" } else { &record.message };
    let detail = format!("cannot store {name}: {problem}");
    Err(Failure::new(Exit::Unavailable, detail).hint("run the command again"))
}

/// Refuses an upload that cannot fit, before anything is sent.
fn require_space(name: &str, content: &Content, record: &UploadRecord) -> Outcome {
    let bytes = match content {
        Content::Image(image) => image.bytes,
        Content::Files(archive) => archive.file.metadata().map_or(0, |found| found.len()),
    };
    if let Some(left) = record.quota_left.filter(|left| *left < bytes) {
        let (size, left) = (human::bytes(bytes), human::bytes(left));
        let tenant = &record.tenant;
        let detail = format!(
            "cannot send {name}: it has {size}, and tenant {tenant} has {left} left of its quota for uploads"
        );
        return Err(Failure::new(Exit::NoRoom, detail).hint(format!(
            "delete some (see `palisade upload ls --tenant {tenant}`), or ask an admin to run \
             `palisade tenant set-limits {tenant} --upload-quota SIZE`"
        )));
    }

    let Some(most) = record.bytes_max.filter(|most| *most < bytes) else {
        return Ok(());
    };
    let detail = format!(
        "cannot send {name}: it has {}, and the node has no space for more than {}",
        human::bytes(bytes),
        human::bytes(most)
    );
    Err(Failure::new(Exit::Error, detail).hint("free or add disk space; one tenant's uploads may fill half of a disk. What runs has not changed"))
}

/// Waits while nodes copy it. The cluster ends that state if a node fails or leaves.
async fn copied(
    client: &Client,
    show: &Call,
    name: &str,
    mut record: UploadRecord,
) -> Outcome<UploadRecord> {
    let (mut progress, mut pause) = (Progress::new(), POLL_FIRST);
    while record.state == UploadState::Copying {
        if pause == POLL_MAX {
            progress.update(&format!("copying {name} between nodes"));
        }
        edge::sleep(pause).await;
        pause = POLL_MAX.min(pause * 3 / 2);
        record = call_for_record(client, show.clone()).await?;
    }
    Ok(record)
}

async fn transfer(client: &Client, call: Call, name: &str, content: Content) -> Outcome<Arc<Sent>> {
    let mut tunnel = Tunnel::new(client.websocket(call, PROTOCOL).await?, Role::Client).await;
    let sent = serve(&mut tunnel, name, content).await?;
    tunnel.close(None).await;
    Ok(sent)
}

/// Sends the parts that the node asks for, and shows the progress.
pub(super) async fn serve(tunnel: &mut Tunnel, name: &str, content: Content) -> Outcome<Arc<Sent>> {
    let (sent, content) = (Arc::new(Sent::default()), Mutex::new(content));
    let counts = sent.clone();
    let send_all = move |wanted: &[String], sink: &blobs::Sink| {
        let mut content = content.lock().unwrap_or_else(PoisonError::into_inner);
        for hash in wanted {
            if hex_of(content.digest()) != Some(hash) {
                counts.layers.fetch_add(1, Relaxed);
            }
            let part = content
                .part(hash)
                .map_err(|failure| tunnel::Failure::new("INTERNAL", failure.detail))?;
            let sent = sink.send(Counted { reader: part, bytes: &counts.bytes }, true);
            let reused =
                sent.map_err(|error| tunnel::Failure::new("INTERNAL", error.to_string()))?;
            counts.reused.fetch_add(reused, Relaxed);
        }
        Ok(())
    };

    let show = async {
        let mut progress = Progress::new();
        // A log gets fewer lines than a terminal.
        let pause = if output::is_live() { PROGRESS_EVERY } else { PROGRESS_EVERY * 50 };
        loop {
            edge::sleep(pause).await;
            progress.update(&format!("sending {name}: {}", human::bytes(sent.bytes.load(Relaxed))));
        }
    };

    match select(pin!(blobs::serve(tunnel, send_all)), pin!(show)).await {
        Either::Left((ended, _)) => ended?,
        Either::Right((never, _)) => never,
    }
    Ok(sent)
}
