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
const NODES_AT_ONCE: usize = 16;
const PAUSE: Duration = Duration::from_millis(500);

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
    async fn until_bound(&self, pods: usize) -> Result<()> {
        let path = "/api/v1/pods?watch=true&resourceVersion=0&timeoutSeconds=86400&fieldSelector=spec.nodeName!%3D";
        let mut watch = self.http.watch(0, path).await.context("cannot watch pods")?;
        let mut unread = String::new();
        let mut bound = 0;
        while bound < pods {
            let Some(Ok(Some(chunk))) = clock::within(LIMIT, watch.chunk()).await else {
                self.check_components()?;
                bail!("the watch stalled or ended when {bound} of {pods} pods were bound");
            };
            unread.push_str(&String::from_utf8_lossy(&chunk));
            bound += take_added(&mut unread);
        }
        self.check_components()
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
        let path = "/apis/apps/v1/namespaces/default/deployments";
        let creates = workloads(instances)
            .into_iter()
            .map(|workload| self.create(path, deployment(&workload)));
        future::try_join(self.until_bound(instances), future::try_join_all(creates)).await?;
        Ok(())
    }
}

/// Removes the complete lines of a watch from `unread`, and counts those that add an object. It does not parse them,
/// which would take CPU time from the control plane.
fn take_added(unread: &mut String) -> usize {
    let complete = unread.rfind('\n').map_or(0, |last| last + 1);
    let lines = unread.drain(..complete);
    lines.as_str().lines().filter(|line| line.starts_with(r#"{"type":"ADDED""#)).count()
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
        let mut unread =
            "{\"type\":\"ADDED\"}\n{\"type\":\"MODIFIED\"}\n{\"type\":\"ADD".to_owned();
        assert_eq!(take_added(&mut unread), 1);
        assert_eq!(take_added(&mut unread), 0);
        unread.push_str("ED\"}\n");
        assert_eq!(take_added(&mut unread), 1);
        assert_eq!(unread, "");
    }
}
