//! Builds a user's image in the node's engine, and stores it as an upload. `docs/internals/uploads.md` has the protocol.
//!
//! # Invariants
//! - `BUILD-1` A build gets no file, variable or login of the node, no privilege, and no cache of another app.
//! - `BUILD-2` A build runs only on a node of its own tenant, and only while the engine has no private image of another.

mod buildx;
mod slots;
mod workspace;

use std::{pin::pin, time::Duration};

use futures::{
    FutureExt,
    future::{Either, select},
};
use palisade_node_config::{
    builds::{Built, Grant, Request},
    uploads::UploadId,
};
use palisade_tunnel::{Channel, Control, Data, Failure, Message, Receiver, Tunnel};
use tokio::time::{Instant, sleep};

pub(super) use self::slots::Slots;
use self::{buildx::Buildx, workspace::Workspace};
use super::{Inner, connection::Connection};
use crate::{
    driver::prepare::io_problem,
    system::{
        blocking,
        space::{Level, Space},
    },
};

const TIME_LIMIT_HOURS: u64 = 2;
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A build stops here, well before the node would purge its trash.
const SPACE_NEEDED: Level = Level::Logs;

/// A build that has a slot.
struct Build<'a> {
    driver: &'a Inner,
    engine: &'a Connection,
    buildx: Buildx,
    grant: Grant,
    workspace: Workspace,
}

fn invalid(why: impl Into<String>) -> Failure {
    Failure::new("INVALID_INPUT", why)
}

fn not_allowed(why: &str, hint: &str) -> Failure {
    Failure { hint: Some(hint.to_owned()), ..Failure::new("NOT_ALLOWED_ON_NODE", why) }
}

async fn read_request(tunnel: &mut Tunnel) -> Result<Request, Failure> {
    let Some(Message::Data(data)) = tunnel.next().await? else {
        return Err(invalid("the first message must be the request"));
    };
    // The parser's message could quote a secret.
    let request: Request =
        serde_json::from_slice(data.payload()).map_err(|_| invalid("the request is malformed"))?;
    request.check().map_err(|what| invalid(format!("a build on a node cannot use {what}")))?;
    Ok(request)
}

/// Drops `work` if the client leaves. It has nothing to send meanwhile.
async fn unless_cancelled<T>(
    receiver: &mut Receiver,
    work: impl Future<Output = T>,
) -> Result<T, Failure> {
    match select(Box::pin(work), Box::pin(receiver.next())).await {
        Either::Left((done, _)) => Ok(done),
        Either::Right(_) => Err(Failure::new("UNAVAILABLE", "the build was cancelled")),
    }
}

/// As [`unless_cancelled`], for work that sends nothing.
async fn wait<T>(tunnel: &mut Tunnel, work: impl Future<Output = T>) -> Result<T, Failure> {
    tunnel.sender.wait(unless_cancelled(&mut tunnel.receiver, work)).await?
}

impl Inner {
    pub(super) async fn build_image(
        &self,
        grant: Grant,
        tunnel: &mut Tunnel,
    ) -> Result<(), Failure> {
        let request = read_request(tunnel).await?;
        let engine = self.engine()?;
        wait(tunnel, self.admit_build(&engine, &grant)).await??;
        let buildx = wait(tunnel, Buildx::find(&engine).boxed()).await??;

        let slot = match self.builds.try_take(grant.slots) {
            Some(slot) => slot,
            None => {
                let note = b"waiting for one of the node's build slots\n";
                tunnel.sender.send(Data::new(Channel::Error, note)).await?;
                wait(tunnel, self.builds.take(grant.slots)).await?
            }
        };
        tracing::info!(build = slot.id, tenant = grant.tenant, app = grant.app, "build started");
        let workspace = Workspace::new(&self.context.dir, &slot.id);
        let build = Build { driver: self, engine: &engine, buildx, grant, workspace };
        let built = build.run_supervised(request, tunnel).await;
        drop(slot);

        // Before the image is deployed: one that the engine still had would count as the operator's, and be open to all.
        let cleaning = async {
            let _sweeping = self.sweeping.lock().await;
            self.collect_builds(&engine).await;
        };
        tunnel.sender.wait(cleaning.boxed()).await?;

        let result = serde_json::to_vec(&built?)
            .map_err(|error| Failure::new("INTERNAL", error.to_string()))?;
        Ok(tunnel.sender.send(Data::new(Channel::Output, &result)).await?)
    }

    /// Whether a build may start or continue.
    async fn admit_build(&self, engine: &Connection, grant: &Grant) -> Result<(), Failure> {
        if !self.settings.allow_builds {
            let hint = &crate::config::how_to_allow("--driver-option docker.allowBuilds=true");
            return Err(not_allowed("this node does not allow builds", hint));
        }
        // `BUILD-2`: `FROM` can name any image of the engine.
        if !self.ledger.lock().await.is_open_to(&grant.tenant) {
            let why = "the node has private images of another tenant, which a build could read";
            let hint = "allow builds on a node that no other tenant uses, or leave out --build-on";
            return Err(not_allowed(why, hint));
        }
        if Space::of(&engine.image_dir).is_ok_and(|space| space.is_below(SPACE_NEEDED)) {
            return Err(Failure {
                hint: Some("free disk space there, or leave out --build-on".to_owned()),
                ..Failure::new("NO_SPACE", "the disk of the node's engine is almost full")
            });
        }
        Ok(())
    }
}

impl Build<'_> {
    async fn run_supervised(
        &self,
        request: Request,
        tunnel: &mut Tunnel,
    ) -> Result<Built, Failure> {
        let supervising = pin!(self.supervise());
        match select(supervising, self.run(request, tunnel).boxed()).await {
            Either::Left((failure, _)) => Err(failure),
            Either::Right((built, _)) => built,
        }
    }

    /// Returns when the build must stop.
    async fn supervise(&self) -> Failure {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(TIME_LIMIT_HOURS * 3600) {
            if let Err(failure) = self.driver.admit_build(self.engine, &self.grant).await {
                return failure;
            }
            sleep(CHECK_EVERY).await;
        }
        Failure::new("BUILD_FAILED", format!("the build did not end in {TIME_LIMIT_HOURS} hours"))
    }

    async fn run(&self, request: Request, tunnel: &mut Tunnel) -> Result<Built, Failure> {
        let uploads = self.driver.context.uploads.as_ref();
        let uploads =
            uploads.ok_or_else(|| Failure::new("UNSUPPORTED", "the node stores no uploads"))?;
        let context = UploadId::new(&self.grant.tenant, &request.context);
        let context = context.ok_or_else(|| invalid("the digest of the context is malformed"))?;

        tunnel.sender.send(Control::Ready).await?;
        uploads.receive(&context, Some(self.grant.bytes_max), None, tunnel).await?;
        tunnel.sender.send(Control::Exit { code: 0 }).await?;

        let (store, workspace) = (uploads.store().clone(), self.workspace.clone());
        let (program, grant) = (self.buildx.clone(), self.grant.clone());
        let preparing = blocking(move || {
            workspace.fill(&request, &store, &context)?;
            program.command(&grant, &request, &workspace)
        });
        let command = wait(tunnel, preparing).await?.flatten();
        let command = command.map_err(|error| io_problem("cannot prepare the build", &error))?;
        unless_cancelled(&mut tunnel.receiver, buildx::run(command, &mut tunnel.sender)).await??;

        let archive = wait(tunnel, self.workspace.save(self.engine).boxed()).await??;
        wait(tunnel, uploads.import(self.grant.clone(), archive)).await?
    }
}
