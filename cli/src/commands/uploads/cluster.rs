//! Builds an image on a node, for `--build-on cluster`.

use palisade_client::{BASE, Call, Client, typed};
use palisade_compose::Build;
use palisade_node_config::{
    builds::{Built, Request},
    uploads::image_architecture,
};
use palisade_tunnel::{Channel, Control, Data, Message, PROTOCOL, Receiver, Role, Tunnel};
use palisade_uploads::api::{BuilderNode, FIND_BUILDERS, GET_UPLOAD};
use serde_json::json;

use super::{
    builder::chosen_platform,
    images::{ImageChoices, Pull},
    inputs::Inputs,
    pack::Archive,
    prepare::Mode,
    send::{Content, get, record_built, serve},
};
use crate::output::{self, Exit, Failure, Outcome, say};

/// The builds of one deploy.
pub(super) struct Cluster<'a> {
    pub client: &'a Client,
    pub tenant: Option<&'a str>,
    pub app: String,
    pub choices: &'a ImageChoices,
    pub mode: Mode,
    /// That of most nodes.
    pub architecture: Option<String>,
}

impl Cluster<'_> {
    /// The digest of a build's image. `name` is that of its upload, and `deployed` is the image that its service runs now.
    pub async fn image(
        &self,
        build: &Build,
        name: &str,
        deployed: Option<&str>,
    ) -> Outcome<String> {
        let services = build.services.join(", ");
        let mut inputs = Inputs::of(build)?;
        if self.choices.pull == Some(Pull::Always) {
            inputs.request.flags.push("--pull".to_owned());
        }

        // Another node, or one that has lost its cache, would build another image from the same inputs.
        if let Some((_, digest)) = deployed.and_then(|image| image.split_once('@'))
            && (self.mode != Mode::Send || !inputs.is_forced())
            && self.is_built_from(digest, &inputs.digest).await?
        {
            return Ok(digest.to_owned());
        }
        if self.mode != Mode::Send {
            say(format!(
                "note: `up` would build {services}; the digest shown is that of its inputs"
            ));
            return Ok(inputs.digest);
        }

        let mut refusal: Option<Failure> = None;
        for node in self.builders(build, name).await? {
            if let Some(earlier) = &refusal {
                output::warn(output::Harmless, &earlier.detail);
            }
            let explain = |failure: Failure| {
                let detail =
                    format!("cannot build {services} on {}: {}", node.name, failure.detail);
                Failure { detail, ..failure }
            };
            let tunnel = match self.open(&node, &inputs.request).await {
                Ok(tunnel) => tunnel,
                Err(failure) => {
                    refusal = Some(explain(failure));
                    continue;
                }
            };

            if !self.choices.quiet_build {
                say(format!("building {services} on {}", node.name));
            }
            let built = Box::pin(self.run(tunnel, inputs.context)).await.map_err(explain)?;
            let origin = json!({ "node": node.id, "digest": inputs.digest });
            Box::pin(record_built(self.client, self.tenant, name, &built, origin)).await?;
            return Ok(built.digest);
        }
        Err(refusal.unwrap_or_else(|| Failure::new(Exit::Unavailable, "no node can build")))
    }

    fn call(&self, below: &str) -> Call {
        Call::get(format!("{BASE}/uploads/{below}")).query_some("tenant", self.tenant)
    }

    async fn is_built_from(&self, image: &str, inputs: &str) -> Outcome<bool> {
        let Some(found) = get(self.client, self.call(image)).await? else { return Ok(false) };
        let record = typed::read(GET_UPLOAD, found)?;
        Ok(record.built_from.iter().flatten().any(|digest| digest == inputs) && record.is_in_use())
    }

    /// The best is first.
    async fn builders(&self, build: &Build, name: &str) -> Outcome<Vec<BuilderNode>> {
        let chosen = chosen_platform(build)
            .and_then(|platform| platform.split('/').find(|part| *part != "linux"));
        let architecture = chosen.map(image_architecture).or(self.architecture.as_deref());
        let call =
            self.call("builders").query("name", name).query_some("architecture", architecture);
        let found = match self.client.call(call).await {
            Err(error) if error.is("ACCESS_DENIED") => {
                return Err(Failure::from(error).hint(
                    "this credential cannot build on a node; leave out --build-on, or use an operator's credential",
                ));
            }
            response => response?.body,
        };
        Ok(typed::read(FIND_BUILDERS, found)?.value.nodes)
    }

    /// Returns once the node has accepted the build, and has a slot for it.
    async fn open(&self, node: &BuilderNode, request: &Request) -> Outcome<Tunnel> {
        let request = serde_json::to_vec(request)
            .map_err(|error| Failure::caused("cannot encode the request", &error))?;
        let call = self.call("build").query("app", &self.app).query("node", &node.id);
        let mut tunnel =
            Tunnel::new(self.client.websocket(call, PROTOCOL).await?, Role::Client).await;
        tunnel.sender.send(Data::new(Channel::Input, &request)).await?;

        let mut log = Log::default();
        let reply = tunnel.sender.wait(log.follow(&mut tunnel.receiver)).await??;
        if reply == Message::Control(Control::Ready) { Ok(tunnel) } else { Err(broke_off()) }
    }

    async fn run(&self, mut tunnel: Tunnel, context: Archive) -> Outcome<Built> {
        serve(&mut tunnel, "the context", Content::Files(context)).await?;

        // One wait for all of the output, so that the pings continue while it arrives.
        let mut log = Log { is_quiet: self.choices.quiet_build, ..Log::default() };
        let last = tunnel.sender.wait(log.follow(&mut tunnel.receiver)).await?;
        if last.is_err() || !log.is_quiet {
            log.print(log.unprinted.len());
        }
        let Message::Data(result) = last? else { return Err(broke_off()) };

        tunnel.close(None).await;
        serde_json::from_slice(result.payload())
            .map_err(|error| Failure::caused("cannot read the result", &error))
    }
}

fn broke_off() -> Failure {
    Failure::new(Exit::Unavailable, "the node sent no result").hint("run the command again")
}

/// The output of a build.
#[derive(Default)]
struct Log {
    is_quiet: bool,
    unprinted: Vec<u8>,
}

impl Log {
    /// Prints whole lines as they arrive, and returns the first message that is not output.
    async fn follow(&mut self, receiver: &mut Receiver) -> Outcome<Message> {
        loop {
            match receiver.next().await?.ok_or_else(broke_off)? {
                Message::Data(data) if data.is(Channel::Error) => {
                    self.unprinted.extend_from_slice(data.payload())
                }
                Message::Control(Control::Error(failure)) => return Err(failure.into()),
                other => return Ok(other),
            }
            if !self.is_quiet
                && let Some(end) = self.unprinted.iter().rposition(|byte| *byte == b'\n')
            {
                self.print(end + 1);
            }
        }
    }

    fn print(&mut self, length: usize) {
        for line in String::from_utf8_lossy(&self.unprinted[..length]).lines() {
            // Progress bars return to the start of their line.
            line.split('\r').for_each(say);
        }
        self.unprinted.drain(..length);
    }
}
