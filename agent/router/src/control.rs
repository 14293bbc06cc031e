//! What the agent and a router say to each other: one JSON value on each line, over a Unix socket.
//!
//! The two can be of different releases. So fields and messages are only ever added, and a reader skips what it does
//! not know.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::IpAddr,
    os::{fd::AsRawFd, unix::fs::DirBuilderExt},
    path::{Path, PathBuf},
};

use palisade_node_config::ingress::{Report, RouteSample, Settings, TrafficQuery, Update};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use crate::{
    discovery::{self, Holder},
    ingress::Place,
    tunnel,
};

/// The environment variable that gives a new router its [`Status::binary`].
pub const BINARY_VARIABLE: &str = "PALISADE_ROUTER_BINARY";

/// The symbolic link to the socket of the router that has the listeners.
pub(crate) const CURRENT: &str = "current";
pub(crate) const SOCKET_SUFFIX: &str = ".sock";

/// What a router is to serve, apart from the ingress's table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Plan {
    /// DNS and local addresses.
    pub discovery: discovery::Plan,
    /// `None`: this is not an ingress node.
    pub ingress: Option<Settings>,
    /// `None`: the node is not on a cluster network.
    pub tunnel: Option<tunnel::Config>,
    /// Where the ingress last listened. The router adds it to the plan that it stores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) listened: Option<Place>,
}

impl Plan {
    /// Whether the node needs a router.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.ingress.is_some() || self.tunnel.is_some() || self.discovery.is_needed()
    }
}

/// A message to a router.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// The first message of a client that wants [`Event`]s.
    Hello,
    /// The first message of a new router, which wants the sockets.
    Handover,
    /// Serve this plan. Its sender is the agent, and gets [`Event::Identify`].
    Plan(Box<Plan>),
    /// Apply these changes of the ingress's table together.
    Table(Vec<Update>),
    /// The response to the [`Event::Identify`] with this number.
    Identified(u64, Holder),
    /// Send [`Event::Metrics`] with this number.
    Metrics(u64),
    /// Send [`Event::Served`], and count from zero again.
    TakeServed,
    /// Send [`Event::Traffic`] with this number.
    Traffic(u64, TrafficQuery),
    /// Close the listeners, delete the stored plan, and exit when the last connection has ended.
    Retire,
}

/// A message from a router.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Event {
    /// The first message, and one after each change.
    Status(Box<Status>),
    /// Which container has this address?
    Identify(u64, IpAddr),
    /// The ingress's metrics, as OpenMetrics text without the last line.
    Metrics(u64, String),
    /// The response to [`Request::TakeServed`].
    Served(Served),
    /// The response to the [`Request::Traffic`] with this number.
    Traffic(u64, Vec<RouteSample>),
}

/// The requests that an ingress has sent in a period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Served {
    /// The length of the period.
    pub ms: u64,
    /// For each instance that is a target, its requests and TCP connections. A retry counts again.
    pub requests: BTreeMap<String, u64>,
}

/// The state of a router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// Identifies the file that it was started from.
    pub binary: String,
    /// It has no listeners any more.
    pub is_finishing: bool,
    /// DNS and local addresses.
    pub discovery: discovery::Status,
    /// The ingress. An instance is drained only if the routers that are still finishing have drained it too.
    pub ingress: Report,
    /// The WireGuard tunnel.
    pub tunnel: tunnel::Status,
}

/// The directory of a node's routers.
pub struct Dir {
    path: PathBuf,
    open: File,
}

impl Dir {
    /// Where it is in an agent's data directory.
    #[must_use]
    pub fn path_in(data_dir: &Path) -> PathBuf {
        data_dir.join("router")
    }

    /// Opens it. `None`: it does not exist, so no router runs.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        match File::open(path) {
            Ok(open) => Ok(Some(Self { path: std::path::absolute(path)?, open })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        match fs::DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Self::open(path)?.ok_or_else(|| io::ErrorKind::NotFound.into()),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// A path that fits in a socket address, however long the directory's is.
    pub(crate) fn short(&self, name: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{name}", self.open.as_raw_fd()).into()
    }

    /// The names of all routers' sockets, including those of routers that were killed.
    pub(crate) fn sockets(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            names.extend(name.ends_with(SOCKET_SUFFIX).then_some(name));
        }
        Ok(names)
    }

    /// `None`: no router listens there.
    pub(crate) async fn connect(&self, name: &str) -> io::Result<Option<UnixStream>> {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        match UnixStream::connect(self.short(name)).await {
            Ok(stream) => Ok(Some(stream)),
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Connects to the router that has the listeners, if there is one.
    ///
    /// # Errors
    /// If its socket cannot be used.
    pub async fn greet(&self) -> io::Result<Option<(Reader, Writer)>> {
        let Some(stream) = self.connect(CURRENT).await? else { return Ok(None) };
        let (reader, mut writer) = split(stream);
        writer.send(&Request::Hello).await?;
        Ok(Some((reader, writer)))
    }
}

pub(crate) fn split(stream: UnixStream) -> (Reader, Writer) {
    let (reader, writer) = stream.into_split();
    (Reader { stream: BufReader::new(reader), line: Vec::new() }, Writer(writer))
}

/// Receives messages.
pub struct Reader {
    stream: BufReader<OwnedReadHalf>,
    line: Vec<u8>,
}

impl Reader {
    /// The next message. Dropping the future loses nothing.
    ///
    /// # Errors
    /// If the connection has ended.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            self.stream.read_until(b'\n', &mut self.line).await?;
            let line = std::mem::take(&mut self.line);
            if line.last() != Some(&b'\n') {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection closed"));
            }
            match serde_json::from_slice(&line) {
                Ok(message) => return Ok(message),
                // The error's text could quote a private key.
                Err(error) => {
                    tracing::warn!(column = error.column(), "skipping an unknown message")
                }
            }
        }
    }

    pub(crate) fn reunite(self, writer: Writer) -> io::Result<UnixStream> {
        self.stream.into_inner().reunite(writer.0).map_err(io::Error::other)
    }
}

/// Sends messages.
pub struct Writer(OwnedWriteHalf);

impl Writer {
    /// Sends one message.
    ///
    /// # Errors
    /// If the connection has ended.
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.0.write_all(&line(message)?).await
    }

    pub(crate) async fn send_line(&mut self, line: &[u8]) -> io::Result<()> {
        self.0.write_all(line).await
    }
}

pub(crate) fn line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(message)?;
    bytes.push(b'\n');
    Ok(bytes)
}
