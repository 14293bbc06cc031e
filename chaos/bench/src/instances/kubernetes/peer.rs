//! A Kubernetes control plane without kubelets. Each of its three members has an etcd, an API server, a controller
//! manager and a scheduler.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, future, stream};
use palisade_chaos_common::clock::{self, Clock};
use palisade_chaos_rig::{
    http::{Access, Http, Request, Tried},
    rig::{self, Binary, Member},
};
use serde_json::{Value, json};

use super::{CPU_REQUEST, ControlPlane, LIMIT, MEMORY_REQUEST_BYTES, Workload, workloads};
use crate::etcd::{
    cluster::{CA_FILE, CERT_FILE, Cluster, KEY_FILE, MEMBERS, Programs, Side},
    etcd_version,
    system::find_program,
};

/// The kubelet's default.
pub(super) const PODS_PER_NODE_MAX: u32 = 110;
/// Everything uses this token, which is valid only inside the benchmark's network namespace.
const TOKEN: &str = "bench";
const NODES: &str = "/api/v1/nodes";
const PODS: &str = "/api/v1/pods";
const NODES_AT_ONCE: usize = 16;
const PAUSE: Duration = Duration::from_millis(500);
const RESUME_PAUSE: Duration = Duration::from_millis(20);

/// The programs of a control plane.
pub(super) struct PeerPrograms {
    etcd: PathBuf,
    api_server: PathBuf,
    controller_manager: PathBuf,
    scheduler: PathBuf,
}

impl PeerPrograms {
    /// Finds them in `PATH`.
    pub(super) fn find() -> Result<Self> {
        Ok(Self {
            etcd: find_program("etcd", None)?,
            api_server: find_program("kube-apiserver", None)?,
            controller_manager: find_program("kube-controller-manager", None)?,
            scheduler: find_program("kube-scheduler", None)?,
        })
    }

    /// Such as `Kubernetes v1.34.3 with etcd 3.4.16`.
    pub(super) async fn versions(&self) -> Result<String> {
        let output = tokio::process::Command::new(&self.api_server).arg("--version").output().await;
        let output = output.context("cannot run kube-apiserver")?;
        ensure!(output.status.success(), "kube-apiserver --version failed with {}", output.status);
        let kubernetes = String::from_utf8_lossy(&output.stdout);
        Ok(format!("{} with {}", kubernetes.trim(), etcd_version(&self.etcd).await?))
    }
}

/// A running control plane. Its files are in etcd's directory, and the API servers use etcd's certificate too.
pub(super) struct Peer {
    etcd: Cluster,
    components: Vec<Member>,
    http: Http,
}

impl Peer {
    /// Starts it below `dir`, and waits until it can create and schedule pods.
    pub(super) async fn start(programs: &PeerPrograms, ours: &Binary, dir: &Path) -> Result<Self> {
        let stores = Programs { ours: ours.clone(), etcd: Some(programs.etcd.clone()) };
        let etcd = Cluster::start(Side::Etcd, &stores, &dir.canonicalize()?).await?;
        let ports = rig::free_ports(MEMBERS)?;
        let addresses: Vec<String> =
            ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        let ca_pem = std::fs::read_to_string(etcd.dir.join(CA_FILE)).context("there is no CA")?;
        let access = Access { addresses: addresses.clone(), ca_pem, token: TOKEN.to_owned() };
        let mut peer = Self { etcd, components: vec![], http: Http::new(Arc::new(access))? };

        // API Priority and Fairness never queues the requests of this group.
        let tokens = peer.write("tokens.csv", &format!("{TOKEN},bench,bench,system:masters\n"))?;
        for (index, (port, store)) in ports.iter().zip(peer.etcd.addresses()).enumerate() {
            let mut flags = api_server_flags(&peer.etcd.dir);
            flags.push(format!("--secure-port={port}"));
            flags.push(format!("--etcd-servers=https://{store}"));
            flags.push(format!("--token-auth-file={}", tokens.display()));
            peer.launch(&programs.api_server, index, flags)?;
        }
        for index in 0..MEMBERS {
            peer.until(index, "/readyz", |_| true).await?;
        }

        for (index, address) in addresses.iter().enumerate() {
            let config = kubeconfig(address, &peer.etcd.dir.join(CA_FILE));
            let config = peer.write(&format!("kubeconfig-{index}"), &config.to_string())?;
            let mut flags = client_flags(&config);
            peer.launch(&programs.scheduler, index, flags.clone())?;
            // No kubelet renews the nodes' leases, and the nodes must stay ready.
            flags.push("--node-monitor-grace-period=24h".to_owned());
            // The controller manager creates this directory, by default under /usr.
            let plugins = peer.etcd.dir.join("volume-plugins");
            flags.push(format!("--flex-volume-plugin-dir={}", plugins.display()));
            peer.launch(&programs.controller_manager, index, flags)?;
        }
        // Pods are refused until the controller manager has created this account.
        peer.until(0, "/api/v1/namespaces/default/serviceaccounts/default", |_| true).await?;
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler";
        peer.until(0, lease, |_| true).await?;
        Ok(peer)
    }

    fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.etcd.dir.join(name);
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    fn launch(&mut self, program: &Path, index: usize, flags: Vec<String>) -> Result<()> {
        let name = format!("{}-{}", program.file_name().unwrap_or_default().display(), index + 1);
        let log = self.etcd.dir.join(format!("{name}.log"));
        let args = flags.into_iter().map(OsString::from).collect();
        let component = Member::new(name, program, args, log);
        component.start()?;
        self.components.push(component);
        Ok(())
    }

    /// Fails with the log of a component that has exited.
    fn check_components(&self) -> Result<()> {
        match self.components.iter().find(|component| component.is_over()) {
            Some(component) => Err(component.complaint("exited")),
            None => Ok(()),
        }
    }

    /// Waits until one API server returns `path` with a body that is as wanted.
    async fn until(&self, server: usize, path: &str, is_wanted: fn(&Value) -> bool) -> Result<()> {
        let clock = Clock::start();
        loop {
            let last = match self.http.once(server, &Request::get(path), LIMIT).await {
                Tried::Done(response) if is_wanted(&response.body) => return Ok(()),
                Tried::Done(_) => "an unexpected body".to_owned(),
                failed => failed.describe(),
            };
            self.check_components()?;
            ensure!(clock.elapsed() < LIMIT, "after {LIMIT:?}, GET {path} still gives {last}");
            clock::sleep(PAUSE).await;
        }
    }

    /// Creates an object. Kubernetes has no idempotency keys, so only a request that was never sent is retried.
    async fn create(&self, path: &str, object: Value) -> Result<()> {
        let request = Request::post(path, "unused", object);
        let clock = Clock::start();
        loop {
            match self.http.once(0, &request, LIMIT).await {
                Tried::Done(_) => return Ok(()),
                // On a busy machine, a TLS handshake can outlast the client's connect timeout.
                Tried::Nothing { sent: false, .. } if clock.elapsed() < LIMIT => {}
                failed => bail!("POST {path}: {}", failed.describe()),
            }
            self.check_components()?;
            clock::sleep(PAUSE).await;
        }
    }

    /// Watches pods as a kubelet does, but for all nodes at once. A pod enters this watch when it is bound.
    async fn until_bound(&self, pods: usize, mut version: String) -> Result<()> {
        let mut bound = 0;
        let mut progress = Clock::start();
        // An API server ends a watch that falls behind, and expects its client to resume it.
        loop {
            let path = format!(
                "{PODS}?watch=true&resourceVersion={version}&fieldSelector=spec.nodeName!%3D"
            );
            let mut events = Events::default();
            let read =
                clock::within(LIMIT, self.read_watch(&path, &mut events, pods - bound)).await;
            self.check_components()?;
            bound += events.added;
            if bound >= pods {
                return Ok(());
            }
            if let Some(last) = events.last_version()? {
                version = last;
                progress = Clock::start();
            }
            ensure!(
                progress.elapsed() < LIMIT,
                "only {bound} of {pods} pods are bound; the last watch ended with {read:?}"
            );
            clock::sleep(RESUME_PAUSE).await;
        }
    }

    /// Reads a watch until it ends, or has added `wanted` objects.
    async fn read_watch(&self, path: &str, events: &mut Events, wanted: usize) -> Result<()> {
        let mut watch = self.http.watch(0, path).await?;
        while events.added < wanted
            && let Some(chunk) = watch.chunk().await?
        {
            events.push(&chunk);
        }
        Ok(())
    }
}

impl ControlPlane for Peer {
    async fn add_nodes(&mut self, count: usize) -> Result<()> {
        let creates = (0..count).map(|number| self.create(NODES, node(number)));
        stream::iter(creates).buffer_unordered(NODES_AT_ONCE).try_collect::<()>().await?;
        // Admission taints each new node as not ready, and the node lifecycle controller removes that taint.
        let are_untainted = |list: &Value| {
            let is_untainted = |node: &Value| node["spec"]["taints"].is_null();
            list["items"].as_array().is_some_and(|nodes| nodes.iter().all(is_untainted))
        };
        self.until(0, NODES, are_untainted).await
    }

    async fn place(&self, instances: usize) -> Result<()> {
        let pods = self.http.ask(&Request::get(PODS), LIMIT).await?.body;
        let version = resource_version(&pods).context("the list of pods has no version")?;
        let path = "/apis/apps/v1/namespaces/default/deployments";
        let creates = workloads(instances)
            .into_iter()
            .map(|workload| self.create(path, deployment(&workload)));
        future::try_join(self.until_bound(instances, version), future::try_join_all(creates))
            .await?;
        Ok(())
    }
}

/// What one watch has delivered. Its lines are not parsed, which would take CPU time from the control plane.
#[derive(Default)]
struct Events {
    added: usize,
    last_line: String,
    incomplete_line: String,
}

impl Events {
    fn push(&mut self, chunk: &[u8]) {
        self.incomplete_line.push_str(&String::from_utf8_lossy(chunk));
        while let Some(end) = self.incomplete_line.find('\n') {
            let rest = self.incomplete_line.split_off(end + 1);
            self.last_line = std::mem::replace(&mut self.incomplete_line, rest);
            if self.last_line.starts_with(r#"{"type":"ADDED""#) {
                self.added += 1;
            }
        }
    }

    /// The version from which to resume, if there was an event. Fails if that event is an error.
    fn last_version(&self) -> Result<Option<String>> {
        if self.last_line.is_empty() {
            return Ok(None);
        }
        let event: Value = serde_json::from_str(&self.last_line).context("invalid watch event")?;
        let version = resource_version(&event["object"]);
        version.map(Some).with_context(|| format!("the watch failed: {event}"))
    }
}

fn resource_version(object: &Value) -> Option<String> {
    object["metadata"]["resourceVersion"].as_str().map(str::to_owned)
}

/// The flags that all API servers have in common.
fn api_server_flags(dir: &Path) -> Vec<String> {
    let file = |flag: &str, name: &str| format!("--{flag}={}", dir.join(name).display());
    vec![
        "--bind-address=127.0.0.1".to_owned(),
        "--advertise-address=127.0.0.1".to_owned(),
        // The endpoints of the `kubernetes` service cannot be loopback addresses.
        "--endpoint-reconciler-type=none".to_owned(),
        "--authorization-mode=Node,RBAC".to_owned(),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
        "--service-account-issuer=https://127.0.0.1".to_owned(),
        file("service-account-key-file", CERT_FILE),
        file("service-account-signing-key-file", KEY_FILE),
        file("tls-cert-file", CERT_FILE),
        file("tls-private-key-file", KEY_FILE),
        file("etcd-cafile", CA_FILE),
        file("etcd-certfile", CERT_FILE),
        file("etcd-keyfile", KEY_FILE),
    ]
}

/// The flags of both the scheduler and the controller manager.
fn client_flags(kubeconfig: &Path) -> Vec<String> {
    vec![
        format!("--kubeconfig={}", kubeconfig.display()),
        "--secure-port=0".to_owned(),
        "--profiling=false".to_owned(),
        // The defaults, 50 and 20 requests a second, would decide the result.
        "--kube-api-qps=100000".to_owned(),
        "--kube-api-burst=100000".to_owned(),
        // A leader exits if it cannot renew its lease in time, which a saturated machine can cause.
        "--leader-elect-lease-duration=10m".to_owned(),
        "--leader-elect-renew-deadline=5m".to_owned(),
    ]
}

fn kubeconfig(server: &str, ca: &Path) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "bench", "cluster": {"server": server, "certificate-authority": ca}}],
        "users": [{"name": "bench", "user": {"token": TOKEN}}],
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
        "current-context": "bench",
    })
}

/// A ready node of the same size as a simulated agent's.
fn node(number: usize) -> Value {
    let name = format!("sim-{number}");
    json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {
            "capacity": {"cpu": "64", "memory": "256Gi", "pods": PODS_PER_NODE_MAX.to_string()},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

fn deployment(workload: &Workload) -> Value {
    let labels = json!({"app": workload.name});
    let requests = json!({"cpu": CPU_REQUEST, "memory": MEMORY_REQUEST_BYTES.to_string()});
    let pod = json!({
        "automountServiceAccountToken": false,
        "containers": [{"name": "server", "image": "server", "resources": {"requests": requests}}],
    });
    json!({
        "metadata": {"name": workload.name},
        "spec": {
            "replicas": workload.instances,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_counts_once_when_its_line_is_complete() {
        let mut events = Events::default();
        events.push(b"{\"type\":\"ADDED\"}\n{\"type\":\"MODIFIED\"}\n{\"type\":\"ADD");
        assert_eq!(events.added, 1);
        events.push(b"ED\"}\n");
        assert_eq!(events.added, 2);
    }

    #[test]
    fn a_watch_resumes_after_its_last_complete_event_unless_that_is_an_error() {
        let mut events = Events::default();
        assert_eq!(events.last_version().unwrap(), None);
        events.push(br#"{"type":"ADDED","object":{"metadata":{"resourceVersion":"7"}}}"#);
        events.push(b"\n{\"type\":\"ERROR\",");
        assert_eq!(events.last_version().unwrap().as_deref(), Some("7"));
        events.push(b"\"object\":{\"code\":410}}\n");
        assert!(events.last_version().unwrap_err().to_string().contains("410"));
    }
}
