//! The tunnel's main loop. It has threads of its own, so a busy ingress does not delay packets.

use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::Arc,
    thread,
    time::Duration,
};

use tokio::{
    runtime::Builder,
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use crate::{
    Config, DEVICE, Status, context, device::Device, key, link, peers::Peers, probe::Pinger,
};

const TICK: Duration = Duration::from_millis(250);
const REPAIR_EVERY: Duration = Duration::from_secs(2);
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// A previous process needs a moment to free the device. That is not a problem yet.
const PATIENCE: Duration = Duration::from_secs(2);
/// The data path has five tasks.
const THREADS_MAX: usize = 4;

type Wanted = watch::Receiver<Option<Arc<Config>>>;

/// A running tunnel. Dropping it leaves the device and its routes for the next process.
pub struct Tunnel {
    config: watch::Sender<Option<Arc<Config>>>,
}

impl Tunnel {
    /// Starts a tunnel in the calling thread's network namespace. It drops `status` when it has ended.
    ///
    /// # Errors
    /// If its threads cannot be started. All other errors are retried, and are in the status.
    pub fn start(config: Config, status: watch::Sender<Status>) -> io::Result<Self> {
        let (config, wanted) = watch::channel(Some(Arc::new(config)));
        // The other half of the processors runs the programs that send the packets.
        let threads = thread::available_parallelism().map_or(1, |count| count.get() / 2);
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(threads.clamp(1, THREADS_MAX)).thread_name("wireguard").enable_all();
        let (started, outcome) = std::sync::mpsc::channel();
        thread::Builder::new().name("wireguard".into()).spawn(move || match builder.build() {
            Ok(runtime) => {
                drop(started);
                runtime.block_on(supervise(wanted, &status));
            }
            // The receiver waits below.
            Err(error) => drop(started.send(error)),
        })?;
        outcome.recv().ok().map_or(Ok(Self { config }), Err)
    }

    /// Changes the configuration. Peers that stay keep their sessions.
    pub fn follow(&self, config: Config) {
        self.config.send_if_modified(|current| {
            let differs = current.as_deref() != Some(&config);
            *current = Some(Arc::new(config));
            differs
        });
    }

    /// Ends the tunnel, and deletes the device.
    pub fn remove(self) {
        self.config.send_replace(None);
    }
}

/// Only one tunnel in a network namespace can have this abstract address.
fn claim() -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(DEVICE)?).map_err(|error| {
        io::Error::other(format!("another agent on this machine uses it ({error}); run only one"))
    })
}

async fn supervise(mut wanted: Wanted, status: &watch::Sender<Status>) {
    let (mut claimed, mut failing_since) = (None, None);
    loop {
        let Some(config) = wanted.borrow_and_update().clone() else { break };
        if wanted.has_changed().is_err() {
            return;
        }
        let began = Instant::now();
        let outcome = match claimed.take().map_or_else(claim, Ok) {
            Ok(claim) => {
                claimed = Some(claim);
                serve(config.clone(), &mut wanted, status).await
            }
            Err(error) => Err(error),
        };
        let Err(error) = outcome else { continue };
        if began.elapsed() > RETRY_MAX {
            tracing::warn!(%error, "opening the WireGuard device again");
            failing_since = None;
        }
        let failing = failing_since.get_or_insert_with(Instant::now).elapsed();
        if failing > PATIENCE {
            report_failure(&error, &config, status);
        }
        // A change or the end of the tunnel cuts the pause short.
        drop(timeout((failing / 8).clamp(RETRY_MIN, RETRY_MAX), wanted.changed()).await);
    }
    if claimed.is_some()
        && let Err(error) = link::delete()
    {
        tracing::warn!(%error, device = DEVICE, "leaving the WireGuard device behind");
    }
    status.send_replace(Status::default());
}

fn report_failure(error: &io::Error, config: &Config, status: &watch::Sender<Status>) {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => "; run the agent as root".to_owned(),
        io::ErrorKind::AddrInUse => {
            format!("; stop the program that has UDP port {}, or use another port", config.port)
        }
        _ => String::new(),
    };
    let problem = format!("the WireGuard device {DEVICE} does not work: {error}{advice}");
    let failed = Status { problems: vec![problem], checked: config.check, ..Status::default() };
    publish(status, failed);
}

fn publish(status: &watch::Sender<Status>, new: Status) {
    status.send_if_modified(|old| {
        let added = new.problems.iter().filter(|problem| !old.problems.contains(problem));
        added.for_each(|problem| tracing::error!("{problem}"));
        let differs = *old != new;
        *old = new;
        differs
    });
}

/// Returns when the device is no longer wanted with these settings, or has failed.
async fn serve(
    config: Arc<Config>,
    wanted: &mut Wanted,
    status: &watch::Sender<Status>,
) -> io::Result<()> {
    let private = key::read(&config.dir)?;
    let mut device = Device::open(private, &config).await?;
    tracing::info!(implementation = ?device.implementation(), "the WireGuard device is up");
    let outcome = maintain(&mut device, private, config, wanted, status).await;
    device.close().await;
    outcome
}

async fn maintain(
    device: &mut Device,
    private: key::Key,
    mut config: Arc<Config>,
    wanted: &mut Wanted,
    status: &watch::Sender<Status>,
) -> io::Result<()> {
    let pinger = Pinger::open(device.routes.source).map_err(context("cannot probe its peers"))?;
    let mut peers = Peers::new(key::public_of(private), &config.dir, config.port);
    let (mut ticks, mut repairs) = (interval(TICK), interval(REPAIR_EVERY));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    repairs.set_missed_tick_behavior(MissedTickBehavior::Delay);
    peers.follow(&config, device).await?;
    let mut has_news = true;
    loop {
        if std::mem::take(&mut has_news) {
            let is_checked = peers.have_checked(config.check);
            let new = Status {
                implementation: Some(device.implementation()),
                mtu: config.mtu,
                checked: if is_checked { config.check } else { status.borrow().checked },
                problems: peers.ignored.clone(),
                peers: peers.statuses(),
            };
            publish(status, new);
        }
        tokio::select! {
            biased;
            changed = wanted.changed() => {
                let new = wanted.borrow_and_update().clone().filter(|_| changed.is_ok());
                let Some(new) = new.filter(|new| new.label() == config.label()) else { return Ok(()) };
                config = new;
                peers.follow(&config, device).await?;
                ticks.reset_immediately();
                has_news = true;
            }
            _ = repairs.tick() => {
                device.repair(&config)?;
                if key::read(&config.dir).is_ok_and(|stored| stored != private) {
                    return Ok(());
                }
            }
            _ = ticks.tick() => has_news = peers.probe(&config, device, &pinger).await?,
            replies = pinger.replies() => {
                replies?.into_iter().for_each(|(from, size)| peers.record(from, size));
            }
        }
    }
}
