//! Tests whether addresses accept connections, so that no request has to, and reports the results.
//!
//! A target that works is left alone, because some servers count a connection without a handshake as an error.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use palisade_plan::ingress::{Candidate, Unreachable};
use tokio::{
    net::TcpStream,
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};

use super::{balance::Workload, limits::Limits, pool::Endpoint};

/// How long a connection must stay open. An engine's proxy accepts one, and closes it if the container does not.
const STAYS_OPEN: Duration = Duration::from_millis(100);
const RETRY_MIN: Duration = Duration::from_millis(50);
/// The ages in seconds at which a failure is reported again. Each report is a write to the cluster's state.
const AGES: [u64; 11] = [5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600];

pub(super) async fn connect(address: &str, port: u16, limits: &Limits) -> io::Result<TcpStream> {
    timeout(limits.connect, TcpStream::connect((address, port))).await?
}

/// The error has the address, the cause and what to do.
async fn test(address: &str, port: u16, limits: &Limits) -> Result<(), String> {
    const LISTEN: &str = "make the program listen on that port of 0.0.0.0, not only of 127.0.0.1";
    const NETWORK: &str = "check the network and the firewalls between the nodes";
    if port == 0 {
        return Err(format!(
            "{address}: the route's port is not published there; remove the port's `address`"
        ));
    }
    let why = match connect(address, port, limits).await {
        Ok(socket) => match timeout(STAYS_OPEN, socket.peek(&mut [0])).await {
            Ok(Ok(0) | Err(_)) => format!("the connection was closed at once; {LISTEN}"),
            _ => return Ok(()),
        },
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            format!("connection refused; {LISTEN}")
        }
        Err(error) => format!("{error}; {NETWORK}"),
    };
    Err(format!("{address} port {port}: {why}"))
}

/// One entry of the report, which it leaves when this is dropped.
struct Finding {
    workload: Arc<Workload>,
    name: String,
    failing_since: Option<Instant>,
}

impl Finding {
    fn set(&self, result: Option<Result<(), Unreachable>>) {
        self.workload.status.set_reach(&self.workload.name, &self.name, result);
    }

    fn fail(&mut self, reason: String, limits: &Limits) {
        let age = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if age >= limits.report_failure {
            let mut failure = Unreachable::default();
            failure.reason = reason;
            failure.seconds = AGES.into_iter().rfind(|step| *step <= age.as_secs()).unwrap_or(0);
            self.set(Some(Err(failure)));
        }
    }
}

impl Drop for Finding {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// The test of a candidate. Dropping it ends the test.
pub(super) struct Probe(AbortHandle);

impl Probe {
    pub(super) fn start(
        workload: &Arc<Workload>,
        name: &str,
        candidate: &Candidate,
        limits: &Limits,
    ) -> Self {
        let mut finding =
            Finding { workload: workload.clone(), name: name.to_owned(), failing_since: None };
        let (candidate, limits, mut pause) = (candidate.clone(), limits.clone(), RETRY_MIN);
        let task = tokio::spawn(async move {
            let mut is_final = false;
            loop {
                // A final success is only stated again: the end of an earlier test of this name may have removed it.
                let ports = if is_final {
                    Vec::new()
                } else {
                    Vec::from_iter(candidate.ports.iter().copied())
                };
                let tests = ports.into_iter().map(|port| test(&candidate.address, port, &limits));
                match futures::future::try_join_all(tests).await {
                    Err(reason) => finding.fail(reason, &limits),
                    Ok(_) => {
                        (finding.failing_since, is_final) = (None, !candidate.repeat);
                        finding.set(Some(Ok(())));
                    }
                }
                sleep(pause).await;
                pause = limits.avoid.min(pause * 2);
            }
        });
        Self(task.abort_handle())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Tests an endpoint that is avoided, until it accepts connections again or leaves the table.
pub(super) fn recover(endpoint: &Arc<Endpoint>, limits: &Limits) -> Probe {
    let mut finding = Finding {
        workload: endpoint.instance.workload.clone(),
        name: format!("{}/{}", endpoint.instance.id, endpoint.port),
        failing_since: Some(Instant::now()),
    };
    let (address, port, limits) = (endpoint.address.clone(), endpoint.port, limits.clone());
    let endpoint: Weak<Endpoint> = Arc::downgrade(endpoint);
    let task = tokio::spawn(async move {
        loop {
            sleep(limits.avoid).await;
            match test(&address, port, &limits).await {
                Err(reason) => finding.fail(reason, &limits),
                Ok(()) => return endpoint.upgrade().iter().for_each(|it| it.recovered()),
            }
        }
    });
    Probe(task.abort_handle())
}
