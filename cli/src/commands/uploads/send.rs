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
use palisade_client::{BASE, Call, Client, edge};
use palisade_plan::{builds::Built, uploads::hex_of};
use palisade_tunnel::{self as tunnel, PROTOCOL, Role, Tunnel, blobs};
use serde_json::{Value, json};

use super::{engine::Image, pack::Archive};
use crate::output::{self, Exit, Failure, Outcome, Progress, human, text};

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

    fn part(&mut self, hash: &str) -> Outcome<Box<dyn Read + '_>> {
        match self {
            Self::Image(image) => image.part(hash),
            Self::Files(Archive { digest, file }) if hex_of(digest) == Some(hash) => {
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

fn is_in(record: &Value, state: &str) -> bool {
    record["state"] == state
}

fn is_there(record: &Value) -> bool {
    is_in(record, "ready") || is_in(record, "copying")
}

/// Whether the upload is there, and will not be deleted before a deploy uses it.
pub(super) fn is_in_use(record: &Value) -> bool {
    is_there(record) && record["unused"] == false && record["spare"] != true
}

/// Returns once two nodes have the upload, if the cluster has two. It writes nothing if the upload is there and in use.
pub(super) async fn send(
    client: &Client,
    tenant: Option<&str>,
    name: &str,
    content: Content,
) -> Outcome {
    let path = format!("{BASE}/uploads/{}", content.digest());
    let show = Call::get(&path).query_some("tenant", tenant);
    if let Some(mut record) = get(client, show.clone()).await? {
        if record["nodes"] == json!([]) {
            record = copied(client, &show, name, record).await?;
        }
        if is_in_use(&record) {
            return Ok(());
        }
    }

    let architecture = match &content {
        Content::Image(image) => image.architecture.clone(),
        Content::Files(_) => String::new(),
    };
    let input = json!({ "tenant": tenant, "name": name, "architecture": architecture });
    let mut record = client.call(Call::put(&path).json(input)).await?.body;

    let mut sent = None;
    if !is_there(&record) {
        require_space(name, &content, &record)?;
        let data = Call::get(format!("{path}/data")).query_some("tenant", tenant);
        let complete = Call::post(format!("{path}/complete")).json(json!({ "tenant": tenant }));
        match transfer(client, data, name, content).await {
            Ok(counts) => {
                record = client.call(complete).await?.body;
                sent = Some(counts);
            }
            // Another client has completed the same upload in the meantime.
            Err(failure) if failure.exit == Exit::Conflict => {
                record = client.call(show.clone()).await?.body;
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
    let mut amount = human::bytes(sent.bytes.load(Relaxed));
    if !architecture.is_empty() {
        let layers = human::count(sent.layers.load(Relaxed), "new layer", "new layers");
        amount =
            format!("{layers}, {amount} of {}", human::bytes(output::number(&record, "/bytes")));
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
    let mut record = client.call(Call::put(&path).json(input)).await?.body;
    if !is_there(&record) {
        let complete = Call::post(format!("{path}/complete")).json(json!({ "tenant": tenant }));
        record = client.call(complete).await?.body;
    }

    let show = Call::get(&path).query_some("tenant", tenant);
    warn_of_one_copy(name, &stored(client, &show, name, record).await?);
    Ok(())
}

fn problem_of(record: &Value) -> Option<&str> {
    text(record, "/message").filter(|message| !message.is_empty())
}

fn warn_of_one_copy(name: &str, record: &Value) {
    if let Some(problem) = problem_of(record) {
        output::say(format!("warning: {name} has only one copy: {problem}"));
    }
}

/// Waits for the copies, and fails if there is none.
async fn stored(client: &Client, show: &Call, name: &str, record: Value) -> Outcome<Value> {
    let record = copied(client, show, name, record).await?;
    if is_in(&record, "ready") {
        return Ok(record);
    }
    let detail =
        format!("cannot store {name}: {}", problem_of(&record).unwrap_or("its node has left"));
    Err(Failure::new(Exit::Unavailable, detail).hint("run the command again"))
}

/// Refuses an upload that cannot fit, before anything is sent.
fn require_space(name: &str, content: &Content, record: &Value) -> Outcome {
    let bytes = match content {
        Content::Image(image) => image.bytes,
        Content::Files(archive) => archive.file.metadata().map_or(0, |found| found.len()),
    };
    if let Some(left) = record["quotaLeft"].as_u64().filter(|left| *left < bytes) {
        let (size, left) = (human::bytes(bytes), human::bytes(left));
        let tenant = text(record, "/tenant").unwrap_or_default();
        let detail = format!(
            "cannot send {name}: it has {size}, and tenant {tenant} has {left} left of its quota for uploads"
        );
        return Err(Failure::new(Exit::NoRoom, detail).hint(format!(
            "delete some (see `palisade upload ls --tenant {tenant}`), or ask an admin to run \
             `palisade tenant set-limits {tenant} --upload-quota SIZE`"
        )));
    }

    let Some(most) = record["bytesMax"].as_u64().filter(|most| *most < bytes) else {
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
async fn copied(client: &Client, show: &Call, name: &str, mut record: Value) -> Outcome<Value> {
    let (mut progress, mut pause) = (Progress::new(), POLL_FIRST);
    while is_in(&record, "copying") {
        if pause == POLL_MAX {
            progress.update(&format!("copying {name} between nodes"));
        }
        edge::sleep(pause).await;
        pause = POLL_MAX.min(pause * 3 / 2);
        record = client.call(show.clone()).await?.body;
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
            sent.map_err(|error| tunnel::Failure::new("INTERNAL", error.to_string()))?;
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
