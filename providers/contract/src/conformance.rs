//! The conformance suite: five cases that every adapter must pass, against an emulator or a live account.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use palisade_state::Rt;
use serde_json::Value;

use crate::{
    Call, Class, Client, Config, CreateRequest, Journal, Machine, MemoryJournal, OfferQuery, Power,
    Provider, ProviderContext, Result, State, capability,
};

/// The names of the cases.
pub const CASES: [&str; 5] = ["definition", "offers", "idempotent-create", "lifecycle", "power"];
const PATIENCE: Duration = Duration::from_secs(900);

/// The adapter under test.
pub struct Subject {
    /// The adapter.
    pub provider: Arc<dyn Provider>,
    /// The settings of an account.
    pub config: Value,
    /// Its transport and secrets.
    pub context: ProviderContext,
    /// The clock to wait on. An emulator's virtual clock makes the suite instant.
    pub rt: Rt,
    /// An offer that `create` accepts.
    pub offer: String,
    /// An image that `create` accepts.
    pub image: String,
    /// The start of the cases' keys and machine names. Concurrent runs on one account need different ones.
    pub prefix: String,
}

/// Runs every case on a fresh subject, and returns one line for each failure. Each case deletes what it created.
pub async fn run(mut subject: impl FnMut() -> Subject) -> Vec<String> {
    let mut failures = vec![];
    for name in CASES {
        if let Err(error) = run_case(name, subject()).await {
            failures.push(format!("{name}: {error}"));
        }
    }
    failures
}

fn ensure(holds: bool, rule: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Class::InvalidState.error(rule)) }
}

struct Case {
    subject: Subject,
    client: Arc<dyn Client>,
    key: String,
    journal: Arc<dyn Journal>,
    created: BTreeSet<String>,
}

async fn run_case(name: &str, subject: Subject) -> Result<()> {
    let invalid = |error: palisade_contract::Error| Class::InvalidConfig.error(error.detail);
    let definition = subject.provider.definition();
    definition.check().map_err(invalid)?;
    let given = subject.config.as_object().cloned().unwrap_or_default();
    let config = Config::read(&definition.config, &given).map_err(invalid)?;
    let client = subject.provider.connect(config, subject.context.clone())?;
    let (key, journal) = (format!("{}-{name}", subject.prefix), Arc::new(MemoryJournal::default()));
    let mut case = Case { subject, client, key, journal, created: BTreeSet::new() };
    let outcome = match name {
        "offers" => case.offers().await,
        "idempotent-create" => case.idempotent_create().await,
        "lifecycle" => case.lifecycle().await,
        "power" if definition.can(capability::POWER) => {
            case.power(definition.can(capability::POWER_STATE)).await
        }
        _ => Ok(()),
    };
    let mut cleaned = Ok(());
    for id in &case.created {
        cleaned = cleaned.and(case.delete(id).await);
    }
    outcome.and(cleaned)
}

impl Case {
    /// Repeats an operation for as long as it asks for that.
    async fn finish<T>(&self, operation: impl AsyncFn(&Call) -> Result<T>) -> Result<T> {
        let rt = &self.subject.rt;
        let deadline = rt.now() + PATIENCE;
        loop {
            let now_ms = u64::try_from(rt.now().as_millis()).unwrap_or(u64::MAX);
            let error = match operation(&Call::new(&self.key, now_ms, self.journal.clone())).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let waits =
                matches!(error.class, Class::InProgress | Class::Locked | Class::RateLimited);
            if !waits || rt.now() >= deadline {
                return Err(error);
            }
            rt.sleep(error.retry_after.unwrap_or(Duration::from_secs(1))).await;
        }
    }

    async fn create(&mut self) -> Result<Machine> {
        let (offer, image) = (self.subject.offer.clone(), self.subject.image.clone());
        let request = CreateRequest { name: self.key.clone(), offer, image, ..Default::default() };
        let machine = self.finish(async |call| self.client.create(&request, call).await).await?;
        self.created.insert(machine.id.clone());
        Ok(machine)
    }

    async fn delete(&self, id: &str) -> Result<()> {
        match self.finish(async |call| self.client.delete(id, call).await).await {
            Err(error) if error.class == Class::NotFound => Ok(()),
            other => other,
        }
    }

    /// Waits until `get` reports this state; `None` is absence.
    async fn reaches(&self, id: &str, wanted: Option<State>) -> Result<()> {
        self.finish(async |call| {
            let state = self.client.get(id, call).await?.map(|machine| machine.state);
            if state.filter(|state| *state != State::Deleted) == wanted {
                return Ok(());
            }
            Err(Class::InProgress.error(format!("get reports {state:?}, not {wanted:?}")))
        })
        .await
    }

    async fn offers(&self) -> Result<()> {
        let list = async |query: OfferQuery| {
            self.finish(async |call| self.client.list_offers(&query, call).await).await
        };
        let offers = list(OfferQuery::default()).await?;
        ensure(offers.iter().any(|o| o.id == self.subject.offer), "the offer is not listed")?;
        let (kinds, mut ids) = (self.subject.provider.definition().provides, BTreeSet::new());
        for offer in &offers {
            ensure(!offer.id.is_empty() && ids.insert(&offer.id), "offer IDs must be unique")?;
            ensure(kinds.contains(&offer.kind), "an offer's kind is not in `provides`")?;
            let is_price = |price: f64| price.is_finite() && price >= 0.0;
            ensure(offer.price_per_hour.is_none_or(is_price), "a price is not valid")?;
        }
        let impossible = list(OfferQuery { min_vcpu: 1_000_000, ..OfferQuery::default() }).await?;
        ensure(impossible.is_empty(), "an impossible query must match nothing")
    }

    async fn idempotent_create(&mut self) -> Result<()> {
        let first = self.create().await?;
        ensure(
            first.key == crate::Key::new(&self.key).as_str(),
            "the machine must report its key",
        )?;
        ensure(self.create().await?.id == first.id, "a repeated create made a second machine")
    }

    async fn lifecycle(&mut self) -> Result<()> {
        let id = self.create().await?.id;
        self.reaches(&id, Some(State::Running)).await?;
        self.delete(&id).await?;
        self.reaches(&id, None).await?;
        self.delete(&id).await?;
        let unknown = self.finish(async |call| self.client.get("999999999", call).await).await?;
        ensure(unknown.is_none(), "get must return None for an unknown ID")
    }

    async fn power(&mut self, is_observable: bool) -> Result<()> {
        let id = self.create().await?.id;
        self.reaches(&id, Some(State::Running)).await?;
        for (action, state) in [(Power::GracefulOff, State::Stopped), (Power::On, State::Running)] {
            self.finish(async |call| self.client.power(&id, action, call).await).await?;
            if is_observable {
                self.reaches(&id, Some(state)).await?;
            }
        }
        Ok(())
    }
}
