use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::{
    channel::oneshot,
    executor::block_on,
    future::{BoxFuture, ready},
};
use palisade_contract::{
    CloudEvent, Context, Error, EventSink, Extension, Module, Registry, Result,
    events::{Mail, Post, Posted, Webhooks},
    secrets::SecretKeys,
    waking::Waker,
};
use palisade_secrets::{
    SecretsModule,
    keyring::{Ask, Files, KeyRing, files_in, id_in},
};
use palisade_state::View;
use palisade_testing::{Bench, TestRuntime};
use serde_json::{Value, json};

use crate::{EventsModule, dispatch::ScanCursors};

/// What a receiver got.
#[derive(Clone, Debug)]
pub(crate) struct Got {
    pub host: String,
    pub id: String,
    pub timestamp: String,
    pub signature: String,
    pub body: Value,
}

impl Got {
    pub(crate) fn subject(&self) -> &str {
        self.body["subject"].as_str().unwrap_or_default()
    }
}

type Answers = Box<dyn Fn(&Got) -> std::result::Result<Posted, String> + Send>;

/// The receivers of all hosts. Each event is recorded, and gets the response that the test chooses.
pub(crate) struct Receivers {
    got: Mutex<Vec<Got>>,
    pub mails: Mutex<Vec<Mail>>,
    answers: Mutex<Answers>,
    /// Hosts whose responses are held back, and the requests that wait.
    slow: Mutex<BTreeSet<String>>,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

pub(crate) fn answer(status: u16) -> std::result::Result<Posted, String> {
    Ok(Posted { status, retry_after: None, excerpt: String::new() })
}

impl Default for Receivers {
    fn default() -> Self {
        Self {
            got: Mutex::default(),
            mails: Mutex::default(),
            answers: Mutex::new(Box::new(|_| answer(204))),
            slow: Mutex::default(),
            waiting: Mutex::default(),
        }
    }
}

impl Receivers {
    pub(crate) fn answer(
        &self,
        answers: impl Fn(&Got) -> std::result::Result<Posted, String> + Send + 'static,
    ) {
        *self.answers.lock().unwrap() = Box::new(answers);
    }

    /// Holds back these hosts' responses until [`Receivers::let_answer`] is called.
    pub(crate) fn keep_waiting(&self, hosts: impl IntoIterator<Item = String>) {
        *self.slow.lock().unwrap() = hosts.into_iter().collect();
    }

    /// Releases all held responses, and returns how many there were.
    pub(crate) fn let_answer(&self) -> usize {
        let waiting = std::mem::take(&mut *self.waiting.lock().unwrap());
        waiting.into_iter().filter_map(|one| one.send(()).ok()).count()
    }

    /// The requests received since the last call.
    pub(crate) fn take(&self) -> Vec<Got> {
        std::mem::take(&mut *self.got.lock().unwrap())
    }
}

impl Webhooks for Receivers {
    fn refuses(&self, url: &str) -> Option<String> {
        url.contains("127.0.0.1").then(|| "is not public".to_owned())
    }

    fn mail(&self, mail: Mail) -> BoxFuture<'_, std::result::Result<(), String>> {
        self.mails.lock().unwrap().push(mail);
        Box::pin(ready(Ok(())))
    }

    fn post(&self, post: Post) -> BoxFuture<'static, std::result::Result<Posted, String>> {
        let header = |name| {
            let found = post.headers.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| value.clone()).unwrap_or_default()
        };
        let url: http::Uri = post.url.parse().unwrap();
        let got = Got {
            host: url.host().unwrap().to_owned(),
            id: header("webhook-id"),
            timestamp: header("webhook-timestamp"),
            signature: header("webhook-signature"),
            body: if header("content-type").ends_with("json") {
                serde_json::from_slice(&post.body).unwrap()
            } else {
                json!(String::from_utf8_lossy(&post.body))
            },
        };
        let is_slow = self.slow.lock().unwrap().contains(&got.host);
        let answer = (self.answers.lock().unwrap())(&got);
        self.got.lock().unwrap().push(got);
        if !is_slow {
            return Box::pin(ready(answer));
        }
        let (lets, let_answer) = oneshot::channel();
        self.waiting.lock().unwrap().push(lets);
        Box::pin(async move {
            let_answer.await.map_err(|_| "nobody let it answer".to_owned())?;
            answer
        })
    }
}

/// A sink that records its events, unless it is set to fail.
#[derive(Default)]
pub(crate) struct Notes {
    pub got: Mutex<Vec<CloudEvent>>,
    pub fails: Mutex<bool>,
}

impl EventSink for Notes {
    fn deliver<'a>(&'a self, _: &'a Context, event: &'a CloudEvent) -> BoxFuture<'a, Result<()>> {
        self.got.lock().unwrap().push(event.clone());
        let fails = *self.fails.lock().unwrap();
        Box::pin(ready(if fails { Err(Error::internal("the sink is full")) } else { Ok(()) }))
    }
}

/// A third party's module with a sink.
pub(crate) struct Third(pub Arc<Notes>);

impl Module for Third {
    fn name(&self) -> &'static str {
        "third"
    }

    fn extensions(&self) -> Vec<Extension> {
        vec![Extension::event_sink("notes", "1", self.0.clone())]
    }
}

/// The module with its test bench, receivers and clock.
pub(crate) struct World {
    pub bench: Bench,
    pub module: EventsModule,
    pub receivers: Arc<Receivers>,
    pub notes: Arc<Notes>,
    pub clock: Arc<TestRuntime>,
    ring: Arc<KeyRing>,
    /// The keys that other replicas can supply.
    others: Arc<Mutex<Files>>,
    keys: tempfile::TempDir,
}

/// A signing secret that repeats one byte.
pub(crate) fn secret(byte: u8) -> String {
    format!("whsec_{}", STANDARD.encode([byte; 32]))
}

impl World {
    pub(crate) fn new() -> Self {
        let (module, secrets) = (EventsModule::default(), SecretsModule::default());
        let mut bench = Bench::new(&[&secrets, &module]);
        let clock = Arc::<TestRuntime>::default();
        bench.context.rt = clock.clone();
        let (keys, notes) = (tempfile::tempdir().unwrap(), Arc::new(Notes::default()));
        let others = Arc::<Mutex<Files>>::default();
        let asked = others.clone();
        let ask: Ask = Arc::new(move || Box::pin(ready(vec![asked.lock().unwrap().clone()])));
        let ring = Arc::new(KeyRing::open(keys.path().to_owned(), ask).unwrap());
        bench.context.ports.secret_keys.fill(ring.clone()).unwrap();
        palisade_secrets::fill(&bench.context).unwrap();
        let receivers = Arc::new(Receivers::default());
        bench.context.ports.webhooks.fill(receivers.clone()).unwrap();
        let known: Vec<Arc<dyn Module>> = vec![
            Arc::new(EventsModule::default()),
            Arc::new(SecretsModule::default()),
            Arc::new(Third(notes.clone())),
        ];
        let registry = Registry::new(known).unwrap();
        module.bind(&registry);
        secrets.bind(&registry);
        let world = Self { bench, module, receivers, notes, clock, ring, others, keys };
        for _ in 0..3 {
            block_on(palisade_secrets::look(&world.bench.context)).unwrap();
            world.bench.settle();
        }
        world
    }

    pub(crate) fn call(&self, name: &str, input: Value) -> Result<Value> {
        self.bench.call(name, input)
    }

    pub(crate) fn done(&self, name: &str, input: Value) -> Value {
        self.call(name, input.clone()).unwrap_or_else(|error| panic!("{name} {input}: {error:?}"))
    }

    pub(crate) fn set_secret(&self, name: &str, value: &str) {
        self.done("secrets.set", json!({"secret": name, "value": value}));
    }

    /// Removes this replica's keys for secrets. The other replicas still have them.
    pub(crate) fn lose_keys(&self) {
        let files = files_in(self.keys.path()).unwrap();
        for (name, _) in &files {
            self.ring.forget(id_in(name).unwrap()).unwrap();
        }
        *self.others.lock().unwrap() = files;
    }

    /// Fetches the keys from the other replicas again.
    pub(crate) fn find_keys(&self) {
        let names = self.others.lock().unwrap().clone();
        let wanted = names.iter().map(|(name, _)| id_in(name).unwrap().to_owned()).collect();
        assert!(block_on(self.ring.fetch(wanted)).unwrap() > 0);
    }

    /// The names of all secrets.
    pub(crate) fn secrets(&self) -> Vec<String> {
        let all = self.done("secrets.list", json!({}));
        let names = all.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap());
        names.map(str::to_owned).collect()
    }

    pub(crate) fn view(&self) -> View {
        self.bench.view()
    }

    /// Subscribes `https://<name>.test/x` to everything.
    pub(crate) fn subscribe(&self, name: &str, more: Value) -> Value {
        let mut input =
            json!({"name": name, "url": format!("https://{name}.test/x"), "secret": secret(1)});
        for (field, value) in more.as_object().unwrap() {
            input[field] = value.clone();
        }
        let made = self.done("subscriptions.create", input);
        self.bench.settle();
        made
    }

    pub(crate) fn shown(&self, name: &str) -> Value {
        self.done("subscriptions.get", json!({"subscription": name}))
    }

    pub(crate) fn listed(&self, method: &str, name: &str) -> Vec<Value> {
        let list = self.done(method, json!({"subscription": name}));
        list.as_array().unwrap().clone()
    }

    /// Publishes an event.
    pub(crate) fn publish(&self, tenant: &str, kind: &str, subject: &str) {
        self.bench.commit(|tx| {
            tx.publish(kind, tenant, subject.to_owned(), &json!({"about": subject}));
            Ok(())
        });
    }

    /// Wakes the matching subscriptions, as the watcher does, and runs all due work.
    pub(crate) fn run(&self) {
        let wanting = ScanCursors::default().wanting(&self.view(), true).unwrap();
        self.bench.commit(|tx| {
            Ok(wanting.iter().try_for_each(|key| tx.enqueue("event-subscribers", key))?)
        });
        self.bench.settle();
    }

    /// Advances the clock in steps, running work as it becomes due.
    pub(crate) fn pass(&self, time: Duration, step: Duration) {
        let steps = time.as_millis() / step.as_millis();
        for _ in 0..steps {
            self.bench.advance(u64::try_from(step.as_millis()).unwrap());
            self.bench.settle();
        }
    }

    /// Advances the clock without running any work. The leases are granted again afterwards.
    pub(crate) fn leap(&self, ms: u64) {
        self.bench.store.advance(ms.saturating_sub(9_000));
        self.bench.advance(9_000);
    }

    /// The events of this module that were published, by their type.
    pub(crate) fn told(&self) -> BTreeMap<String, usize> {
        let mut told = BTreeMap::new();
        let view = self.view();
        for (_, event) in
            view.events(0).filter(|(_, event)| event.kind.starts_with("subscription."))
        {
            *told.entry(event.kind.to_string()).or_default() += 1;
        }
        told
    }

    pub(crate) fn findings(&self) -> Vec<String> {
        let found = self.module.self_check(&self.bench.context, &self.view()).unwrap();
        found.into_iter().map(|finding| finding.check).collect()
    }
}

/// The subjects of the received events, in order.
pub(crate) fn subjects(got: &[Got]) -> Vec<&str> {
    got.iter().map(Got::subject).collect()
}
