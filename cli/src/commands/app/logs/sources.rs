//! What `palisade logs --follow` prints of an app, while services, instances and steps come and go.

use std::collections::BTreeSet;

use futures::{FutureExt, future::LocalBoxFuture};
use palisade_client::Client;
use palisade_compose::to_app_name;

use crate::{
    commands::{
        app::overview::{Container, Overview, Role, Selection, State},
        logs::{Listing, Source, Sources},
    },
    output::Outcome,
};

/// See the module documentation.
pub(super) struct AppSources {
    selection: Selection,
    overview: Overview,
    /// The steps that had ended before the command began, and that it does not name.
    past: BTreeSet<String>,
}

impl AppSources {
    pub fn new(selection: Selection, overview: Overview) -> Self {
        let is_past = |container: &&Container| {
            container.is_step() && container.exit_code.is_some() && selection.services.is_empty()
        };
        let past = overview.containers.iter().filter(is_past).map(Container::id).collect();
        Self { selection, overview, past }
    }

    pub fn listing(&self) -> Listing {
        let (whose, mut sources) = (&self.overview.whose, Vec::new());
        for container in self.selection.among(&self.overview) {
            let name = format!("{}-{}", self.overview.app.name, to_app_name(&container.name));
            match &container.role {
                Role::Main => {
                    let mut source = Source::instance(&container.instance_id, &name, whose);
                    source.has_started = container.state != State::Created;
                    source.running_since =
                        container.started_at.filter(|_| !container.health.is_empty());
                    sources.push(source);
                }
                Role::Step { job, logs } if !self.past.contains(&container.id()) => {
                    for attempt in 1..=*logs {
                        sources.push(Source::attempt(
                            job,
                            &container.service,
                            attempt,
                            &name,
                            whose,
                        ));
                    }
                }
                Role::Step { .. } | Role::Sidecar => {}
            }
        }
        Listing { sources, is_over: self.overview.is_over(&self.selection) }
    }
}

impl Sources for AppSources {
    fn list<'a>(&'a mut self, client: &'a Client) -> LocalBoxFuture<'a, Outcome<Listing>> {
        async move {
            self.overview.refresh(client, &self.selection.target).await?;
            Ok(self.listing())
        }
        .boxed_local()
    }
}
