//! Stand-ins for the modules around this one.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::future::BoxFuture;
use palisade_contract::{
    Context, Error, Module, NodeId, Result, SecretBytes, SecretRef,
    secrets::{KeptSecret, SecretFacts, Secrets},
};
use palisade_inventory::{Grant, Provisioning};
use palisade_provider::Offer;
use palisade_provider_emulator::{TOKEN, private_key};
use palisade_state::{Rt, Runtime, Tx, View};

use crate::{
    fleet::{Drain, Fleet, Need, NodeLoad, Size},
    spec::{Flavor, PoolSpec},
};

#[derive(Default)]
pub(crate) struct State {
    /// Versions of the secret `token` after the first.
    pub tokens: Vec<String>,
    /// Each join token, and whether it is revoked.
    pub grants: Vec<(Grant, bool)>,
    pub joined: BTreeMap<String, NodeId>,
    pub nodes: Vec<NodeLoad>,
    pub needs: Vec<Need>,
    pub drains: usize,
    pub drains_fail: bool,
    pub fits_nowhere_else: bool,
    /// A node gets a volume just before its drain cordons it.
    pub data_arrives: bool,
    /// Removed nodes that still have volumes.
    pub removed_with_data: Vec<NodeId>,
}

#[derive(Default)]
pub(crate) struct Fakes(Mutex<State>);

impl Fakes {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }
}

pub(crate) struct Provide(pub Arc<Fakes>);

impl Module for Provide {
    fn name(&self) -> &'static str {
        "fakes"
    }

    fn start<'a>(&'a self, cx: &'a Context) -> BoxFuture<'a, Result<()>> {
        Box::pin(async {
            cx.ports.secrets.fill(self.0.clone())?;
            cx.provide::<dyn Provisioning>(self.0.clone())?;
            cx.provide::<dyn Fleet>(self.0.clone())
        })
    }
}

impl Secrets for Fakes {
    fn is_control_plane_only(&self, _: &View, _: &str, secret: &SecretRef) -> Result<bool> {
        Ok(secret.secret == "token")
    }

    fn facts(&self, _: &View, _: &str, _: &SecretRef) -> Result<Option<SecretFacts>> {
        Ok(Some(SecretFacts { version: self.state().tokens.len() as u64, revision: 0, bytes: 0 }))
    }

    fn open(&self, _: &View, _: &str, secret: &SecretRef) -> Result<SecretBytes> {
        let text = match secret.secret.as_str() {
            "token" => self.state().tokens.last().cloned().unwrap_or(TOKEN.to_owned()),
            "ssh" => private_key(),
            _ => "#cloud-config\npassword: CanaryInUserData".to_owned(),
        };
        Ok(SecretBytes::new(text.into_bytes()))
    }

    fn blind(&self, _: &View, _: &str) -> Result<String> {
        Err(Error::internal("unused"))
    }

    fn require(&self, _: &mut Tx, _: &str, _: &SecretRef) -> Result<()> {
        Ok(())
    }

    fn keep(&self, _: &mut Tx, _: &KeptSecret<'_>) -> Result<()> {
        Err(Error::internal("unused"))
    }

    fn discard(&self, _: &mut Tx, _: &str, _: &str) -> Result<()> {
        Err(Error::internal("unused"))
    }
}

impl Provisioning for Fakes {
    fn issue(&self, _: &Context, _: &mut Tx, grant: Grant) -> Result<String> {
        let mut state = self.state();
        state.grants.push((grant, false));
        Ok((state.grants.len() - 1).to_string())
    }

    fn redeemed(&self, _: &mut Tx, token: &str) -> Result<Option<NodeId>> {
        Ok(self.state().joined.get(token).cloned())
    }

    fn revoke(&self, _: &mut Tx, token: &str) -> Result<()> {
        self.state().grants[token.parse::<usize>().unwrap()].1 = true;
        Ok(())
    }

    fn uncordon(&self, _: &mut Tx, _: &NodeId) -> Result<()> {
        self.state().nodes.iter_mut().for_each(|node| node.is_open = true);
        Ok(())
    }

    fn remove_node(&self, _: &Context, _: &mut Tx, node: &NodeId) -> Result<()> {
        self.state().nodes.retain(|one| one.id != *node);
        Ok(())
    }
}

impl Fleet for Fakes {
    fn ensure_pool(&self, _: &Context, _: &mut Tx, _: &PoolSpec) -> Result<()> {
        Ok(())
    }

    fn pending(
        &self,
        _: &Context,
        _: &View,
        _: &PoolSpec,
        choices: &[(Flavor, Offer)],
    ) -> Result<Vec<Need>> {
        let mut needs = self.state().needs.clone();
        for need in &mut needs {
            let fitting = choices.iter().filter(|(_, offer)| Size::of(offer).holds(need.size));
            need.fits = fitting.map(|(flavor, _)| (flavor.name.clone(), 100)).collect();
        }
        Ok(needs)
    }

    fn nodes(&self, _: &Context, _: &View, _: &str) -> Result<Vec<NodeLoad>> {
        Ok(self.state().nodes.clone())
    }

    fn has_data(&self, _: &Context, _: &View, node: &NodeId) -> Result<bool> {
        let state = self.state();
        Ok(state.removed_with_data.contains(node)
            || state.nodes.iter().any(|one| one.id == *node && one.has_data))
    }

    fn can_vacate(&self, _: &Context, _: &View, _: &NodeId) -> Result<bool> {
        Ok(!self.state().fits_nowhere_else)
    }

    fn start_drain(
        &self,
        _: &Context,
        _: &mut Tx,
        node: &NodeId,
        _: Duration,
        _: &str,
    ) -> Result<Option<String>> {
        let mut state = self.state();
        state.drains += 1;
        let data_arrives = state.data_arrives;
        for one in state.nodes.iter_mut().filter(|one| one.id == *node) {
            (one.is_open, one.has_data) = (false, one.has_data || data_arrives);
        }
        Ok(Some("job".to_owned()))
    }

    fn drain(&self, _: &Context, _: &mut Tx, _: &NodeId, _: &str) -> Result<Drain> {
        Ok(if self.state().drains_fail { Drain::Failed("budget".to_owned()) } else { Drain::Done })
    }

    fn pins(&self, _: &Context, _: &View) -> Result<Vec<String>> {
        Ok(vec!["sha256/AAAA".to_owned()])
    }
}

/// A runtime on which no time limit ever passes.
pub(crate) struct Patient(pub Rt);

impl Runtime for Patient {
    fn now(&self) -> Duration {
        self.0.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.0.spawn(name, task);
    }

    fn random(&self) -> u64 {
        self.0.random().wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}
