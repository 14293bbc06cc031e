//! The contexts that module code receives: its ports, the caller and the request.
//!
//! # Invariants
//! - `MOD-2` In a serving process, a module's transaction writes only tables that a registered module declares.
//! - `MOD-3` A mutation with `If-Match` changes nothing unless its handler has checked the condition and it matched.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures::future::BoxFuture;
use palisade_state::{
    Fence, Rt, SharedStore, Tx, View,
    command::{FenceCheck, Finish, Requeue},
    commit::{self, Committed},
    shard::Shard,
};

use crate::{
    cause::Cause,
    error::{Code, Error, Result},
    extension::{self, Extension, Registered},
    harms::{self, Consent, HarmCheck, Review},
    module::Module,
    ports::Ports,
    registry::Registry,
    removal::Removable,
    services::Services,
};

/// The ports of the process. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    /// Time, randomness and tasks.
    pub rt: Rt,
    /// Access to the replicated state.
    pub store: SharedStore,
    /// The services that modules provide to each other.
    pub ports: Arc<Ports>,
    services: Arc<Services>,
    tables: Option<Arc<BTreeSet<&'static str>>>,
    extensions: Arc<[Extension]>,
    /// Weak, because modules keep contexts.
    modules: Arc<[std::sync::Weak<dyn Module>]>,
    caller_address: Option<std::net::IpAddr>,
    cause: Option<Arc<Cause>>,
    harm_checks: Arc<[HarmCheck]>,
    /// Absent where facts are recorded, which are never refused.
    review: Option<Arc<Review>>,
}

impl Context {
    /// Creates a context with empty ports and no restriction on tables.
    #[must_use]
    pub fn new(rt: Rt, store: SharedStore) -> Self {
        let services = Arc::new(Services::default());
        let ports = Arc::new(services.ports());
        Self {
            rt,
            store,
            ports,
            services,
            tables: None,
            extensions: Arc::default(),
            modules: Arc::default(),
            caller_address: None,
            cause: None,
            harm_checks: Arc::default(),
            review: None,
        }
    }

    /// Offers a service to other modules: `cx.provide::<dyn Dns>(service)`. Call it in [`start`](crate::Module::start).
    ///
    /// # Errors
    /// `INVALID_CONFIG` if this service already has a provider.
    pub fn provide<T: ?Sized + Send + Sync + 'static>(&self, service: Arc<T>) -> Result<()> {
        self.services.slot().fill(service)
    }

    /// Looks up a service by its type: `cx.service::<dyn Dns>()`. Modules start in registration order, so during
    /// `start` only the services of earlier modules exist.
    ///
    /// # Errors
    /// `INVALID_CONFIG` if no module provides it.
    pub fn service<T: ?Sized + Send + Sync + 'static>(&self) -> Result<Arc<T>> {
        self.services.slot().get().cloned()
    }

    /// Looks up a service that the caller can do without.
    #[must_use]
    pub fn optional_service<T: ?Sized + Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        self.services.slot().filled().cloned()
    }

    /// Restricts writes to the tables that this registry's modules declare, and makes its extensions available.
    #[must_use]
    pub fn with_registry(mut self, registry: &Registry) -> Self {
        self.tables = Some(registry.tables().clone());
        self.extensions = registry.extensions().into();
        self.modules = registry.modules().iter().map(Arc::downgrade).collect();
        self.with_harm_checks(registry.modules().iter().flat_map(|module| module.harms()).collect())
    }

    /// Sets the checks for harmful changes, for modules that run without a registry.
    #[must_use]
    pub fn with_harm_checks(mut self, checks: Vec<HarmCheck>) -> Self {
        self.harm_checks = checks.into();
        self
    }

    pub(crate) fn harm_checks(&self) -> &[HarmCheck] {
        &self.harm_checks
    }

    /// The context for changes that may do only the harm that this consent covers.
    #[must_use]
    pub fn with_consent(mut self, consent: Consent) -> Self {
        self.review = Some(Arc::new(Review::new(consent)));
        self
    }

    /// The consent of the call, job or reconciler that this context is for.
    #[must_use]
    pub fn consent(&self) -> Consent {
        self.review().map(|review| review.consent.clone()).unwrap_or_default()
    }

    pub(crate) fn review(&self) -> Option<&Review> {
        self.review.as_deref()
    }

    pub(crate) fn modules(&self) -> impl Iterator<Item = Arc<dyn Module>> {
        self.modules.iter().filter_map(std::sync::Weak::upgrade)
    }

    /// The context for work that has this cause.
    #[must_use]
    pub fn caused_by(&self, cause: Cause) -> Self {
        Self { cause: Some(Arc::new(cause)), ..self.clone() }
    }

    /// What [`Context::caused_by`] has set.
    #[must_use]
    pub fn cause(&self) -> Option<&Cause> {
        self.cause.as_deref()
    }

    /// The context for a call that comes from this address.
    #[must_use]
    pub fn called_from(mut self, address: Option<std::net::IpAddr>) -> Self {
        self.caller_address = address;
        self
    }

    /// In a method that is called over REST: where the connection comes from. That can be a proxy.
    #[must_use]
    pub fn caller_address(&self) -> Option<std::net::IpAddr> {
        self.caller_address
    }

    /// The unfinished work of all modules that will need a resource. See [`Module::dependents`].
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn dependents(&self, tx: &mut Tx, of: Removable<'_>) -> Result<BTreeSet<String>> {
        let mut all = BTreeSet::new();
        for module in self.modules() {
            all.append(&mut module.dependents(self, tx, of)?);
        }
        Ok(all)
    }

    /// The extensions of one kind that any module has added, in registration order.
    ///
    /// # Errors
    /// `INVALID_CONFIG` if an extension's code is not a `T`. Call this in [`start`](crate::Module::start), so that the
    /// error stops the process before it serves.
    pub fn extensions<T: ?Sized + 'static>(&self, kind: &str) -> Result<Vec<Registered<T>>> {
        extension::of_kind(&self.extensions, kind)
    }

    /// Rejects a transaction that writes a table which no registered module declares. Call it last when you build a
    /// transaction without [`Context::commit`].
    ///
    /// # Errors
    /// `INTERNAL`, with the table's name as its cause. This is a bug in the module that wrote it.
    pub fn check_tables(&self, tx: &Tx) -> Result<()> {
        // MOD-2
        let Some(declared) = &self.tables else { return Ok(()) };
        match tx.written_tables().find(|table| !declared.contains(table)) {
            None => Ok(()),
            Some(table) => Err(Error::internal(format!(
                "a transaction writes table {table}, which no registered module declares"
            ))),
        }
    }

    /// Runs a transaction without a lease fence, on this replica's view.
    ///
    /// # Errors
    /// The builder's error, or the reason why the transaction was not applied.
    pub async fn commit(
        &self,
        mut build: impl FnMut(&mut Tx) -> Result<()> + Send,
    ) -> Result<Committed> {
        self.commit_from(self.store.view(), &mut build).await
    }

    /// Takes and returns trait objects, so that the commit loop is compiled once, and not for each caller.
    fn commit_from<'a>(&'a self, view: View, build: Build<'a>) -> BoxFuture<'a, Result<Committed>> {
        let checked = move |tx: &mut Tx| {
            build(tx)?;
            harms::check(self, tx)?;
            self.check_tables(tx)
        };
        Box::pin(async move { Ok(commit::run(&*self.store, &*self.rt, view, checked).await?) })
    }
}

/// Fills a transaction. It runs again after a conflict.
type Build<'a> = &'a mut (dyn FnMut(&mut Tx) -> Result<()> + Send);

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// A stable name, such as `token/tk_…` or `user/ada`.
    pub name: String,
    /// Its roles.
    pub roles: Vec<String>,
    /// The tenant that it is bound to; empty: the cluster.
    pub tenant: String,
}

/// A call of a method.
#[derive(Clone)]
pub struct MethodContext {
    /// The ports.
    pub context: Context,
    /// The caller.
    pub principal: Principal,
    /// The request's id, for logs and audit.
    pub request_id: String,
    /// Whether to only report what would be done.
    pub dry_run: bool,
    /// The revision that `If-Match` names.
    pub if_match: Option<IfMatch>,
}

/// A caller's precondition (RFC 9110, 13.1.1), which records whether it was checked.
#[derive(Clone, Debug)]
pub struct IfMatch {
    /// The revision that the record must have. 0 means that it must not exist.
    pub revision: u64,
    held: Arc<AtomicBool>,
}

impl From<u64> for IfMatch {
    fn from(revision: u64) -> Self {
        Self { revision, held: Arc::default() }
    }
}

impl MethodContext {
    /// The name of the API token that `principal` is, in a record of `tenant`. The names of the cluster's own tokens are
    /// only for callers who have `read_action` in the whole cluster.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn token_name(
        &self,
        view: &View,
        principal: &str,
        (tenant, read_action): (&str, &str),
    ) -> Result<Option<String>> {
        let Some(access) = self.context.ports.access.filled() else { return Ok(None) };
        if let Some(name) = access.token_name(view, principal, tenant)? {
            return Ok(Some(name));
        }
        let cluster = crate::Resource::cluster("cluster", "");
        let may_know =
            |_: &String| access.authorize(view, &self.principal, read_action, &cluster).is_ok();
        Ok(access.token_name(view, principal, "")?.filter(may_know))
    }

    /// Fails if `If-Match` specifies a revision other than the record's.
    ///
    /// # Errors
    /// `PRECONDITION_FAILED`.
    pub fn check_if_match(&self, revision: u64) -> Result<()> {
        let Some(IfMatch { revision: wanted, held }) = &self.if_match else { return Ok(()) };
        if *wanted != revision {
            let detail =
                format!("the record is at revision {revision}, but If-Match specifies {wanted}");
            return Err(Error::new(Code::PreconditionFailed, detail)
                .hint("read the record again and reapply your change"));
        }
        held.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Adds the consent that comes with a method and its input.
    pub(crate) fn for_method(mut self, method: &str, input: &serde_json::Value) -> Self {
        let mut review = Review::new(self.context.consent().for_call(method, input));
        review.is_real_call = !self.dry_run;
        self.context.review = Some(Arc::new(review));
        self
    }

    /// `MOD-3`, after each run of a mutation's handler.
    pub(crate) fn check_guarded(&self, tx: &Tx) -> Result<()> {
        let Some(IfMatch { revision, held }) = &self.if_match else { return Ok(()) };
        if held.swap(false, Ordering::Relaxed) || tx.is_empty() {
            return Ok(());
        }
        let detail = format!(
            "If-Match specifies revision {revision}, but this call has no record to compare it \
             with"
        );
        Err(Error::new(Code::PreconditionFailed, detail)
            .hint("nothing was changed; omit If-Match to make the call unconditionally"))
    }
}

/// Set when a run should end early. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Cancelled(Arc<AtomicBool>);

impl Cancelled {
    /// Asks the run to end.
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Whether the run should end.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// One run of a reconciler. Every transaction that it opens is fenced by its lease.
#[derive(Clone)]
pub struct ReconcileContext {
    /// The ports.
    pub context: Context,
    /// The lease that the run holds.
    pub lease: FenceCheck,
    /// The shard of the key.
    pub shard: Shard,
    /// Whether the run should end early.
    pub cancelled: Cancelled,
    /// The work row that the run is for.
    pub work: Finish,
    /// For a periodic key, the milliseconds until its next run.
    pub every_ms: Option<u64>,
    finished: Arc<AtomicBool>,
    committed_rev: Arc<AtomicU64>,
}

impl ReconcileContext {
    /// A run.
    #[must_use]
    pub fn new(
        context: Context,
        lease: FenceCheck,
        shard: Shard,
        work: Finish,
        every_ms: Option<u64>,
    ) -> Self {
        Self {
            context: context.with_consent(Consent::automatic()),
            lease,
            shard,
            cancelled: Cancelled::default(),
            work,
            every_ms,
            finished: Arc::default(),
            committed_rev: Arc::default(),
        }
    }

    /// This replica's newest view.
    #[must_use]
    pub fn view(&self) -> View {
        self.context.store.view()
    }

    /// The fence that every effect of this run carries.
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.lease.fence.map(Fence::from).unwrap_or_default()
    }

    /// Whether [`ReconcileContext::finish`] was applied.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished.load(Ordering::Acquire)
    }

    /// Runs a transaction under the lease. The work row stays.
    ///
    /// # Errors
    /// The builder's error, or the reason why the transaction was not applied. `FENCED` if the lease was lost.
    pub async fn commit(
        &self,
        mut build: impl FnMut(&mut Tx) -> Result<()> + Send,
    ) -> Result<Committed> {
        self.run(&mut build).await
    }

    /// Runs the last transaction of the run. Its writes and the completion of the work row commit together.
    ///
    /// # Errors
    /// As [`ReconcileContext::commit`].
    pub async fn finish(
        &self,
        mut build: impl FnMut(&mut Tx) -> Result<()> + Send,
    ) -> Result<Committed> {
        let committed = self
            .run(&mut |tx| {
                build(tx)?;
                match self.every_ms {
                    None => tx.finish(self.work.clone()),
                    Some(delay_ms) => tx.requeue(self.requeue(delay_ms, String::new())),
                }
                Ok(())
            })
            .await?;
        self.finished.store(true, Ordering::Release);
        Ok(committed)
    }

    /// Runs a transaction and schedules the next run after `delay_ms`, in one commit. A key that was enqueued again in
    /// the meantime runs immediately.
    ///
    /// # Errors
    /// As [`ReconcileContext::commit`].
    pub async fn go_on(
        &self,
        delay_ms: u64,
        mut build: impl FnMut(&mut Tx) -> Result<()> + Send,
    ) -> Result<Committed> {
        let committed = self
            .run(&mut |tx| {
                build(tx)?;
                tx.requeue(self.requeue(delay_ms, String::new()));
                Ok(())
            })
            .await?;
        self.finished.store(true, Ordering::Release);
        Ok(committed)
    }

    /// Delays the work row by `delay_ms`, and stores `error` for operators.
    ///
    /// # Errors
    /// As [`ReconcileContext::commit`].
    pub async fn put_off(&self, delay_ms: u64, error: &str) -> Result<Committed> {
        let committed = self
            .run(&mut |tx| {
                tx.requeue(self.requeue(delay_ms, error.to_owned()));
                Ok(())
            })
            .await?;
        self.finished.store(true, Ordering::Release);
        Ok(committed)
    }

    /// The highest revision that this run committed; 0: none.
    #[must_use]
    pub fn committed_rev(&self) -> u64 {
        self.committed_rev.load(Ordering::Acquire)
    }

    fn requeue(&self, delay_ms: u64, error: String) -> Requeue {
        let Finish { kind, key, generation } = self.work.clone();
        Requeue { kind, key, generation, delay_ms, error }
    }

    async fn run(&self, build: Build<'_>) -> Result<Committed> {
        let mut fenced = |tx: &mut Tx| {
            tx.fenced(self.lease.clone());
            tx.for_work(self.work.clone());
            build(tx)
        };
        let committed = self.context.commit_from(self.view(), &mut fenced).await?;
        self.committed_rev.fetch_max(committed.revision, Ordering::AcqRel);
        Ok(committed)
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use palisade_state::{Declared, Store, Table, memory::MemoryStore, step::StepRuntime};

    use super::*;
    use crate::module::Module;

    const OWN: Table<String, u64> = Table::new("own", &[]);
    const STRAY: Table<String, u64> = Table::new("stray", &[]);

    struct Owner;

    impl Module for Owner {
        fn name(&self) -> &'static str {
            "owner"
        }

        fn tables(&self) -> Vec<Declared> {
            vec![OWN.declared()]
        }
    }

    #[test]
    fn a_table_that_no_module_declares_is_not_written() {
        let registry = Registry::new(vec![Arc::new(Owner)]).unwrap();
        let store = Arc::new(MemoryStore::default());
        let cx = Context::new(StepRuntime::new(1), store.clone()).with_registry(&registry);
        let put = |table: &'static Table<String, u64>| {
            block_on(cx.commit(|tx| {
                tx.put(&OWN, &"k".to_owned(), &1)?;
                Ok(tx.put(table, &"k".to_owned(), &1)?)
            }))
        };
        let refused = put(&STRAY).unwrap_err();
        assert_eq!(refused.code, Code::Internal);
        let cause = refused.source.unwrap().to_string();
        assert_eq!(cause, "a transaction writes table stray, which no registered module declares");
        assert_eq!(OWN.get(&store.view(), &"k".to_owned()).unwrap(), None, "it leaves nothing");
        assert!(put(&OWN).is_ok());
    }
}
