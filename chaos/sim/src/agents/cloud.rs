//! A provider that rents simulated machines. Its calls take time, and some fail before or after they take effect.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use palisade_contract::{Extension, Module};
use palisade_provider::{
    self as provider, Call, Class, Client, Config, CreateRequest, Definition, Install, Kind, Offer,
    OfferQuery, Provider, ProviderContext, Result, async_trait, capability,
};
use palisade_state::{Rt, Store};

use super::{
    super::nodes::now,
    Fleet,
    machine::{Machine, Tenure},
    rows,
};

/// The provider's id.
pub(super) const ID: &str = "simulated";
/// Its only offer.
pub(super) const OFFER: &str = "small";
/// How many machines it has. None is rented twice.
pub(super) const MACHINES: u64 = 6;
pub(super) const CPUS: u64 = 1;
pub(super) const MEMORY_BYTES: u64 = 1 << 30;
/// The header of an OpenSSH key file, without any key. An account needs one, and nothing connects with it.
pub(super) const SSH_HEADER: &str =
    "b3BlbnNzaC1rZXktdjEAAAAABG5vbmUAAAAEbm9uZQAAAAAAAAABAAAABwAAAANzaW0=";

#[derive(Clone)]
struct Cloud {
    fleet: Weak<Fleet>,
    rt: Rt,
}

/// The module that registers the provider on a replica.
pub(super) fn module(fleet: &Arc<Fleet>, rt: Rt) -> Arc<dyn Module> {
    Arc::new(Cloud { fleet: Arc::downgrade(fleet), rt })
}

impl Module for Cloud {
    fn name(&self) -> &'static str {
        "cloud"
    }

    fn extensions(&self) -> Vec<Extension> {
        vec![provider::extension(Arc::new(self.clone()))]
    }
}

impl Provider for Cloud {
    fn definition(&self) -> Definition {
        Definition {
            id: ID,
            version: "1.0.0",
            provides: &[Kind::Vps],
            config: vec![],
            capabilities: &[capability::LIST, capability::BOOTSTRAP],
            requests_per_hour: 1_000_000,
        }
    }

    fn connect(&self, _: Config, _: ProviderContext) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(self.clone()))
    }
}

impl Cloud {
    /// One request and its response.
    async fn request<T>(&self, serve: impl FnOnce(&Fleet) -> Result<T>) -> Result<T> {
        let (fate, pause) = (self.rt.random() % 16, Duration::from_millis(self.rt.random() % 150));
        let lost = |what: &str| Class::ProviderError.error(format!("the {what} was lost")).after(1);
        self.rt.sleep(pause).await;
        let fleet = self.fleet.upgrade().filter(|_| fate != 0).ok_or_else(|| lost("request"))?;
        let response = serve(&fleet);
        drop(fleet);
        self.rt.sleep(pause).await;
        if fate == 1 { Err(lost("response")) } else { response }
    }
}

/// A machine as the provider lists it, if it is rented.
fn listed(machine: &Machine) -> Option<provider::Machine> {
    let Tenure::Rented { key, .. } = machine.state().tenure.clone() else { return None };
    Some(provider::Machine {
        id: machine.name.clone(),
        key,
        name: machine.name.clone(),
        state: provider::State::Running,
        offer: OFFER.to_owned(),
        region: String::new(),
        addresses: vec![format!("{}.sim", machine.name)],
    })
}

impl Fleet {
    /// The machine that was rented under a call's key.
    fn rented(&self, call: &Call) -> Option<&Arc<Machine>> {
        self.machines().find(|one| listed(one).is_some_and(|one| one.key == call.key.as_str()))
    }

    fn rent(&self, call: &Call) -> Option<&Arc<Machine>> {
        let machine = self.machines.iter().find(|one| one.state().tenure == Tenure::Available)?;
        machine.state().tenure = Tenure::Rented { key: call.key.as_str().to_owned(), token: None };
        self.nodes.tell(|| format!("{} is rented", machine.name));
        Some(machine)
    }

    /// Whether a machine is rented, and the cluster's newest state has no record of that.
    pub(super) fn is_orphan(&self, machine: &Machine) -> bool {
        let Some((rented, (_, replica))) = listed(machine).zip(self.newest_replica()) else {
            return false;
        };
        let records = rows::all(&replica.view(), "machines");
        !records.iter().any(|(_, record)| record["key"] == rented.key)
    }

    pub(super) fn take_back(&self, machine: &Machine) {
        self.nodes.tell(|| format!("{} is returned to its provider", machine.name));
        self.check_return(machine);
        self.end_agent(machine, Duration::MAX / 4);
        machine.power_off();
        machine.state().tenure = Tenure::Returned;
    }
}

fn missing() -> provider::Error {
    Class::NotFound.error("no machine has this key")
}

#[async_trait]
impl Client for Cloud {
    /// It never fails, because an account whose first check fails waits a minute for the next.
    async fn list_offers(&self, query: &OfferQuery, _: &Call) -> Result<Vec<Offer>> {
        let (id, memory_bytes) = (OFFER.to_owned(), MEMORY_BYTES);
        let offer = Offer { id, vcpu: CPUS, memory_bytes, available: true, ..Offer::default() };
        Ok(Vec::from_iter(query.matches(&offer).then_some(offer)))
    }

    async fn list(&self, _: &Call) -> Result<Vec<provider::Machine>> {
        let fleet = self.fleet.upgrade();
        Ok(fleet.iter().flat_map(|fleet| fleet.machines()).filter_map(|one| listed(one)).collect())
    }

    async fn create(&self, _: &CreateRequest, call: &Call) -> Result<provider::Machine> {
        self.request(|fleet| {
            let machine = fleet.rented(call).or_else(|| fleet.rent(call));
            let sold_out = || Class::SoldOut.error("no machine is left");
            machine.and_then(|one| listed(one)).ok_or_else(sold_out)
        })
        .await
    }

    async fn get(&self, _: &str, call: &Call) -> Result<Option<provider::Machine>> {
        self.request(|fleet| Ok(fleet.rented(call).and_then(|one| listed(one)))).await
    }

    async fn delete(&self, _: &str, call: &Call) -> Result<()> {
        self.request(|fleet| fleet.rented(call).map(|one| fleet.take_back(one)).ok_or_else(missing))
            .await
    }

    async fn identify(&self, _: &provider::Machine, call: &Call) -> Result<String> {
        self.request(|fleet| fleet.rented(call).map(|one| one.product_uuid()).ok_or_else(missing))
            .await
    }

    async fn bootstrap(&self, _: &provider::Machine, install: &Install, call: &Call) -> Result<()> {
        self.request(|fleet| {
            let mut state = fleet.rented(call).ok_or_else(missing)?.state();
            let (key, token) = (call.key.as_str().to_owned(), Some(install.token.clone()));
            state.tenure = Tenure::Rented { key, token };
            state.start_at = state.start_at.or((state.life == 0).then(now));
            Ok(())
        })
        .await
    }
}
