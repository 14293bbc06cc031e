//! Passes the tunnels on which users build images to the container driver.

use std::sync::Arc;

use palisade_node_config::builds::Grant;
use palisade_tunnel::{Control, Tunnel};

use super::{Agent, Hooks};
use crate::{
    driver::{SharedDriver, docker},
    engine::{Feature, Serving},
};

struct Builds(SharedDriver);

pub(super) fn open(agent: &mut Agent) -> Hooks {
    Some(Arc::new(Builds(agent.drivers.get(docker::NAME)?.clone())))
}

impl Feature for Builds {
    fn tunnel<'a>(&'a self, transfer: &str, tunnel: &'a mut Tunnel) -> Option<Serving<'a>> {
        let building = self.0.build_image(Grant::parse(transfer)?, tunnel);
        Some(Box::pin(async move { building.await.map(|()| Some(Control::Exit { code: 0 })) }))
    }
}
