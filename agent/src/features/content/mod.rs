//! Gives an instance its mounts and files with [`Content`], and deletes the files after it.

mod builds;

use std::sync::Arc;

use futures::future::BoxFuture;
use palisade_node_config::wire::PULL_ONLY;
use palisade_proto::agent::NodeSpec;
use serde_json::{Value, json};

use super::{Agent, Hooks};
use crate::{
    commands::{Executor, host::decode},
    driver::{
        Problem,
        content::{Content, Volumes, has_options},
    },
    engine::{Assignment, Feature, Hook, Launch},
    port::Rt,
};

pub(super) struct Mounts {
    pub rt: Rt,
    pub content: Content,
}

pub(super) fn open(agent: &mut Agent) -> Hooks {
    agent.executors.add(agent.content.volume_deleter());
    let watching = agent.content.clone().watch_drafts(agent.rt.clone());
    agent.tasks.push(Box::pin(watching));
    agent.rt.spawn("delete staged files", Box::pin(agent.content.clone().sweep_staged()));
    Some(Arc::new(Mounts { rt: agent.rt.clone(), content: agent.content.clone() }))
}

impl Feature for Mounts {
    fn follow(&self, node: &Assignment<'_>) {
        self.content.undo_tasks(&self.rt, node.spec);
        if node.is_complete {
            let files = self.content.generated();
            let is_unused = |id: &&String| !node.present.contains(id.as_str());
            files.instances().iter().filter(is_unused).for_each(|id| files.remove(id));
        }
        if node.is_complete && !node.is_suspended {
            self.remove_unused_builds(node.spec);
        }
    }

    fn start(&self, mut launch: Launch) -> Hook<'_> {
        if !has_options(&launch.start.spec) {
            return launch.proceed();
        }
        Box::pin(async move {
            if launch.start.spec.driver == PULL_ONLY {
                self.content.stage_seeds(&mut launch.start.spec).await?;
            }
            let (start, _locks) =
                self.content.clone().prepare(launch.start, launch.driver.name()).await?;
            launch.start = start;
            launch.proceed().await
        })
    }

    fn output_file(&self, id: &str) -> Option<std::path::PathBuf> {
        Some(self.content.generated().output_file(id))
    }

    fn forget(&self, id: &str, spec: Option<&NodeSpec>) {
        self.content.generated().remove(id);
        spec.inspect(|spec| self.remove_unused_builds(spec));
    }
}

impl Content {
    /// Carries out the command `volume.delete`.
    #[must_use]
    pub fn volume_deleter(&self) -> Arc<dyn Executor> {
        Arc::new(self.volumes())
    }
}

impl Executor for Volumes {
    fn kind(&self) -> &'static str {
        "volume.delete"
    }

    fn run(&self, payload: Value) -> BoxFuture<'static, Result<Value, Problem>> {
        let volumes = self.clone();
        Box::pin(async move { volumes.remove(decode(payload)?).await.map(|()| json!({})) })
    }
}
