//! `palisade agent manifests`: a Kubernetes DaemonSet that runs the agent on an existing cluster's nodes.

use std::collections::BTreeMap;

use palisade_cli::output::{self, Format, Outcome};
use palisade_contract::id::{NAME_RULE, is_name};
use palisade_provider::{Install, bootstrap::is_plain};
use serde_json::{Value, json};

const DATA_DIR: &str = "/var/lib/palisade-agent";
const TOKEN_FILE: &str = "/run/palisade-join-token";

#[derive(Debug, clap::Args)]
pub(crate) struct Manifests {
    /// Container image that has `palisade` in its PATH
    #[arg(long, value_name = "IMAGE")]
    image: String,
    /// Replica address, host:port; repeatable
    #[arg(long = "server", required = true, value_name = "HOST:PORT", value_parser = plain)]
    servers: Vec<String>,
    /// Pin of the cluster's CA key, sha256/…
    #[arg(long = "pin", required = true, value_name = "PIN", value_parser = plain)]
    pins: Vec<String>,
    /// Kubernetes namespace
    #[arg(long, value_name = "NAME", default_value = "palisade", value_parser = name)]
    namespace: String,
    /// Kubernetes Secret whose key `token` holds a join token with a use for each node
    #[arg(long, value_name = "NAME", default_value = "palisade-join", value_parser = name)]
    token_secret: String,
    /// Run only on Kubernetes nodes with this label; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = palisade_cli::args::key_value)]
    node_selector: Vec<(String, String)>,
    /// Palisade node label; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<String>,
}

/// Kubernetes would expand `$(NAME)` in an argument.
fn plain(text: &str) -> Result<String, String> {
    is_plain(text)
        .then(|| text.to_owned())
        .ok_or_else(|| "use only letters, digits and -_./:=+[]".to_owned())
}

fn label(text: &str) -> Result<String, String> {
    palisade_cli::args::key_value(text).and(plain(text))
}

fn name(text: &str) -> Result<String, String> {
    is_name(text).then(|| text.to_owned()).ok_or_else(|| format!("must have {NAME_RULE}"))
}

impl Manifests {
    pub(super) fn run(self, format: Format) -> Outcome {
        let format = if format == Format::Json { format } else { Format::Yaml };
        output::data(output::render_value(format, &self.render())?.as_bytes())
    }

    fn render(self) -> Value {
        let install = Install {
            servers: self.servers,
            pins: self.pins,
            labels: self.labels,
            ..Install::default()
        };
        let data = json!({"name": "data", "mountPath": DATA_DIR});
        // With `subPath` the token is a file, not the symbolic link that the agent refuses.
        let token =
            json!({"name": "token", "mountPath": TOKEN_FILE, "subPath": "token", "readOnly": true});
        let container = |name: &str, args: Value, mounts: Value| {
            json!({
                "name": name, "image": self.image, "command": ["palisade"], "args": args, "volumeMounts": mounts,
                "securityContext": {"privileged": true, "runAsUser": 0},
            })
        };
        let labels = json!({"app.kubernetes.io/name": "palisade-agent"});
        let pod = json!({
            "hostNetwork": true, "hostPID": true, "dnsPolicy": "ClusterFirstWithHostNet",
            "automountServiceAccountToken": false,
            "nodeSelector": BTreeMap::from_iter(self.node_selector),
            "initContainers": [container("join", install.join_args(TOKEN_FILE).into(), json!([data, token]))],
            "containers": [container("agent", json!(["agent", "run"]), json!([data]))],
            "volumes": [
                {"name": "data", "hostPath": {"path": DATA_DIR, "type": "DirectoryOrCreate"}},
                {"name": "token", "secret": {"secretName": self.token_secret, "defaultMode": 0o400}},
            ],
        });
        let namespace = json!({
            "apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": self.namespace, "labels": {"pod-security.kubernetes.io/enforce": "privileged"}},
        });
        let daemon_set = json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet",
            "metadata": {"name": "palisade-agent", "namespace": self.namespace, "labels": labels},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        });
        json!({"apiVersion": "v1", "kind": "List", "items": [namespace, daemon_set]})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_real_cli_parses_every_generated_install_command() {
        let (servers, pins) =
            (vec!["[::1]:7401".to_owned(), "a.test:1".to_owned()], vec!["sha256/+a/b=".to_owned()]);
        let install = Install {
            binary_url: "https://files.test/palisade".into(),
            sha256: "0".repeat(64),
            servers: servers.clone(),
            pins: pins.clone(),
            name: "web".into(),
            labels: vec!["a=b".into()],
            ..Install::default()
        };
        let script = install.script().unwrap();
        let units = script.lines().filter_map(|line| line.strip_prefix("ExecStart="));
        let mut commands: Vec<Vec<String>> =
            units.map(|line| shlex::split(line).unwrap()).collect();
        let (image, namespace, token_secret) = ("i".into(), "n".into(), "t".into());
        let manifests = Manifests {
            image,
            servers,
            pins,
            namespace,
            token_secret,
            node_selector: vec![],
            labels: install.labels,
        };
        let pod = manifests.render()["items"][1]["spec"]["template"]["spec"].clone();
        for container in [&pod["initContainers"][0], &pod["containers"][0]] {
            let words = |field: &str| {
                serde_json::from_value::<Vec<String>>(container[field].clone()).unwrap()
            };
            commands.push([words("command"), words("args")].concat());
        }
        assert_eq!(commands.len(), 4);
        for command in commands {
            let parsed = crate::Builder::new().command().try_get_matches_from(&command);
            assert!(parsed.is_ok(), "{command:?}: {parsed:?}");
        }
    }
}
