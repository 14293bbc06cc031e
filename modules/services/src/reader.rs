//! Reads providers, endpoints and contributions for one node, and notes the topics that it has read.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use palisade_contract::{Context, NodeId, Result, node::Node};
use palisade_node_config::{Endpoint, Service};
use palisade_state::View;
use palisade_workloads::directory::WorkloadDirectory;

use crate::{
    bundle::spec::Scope,
    choose::{Question, Refusal},
    documents::Contribution,
    records::{
        BINDINGS, BUNDLES, BY_PROVISION, BY_RECEIVER, Binding, Listed, OFFERS, Offer, PINS, Pin,
        Provider, SERVICES, ServiceRow, receiver_key, scoped,
    },
    wake,
};

/// The provider of a requirement, or why there is none.
#[derive(Clone)]
pub(crate) struct Choice {
    pub provider: Result<Provider, String>,
    pub pinned: bool,
}

pub(crate) struct Reader<'a> {
    pub cx: &'a Context,
    pub view: &'a View,
    pub node: &'a Node,
    /// The topics that were read, each with [`crate::records::Interest::resolves`].
    pub topics: BTreeMap<String, bool>,
    /// What is read now goes into a stored row.
    pub resolves: bool,
    /// The node's offers from the first pass. They replace its stored ones.
    pub own_offers: Option<BTreeMap<String, Offer>>,
    /// Endpoints of one service at most.
    pub endpoints_max: usize,
    services: BTreeMap<String, Option<Rc<ServiceRow>>>,
    choices: BTreeMap<String, Choice>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(cx: &'a Context, view: &'a View, node: &'a Node) -> Self {
        Self {
            cx,
            view,
            node,
            topics: BTreeMap::new(),
            resolves: false,
            own_offers: None,
            endpoints_max: usize::MAX,
            services: BTreeMap::new(),
            choices: BTreeMap::new(),
        }
    }

    /// Choices that were made with the stored offers are made again.
    pub(crate) fn set_own_offers(&mut self, offers: BTreeMap<String, Offer>) {
        self.own_offers = Some(offers);
        self.choices.clear();
    }

    pub(crate) fn note(&mut self, topic: String) {
        *self.topics.entry(topic).or_default() |= self.resolves;
    }

    pub(crate) fn service(&mut self, tenant: &str, name: &str) -> Result<Option<Rc<ServiceRow>>> {
        let key = scoped(tenant, name);
        if !self.services.contains_key(&key) {
            let row = SERVICES.get(self.view, &key)?.map(|row| Rc::new(row.value));
            self.services.insert(key.clone(), row);
        }
        Ok(self.services.get(&key).cloned().flatten())
    }

    pub(crate) fn offer(&self, provision: &str, provider: &Provider) -> Result<Option<Offer>> {
        let key = Offer::key(provision, provider);
        match &self.own_offers {
            Some(own) if provider.node.as_ref() == Some(&self.node.id) => {
                Ok(own.get(&key).cloned())
            }
            _ => Ok(OFFERS.get(self.view, &key)?.map(|row| row.value)),
        }
    }

    /// `SVC-3`: bundles belong to the cluster, so only its own workloads find them.
    fn candidates(&self, tenant: &str, provision: &str) -> Result<Vec<Provider>> {
        let services = SERVICES.by_index(self.view, BY_PROVISION, &scoped(tenant, provision))?;
        let mut all: Vec<Provider> =
            services.iter().map(|(_, row)| Provider::workload(&row.value.name)).collect();
        if tenant.is_empty() {
            let stored = OFFERS.with_prefix(self.view, format!("{provision}/").as_bytes())?;
            let is_current = |provider: &Provider| {
                self.own_offers.is_none() || provider.node.as_ref() != Some(&self.node.id)
            };
            all.extend(stored.into_iter().map(|row| row.1.value.provider).filter(is_current));
            let own = self.own_offers.iter().flat_map(BTreeMap::values);
            all.extend(own.filter(|one| one.provision == provision).map(|o| o.provider.clone()));
        }
        Ok(all)
    }

    /// The provider for this node, with its stored pin.
    pub(crate) fn choice(&mut self, tenant: &str, provision: &str) -> Result<Choice> {
        let topic = scoped(tenant, provision);
        if let Some(known) = self.choices.get(&topic).cloned() {
            self.note(topic);
            return Ok(known);
        }
        let pin = PINS.get(self.view, &scoped(self.node.id.as_str(), provision))?;
        let pin = pin.map(|row| row.value).filter(|_| tenant.is_empty());
        let provider = self.choose(tenant, provision, pin.as_ref())?.map_err(Refusal::into_text);
        let choice = Choice { provider, pinned: pin.is_some() };
        *self.topics.entry(topic.clone()).or_default() |= self.resolves || choice.pinned;
        self.choices.insert(topic, choice.clone());
        Ok(choice)
    }

    pub(crate) fn choose(
        &self,
        tenant: &str,
        provision: &str,
        pin: Option<&Pin>,
    ) -> Result<Result<Provider, Refusal>> {
        let candidates = self.candidates(tenant, provision)?;
        let (mut at_pin, mut assignable) = (Vec::new(), Vec::new());
        if let Some(node) = pin.and_then(|pin| pin.from_node.as_ref()) {
            let residents = self.cx.service::<dyn WorkloadDirectory>()?.on_node(self.view, node)?;
            let own = residents.into_iter().filter(|one| one.spec.tenant == tenant);
            at_pin.extend(own.map(|one| one.spec.name));
        }
        if candidates.is_empty() && tenant.is_empty() {
            for (name, row) in BUNDLES.by_index(self.view, BY_PROVISION, provision)? {
                if row.value.provisions().get(provision).is_some_and(|p| p.scope == Scope::Mesh) {
                    assignable.push(name);
                }
            }
        }
        let (node, at_pin, assignable) = (&self.node.name, &at_pin, &assignable);
        Ok(Question { tenant, node, provision, pin, at_pin, assignable }.choose(&candidates))
    }

    /// A provider's ports and endpoints; nothing if it no longer exists.
    pub(crate) fn endpoints(
        &mut self,
        tenant: &str,
        provision: &str,
        provider: &Provider,
    ) -> Result<Option<Service>> {
        if provider.node.is_some() {
            self.note(scoped(tenant, provision));
            return Ok(self.offer(provision, provider)?.map(|offer| {
                let (instance, ports) = (provider.name.clone(), offer.ports.clone());
                let endpoint = Endpoint { instance, address: offer.address, ports };
                let endpoints = offer.is_live.then_some(endpoint).into_iter().collect();
                Service { tenant: String::new(), ports: offer.ports, endpoints }
            }));
        }
        self.note(scoped(tenant, &provider.name));
        Ok(self.service(tenant, &provider.name)?.map(|row| Service {
            tenant: row.tenant.clone(),
            ports: row.ports.clone().into_iter().filter(|(_, number)| *number > 0).collect(),
            endpoints: self.share(row.endpoints.iter().collect()),
        }))
    }

    /// At most `endpoints_max` of them. Nodes start at different places, so that all endpoints get traffic.
    fn share(&self, mut all: Vec<&Listed>) -> Vec<Endpoint> {
        if all.len() > self.endpoints_max {
            let mix = |sum: usize, byte: u8| (sum * 31 + usize::from(byte)) % all.len();
            let start = self.node.id.as_str().bytes().fold(0, mix);
            all.rotate_left(start);
            all.truncate(self.endpoints_max);
            all.sort_by_key(|one| &one.instance);
        }
        let endpoint = |one: &Listed| Endpoint {
            instance: one.instance.clone(),
            address: one.address.clone(),
            ports: one.ports.clone(),
        };
        all.into_iter().map(endpoint).collect()
    }

    /// What the consumers that resolved to this provider contribute.
    pub(crate) fn contributions(
        &mut self,
        tenant: &str,
        provision: &str,
        provider: &Provider,
    ) -> Result<Vec<Contribution>> {
        self.note(wake::contributions_topic(tenant, provision));
        let key = receiver_key(tenant, provision, provider);
        let mut all = Vec::new();
        let mut workloads: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
        for (_, row) in BINDINGS.by_index(self.view, BY_RECEIVER, &key)? {
            let Binding { consumer, node: Some(node), contribution, .. } = row.value else {
                continue;
            };
            match consumer.split_once('/').unwrap_or_default() {
                ("bundle", name) => {
                    let found = self.cx.ports.nodes.get()?.find(self.view, node.as_str())?;
                    let values = contribution.unwrap_or_default();
                    all.extend(found.map(|node| Contribution::of_bundle(name, &node, values)));
                }
                (_, name) => workloads.entry(name.to_owned()).or_default().extend([node]),
            }
        }
        for (name, nodes) in workloads {
            let Some(row) = self.service(tenant, &name)? else { continue };
            let Some(values) = row.contributes.get(provision).cloned() else { continue };
            let bound = row.endpoints.iter().filter(|one| nodes.contains(&one.node));
            let endpoints = self.share(bound.collect());
            all.push(Contribution { name, node: String::new(), values, endpoints });
        }
        Ok(all)
    }
}
