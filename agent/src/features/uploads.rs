//! Keeps the uploads that the node's spec lists, and transfers them. Drivers use the store directly.

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_node_config::uploads::{STORE_COMMAND, Transfer, UploadId};
use palisade_tunnel::Tunnel;
use serde_json::{Value, json};

use super::{Agent, Hooks};
use crate::{
    commands::Executor,
    engine::{Assignment, Feature, Serving},
    system::Problem,
    uploads::Uploads,
};

pub(super) fn open(agent: &mut Agent) -> Hooks {
    agent.uploads.start(&agent.rt, agent.engine.sections());
    agent.executors.add(Arc::new(agent.uploads.clone()));
    Some(Arc::new(agent.uploads.clone()))
}

impl Feature for Uploads {
    fn follow(&self, node: &Assignment<'_>) {
        self.note_mounted(node.spec);
    }

    fn tunnel<'a>(&'a self, transfer: &str, tunnel: &'a mut Tunnel) -> Option<Serving<'a>> {
        Some(Box::pin(self.serve(Transfer::parse(transfer)?, tunnel)))
    }
}

impl Executor for Uploads {
    fn kind(&self) -> &'static str {
        STORE_COMMAND
    }

    fn run(&self, payload: Value) -> BoxFuture<'static, Result<Value, Problem>> {
        let uploads = self.clone();
        Box::pin(async move {
            let upload = payload["upload"].as_str().and_then(UploadId::parse);
            let upload = upload.ok_or_else(|| Problem::new("INVALID_PAYLOAD", "no upload"))?;
            let base = payload["base"].as_str().and_then(UploadId::parse);
            Ok(json!({ "bytes": uploads.fetch_changes(&upload, base).await? }))
        })
    }
}
