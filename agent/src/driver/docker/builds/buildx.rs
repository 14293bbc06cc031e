//! Runs Docker's buildx plugin, with nothing of the node's own configuration.

use std::{
    env, io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Mutex,
};

use palisade_node_config::builds::{Grant, Request};
use palisade_tunnel::{Channel, Chunks, Failure, Sender};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::process::Command;

use super::workspace::Workspace;
use crate::{
    driver::{
        docker::{api, connection::Connection},
        prepare::io_problem,
    },
    system::{durable, if_found, lock},
};

/// Docker 23 has version 1.42 of the Engine API.
const API_MINOR_MIN: u32 = 42;
const PLUGIN_PATH: &str =
    r#"{{range .ClientInfo.Plugins}}{{if eq .Name "buildx"}}{{.Path}}{{end}}{{end}}"#;
/// Buildx itself asks registries for tokens. The steps of a build do not get its variables.
const INHERITED: [&str; 6] =
    ["HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// The plugin, and the engine that it builds in.
#[derive(Clone)]
pub(super) struct Buildx {
    program: PathBuf,
    host: String,
}

fn unsupported(detail: &str, hint: &str) -> Failure {
    Failure { hint: Some(hint.to_owned()), ..Failure::new("UNSUPPORTED", detail) }
}

impl Buildx {
    pub async fn find(engine: &Connection) -> Result<Self, Failure> {
        if engine.is_podman {
            let hint = "allow builds on a node with Docker, or leave out --build-on";
            return Err(unsupported("the node has Podman, and builds need Docker", hint));
        }
        if !has_current_buildkit(engine).await? {
            let hint = "upgrade Docker there, or leave out --build-on";
            return Err(unsupported("builds need Docker 23 or later on the node", hint));
        }

        let host = format!("unix://{}", engine.socket);
        let mut docker = Command::new("docker");
        docker.args(["--host", &host, "info", "--format", PLUGIN_PATH]);
        let output = docker.stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = if_found(output).map_err(|error| io_problem("cannot run docker", &error))?;
        let printed = output.map(|output| output.stdout).unwrap_or_default();
        let program = PathBuf::from(String::from_utf8_lossy(&printed).trim());
        if !program.is_absolute() {
            let hint = "install Docker's client there, and the package docker-buildx or docker-buildx-plugin";
            return Err(unsupported("`docker info` on the node lists no buildx", hint));
        }
        Ok(Self { program, host })
    }

    /// `BUILD-1` The command for a request that has been checked. This blocks.
    pub fn command(
        &self,
        grant: &Grant,
        request: &Request,
        workspace: &Workspace,
    ) -> io::Result<Command> {
        let mut command = Command::new(&self.program);
        command.current_dir(&workspace.dir).env_clear();
        command.envs(INHERITED.iter().filter_map(|name| Some((name, env::var_os(name)?))));
        command.env("DOCKER_HOST", &self.host).env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
        // So it finds none of the node's logins.
        command.env("HOME", &workspace.dir).env("DOCKER_CONFIG", workspace.dir.join("client"));
        // Git would run the programs that a `.git/config` in the context names. There is no PATH either.
        command.env("BUILDX_GIT_INFO", "0");

        command.args(["build", "--progress=plain", "--load", "--tag", &workspace.tag]);
        command.args(&request.flags);
        for (number, (id, value)) in request.secrets.iter().enumerate() {
            let variable = format!("PALISADE_SECRET_{number}");
            command.arg(format!("--secret=id={id},env={variable}")).env(variable, value);
        }

        // These come last, and so win. The host name is part of the cache key of each `RUN`. A Dockerfile's own frontend
        // could ignore both, so the values of another app must be impossible to guess.
        let key = hex::encode(cache_key(&workspace.driver_dir)?);
        for name in ["BUILDKIT_CACHE_MOUNT_NS", "BUILDKIT_SANDBOX_HOSTNAME"] {
            let hash = Sha256::digest(format!("{key}/{name}/{}/{}", grant.tenant, grant.app));
            command.arg(format!("--build-arg={name}=build-{:.32}", hex::encode(hash)));
        }

        command.arg("--file").arg(&workspace.dockerfile).arg(&workspace.context);
        Ok(command)
    }
}

/// An older one knows neither the arguments that keep caches apart, nor heredocs.
async fn has_current_buildkit(engine: &Connection) -> Result<bool, Failure> {
    let version = api::get::<Value>(&engine.socket, "/version").await?.unwrap_or_default();
    let minor = version["ApiVersion"]
        .as_str()
        .and_then(|text| text.strip_prefix("1.")?.parse::<u32>().ok());
    Ok(minor.is_some_and(|minor| minor >= API_MINOR_MIN))
}

/// The node's secret from which the names of caches are derived.
fn cache_key(driver_dir: &Path) -> io::Result<Vec<u8>> {
    static CREATING: Mutex<()> = Mutex::new(());
    let _creating = lock(&CREATING);

    let path = driver_dir.join("build-cache.key");
    if let Some(key) = durable::read(&path)? {
        return Ok(key);
    }
    let key = rand::random::<[u8; 32]>();
    durable::write(&path, &key, 0o600)?;
    Ok(key.to_vec())
}

/// Runs a build, and sends its output. Dropping the future kills buildx, and the engine then stops its steps.
pub(super) async fn run(mut command: Command, sender: &mut Sender) -> Result<(), Failure> {
    let failed = |error: io::Error| io_problem("cannot run buildx", &error);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(failed)?;

    if let Some(stderr) = child.stderr.take() {
        let mut output = Chunks::new(stderr, Channel::Error);
        while let Some(chunk) = sender.wait(output.next()).await?.map_err(failed)? {
            sender.send(chunk).await?;
        }
    }

    let status = sender.wait(child.wait()).await?.map_err(failed)?;
    if status.success() {
        return Ok(());
    }
    Err(Failure {
        hint: Some("see the output above; what runs has not changed".to_owned()),
        ..Failure::new("BUILD_FAILED", format!("the build failed ({status})"))
    })
}
