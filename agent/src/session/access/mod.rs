//! Exec, port forwarding and usage for one session. Each request is a task that ends with the session.

mod attach;
mod exec;
mod usage;

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, select},
};
use palisade_node_config::{access::Transfer, instance::Attach};
use palisade_proto::agent::{TunnelRequest, Up, tunnel_request::Purpose};
use palisade_tunnel::{Channel, Command, Control, Failure, Message, Tunnel, carry};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::{
    driver::{
        Drivers, Problem,
        access::{Execution, driver_of},
    },
    engine::{Feature, Handle},
    port::Rt,
};

/// Open tunnels into one instance.
const TUNNELS_MAX: usize = 256;

/// A connection to the replica that is being opened.
pub(crate) type Opening = BoxFuture<'static, Result<Tunnel, String>>;

/// See the module documentation.
pub(crate) struct Access {
    rt: Rt,
    engine: Handle,
    drivers: Drivers,
    bulk: mpsc::Sender<Up>,
    /// The free places for tunnels, by instance.
    places: BTreeMap<String, Arc<Semaphore>>,
    /// To the task that measures, once there is one.
    usage: Option<mpsc::UnboundedSender<u64>>,
    /// Completes when `_alive` is dropped.
    over: Shared<oneshot::Receiver<()>>,
    _alive: oneshot::Sender<()>,
}

impl Access {
    pub(crate) fn new(rt: Rt, engine: Handle, drivers: Drivers, bulk: mpsc::Sender<Up>) -> Self {
        let (_alive, over) = oneshot::channel();
        let over = over.shared();
        Self { rt, engine, drivers, bulk, places: BTreeMap::new(), usage: None, over, _alive }
    }

    /// Serves a tunnel once `opening` has connected to the replica.
    pub(crate) fn tunnel(
        &mut self,
        opening: Opening,
        request: TunnelRequest,
        features: Vec<Arc<dyn Feature>>,
    ) {
        self.places.retain(|_, places| Arc::strong_count(places) > 1);
        let id = request.instance_id.as_str();
        let places =
            self.places.entry(Transfer::parse(id).map_or(id, Transfer::instance).to_owned());
        let places = places.or_insert_with(|| Arc::new(Semaphore::new(TUNNELS_MAX)));
        let (place, drivers) = (places.clone().try_acquire_owned(), self.drivers.clone());
        let rt = self.rt.clone();
        self.spawn("serve a tunnel", async move {
            let mut tunnel = match opening.await {
                Ok(tunnel) => tunnel,
                Err(reason) => return tracing::warn!(reason, "cannot open a tunnel"),
            };
            let mut detached = None;
            let served = match &place {
                Ok(_) => serve(&drivers, &features, &request, &mut tunnel, &mut detached).await,
                Err(_) => Err(Failure::new(
                    "RATE_LIMITED",
                    format!("the instance already has {TUNNELS_MAX} open tunnels; close one"),
                )),
            };
            if let Some(execution) = detached {
                // It ends with its instance and not with the session, and keeps its place until then.
                let work = async move {
                    exec::finish_alone(execution).await;
                    drop(place);
                };
                rt.spawn("run a detached command", Box::pin(work));
            }
            tunnel.close(served.unwrap_or_else(|failure| Some(Control::Error(failure)))).await;
        });
    }

    /// Measures and reports usage.
    pub(crate) fn usage(&mut self, id: u64) {
        let requests = self.usage.take().unwrap_or_else(|| {
            let (sender, requests) = mpsc::unbounded_channel();
            let (rt, drivers, bulk) = (self.rt.clone(), self.drivers.clone(), self.bulk.clone());
            self.spawn(
                "report usage",
                usage::serve(rt, self.engine.clone(), drivers, requests, bulk),
            );
            sender
        });
        // It fails only when the session is over.
        let _ = requests.send(id);
        self.usage = Some(requests);
    }

    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let over = self.over.clone();
        self.rt.spawn(name, Box::pin(async move { drop(select(pin!(work), over).await) }));
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self::new(&problem.code, problem.message)
    }
}

/// Returns the tunnel's last message, if it has one.
async fn serve(
    drivers: &Drivers,
    features: &[Arc<dyn Feature>],
    request: &TunnelRequest,
    tunnel: &mut Tunnel,
    detached: &mut Option<Execution>,
) -> Result<Option<Control>, Failure> {
    let id = &request.instance_id;
    for feature in features {
        if let Some(serving) = feature.tunnel(id, tunnel) {
            return serving.await;
        }
    }
    if let Some(task) = Attach::parse_transfer(id) {
        return attach::run(drivers, task, tunnel).await;
    }
    let granted = Transfer::parse(id);
    let id = granted.map_or(id.as_str(), Transfer::instance);
    let driver = tunnel.sender.wait(driver_of(drivers, id)).await??;
    match (request.purpose, granted) {
        (Some(Purpose::Exec(_)), _) | (None, Some(_)) => {
            let Some(command) = ready(tunnel).await? else { return Ok(None) };
            exec::run(&driver, (id, granted), command, tunnel, detached).await
        }
        (Some(Purpose::Port(wanted)), _) => {
            let port = u16::try_from(wanted.port)
                .map_err(|_| Failure::new("INVALID_INPUT", "the port is out of range"))?;
            let dial = tunnel.sender.wait(driver.forward(id, port)).await??;
            if ready(tunnel).await?.is_some() {
                let stream = tunnel.sender.wait(dial).await??;
                carry(stream, Channel::Output, tunnel).await?;
            }
            Ok(None)
        }
        (None, None) => {
            Err(Failure::new("UNSUPPORTED", "the agent is too old for this kind of tunnel"))
        }
    }
}

/// Says that the tunnel is ready, and waits for the client's start. `None`: the client has closed it instead.
async fn ready(tunnel: &mut Tunnel) -> Result<Option<Command>, Failure> {
    tunnel.sender.send(Control::Ready).await?;
    match tunnel.next().await? {
        Some(Message::Control(Control::Start(start))) => Ok(Some(start)),
        Some(_) => Err(Failure::new("INVALID_INPUT", "the first message must be `start`")),
        None => Ok(None),
    }
}
