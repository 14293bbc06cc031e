//! Methods that create and change subscriptions.

use std::sync::Arc;

use palisade_contract::{Code, Error, MethodContext, Problem, Resource, Result, id::mint};
use palisade_state::{Tx, View};
use serde_json::json;

use super::{
    CreateSubscription, OneSubscription, RotateSubscription, SubscriptionRecord,
    UpdateSubscription, not_found, responses::record,
};
use crate::{
    Sinks,
    deliver::SUBSCRIBERS,
    http::{HIDDEN_PATH, shown_url},
    plan::{Room, WAITING_BYTES_MAX, WAITING_MAX},
    records::{
        DeliveryRow, KeptEvent, PROGRESS, ProgressRow, QUEUE, SUBSCRIPTIONS, SubscriptionRow,
        key_of, waiting,
    },
    secrets::{Named, retain, sign_with, signs_already},
};

/// The maximum number of subscriptions of one tenant, or of the cluster itself.
pub(super) const SUBSCRIPTIONS_MAX: usize = 64;

/// A subscription that a method changes.
pub(super) struct Changed {
    pub row: SubscriptionRow,
    pub progress: ProgressRow,
}

impl Changed {
    pub fn new(view: &View, row: SubscriptionRow) -> Self {
        // EVT-9
        let progress = ProgressRow {
            id: row.id.clone(),
            subscription: row.rows(),
            cursor: view.last_event(),
            ..ProgressRow::default()
        };
        Self { row, progress }
    }

    pub fn read(cx: &MethodContext, tx: &mut Tx, tenant: &str, name: &str) -> Result<Self> {
        let key = key_of(tenant, name);
        let found = tx.get_versioned(&SUBSCRIPTIONS, &key)?.ok_or_else(|| not_found(name))?;
        cx.check_if_match(found.stamp.modified_rev)?;
        let progress = tx.get(&PROGRESS, &key)?.unwrap_or_default();
        Ok(Self { row: found.value, progress })
    }

    pub fn write(self, tx: &mut Tx) -> Result<SubscriptionRecord> {
        let (key, view) = (self.row.key(), tx.view().clone());
        tx.put(&SUBSCRIPTIONS, &key, &self.row)?;
        tx.put(&PROGRESS, &key, &self.progress)?;
        tx.enqueue(SUBSCRIBERS, &key)?;
        Ok(record(&view, &self.row, &self.progress, 0))
    }

    /// Retries queued events immediately, as if the receiver had just recovered.
    pub(crate) fn try_at_once(&mut self, view: &View) {
        let now = view.clock().now_ms;
        self.progress.success_at = Some(now);
        // Always change the value, even if the clock has not moved, so that a run in flight notices.
        self.progress.recovered_at = self.progress.recovered_at.max(now) + 1;
        self.progress.hold_until = 0;
        (self.progress.probes, self.progress.probe_at) = (0, 0);
    }
}

pub(super) fn told(cx: &MethodContext, tx: &mut Tx, kind: &str, row: &SubscriptionRow) {
    let data =
        json!({ "subscription": row.name, "to": row.destination(), "by": cx.principal.name });
    tx.publish(kind, &row.tenant, format!("subscription/{}", row.name), &data);
}

/// A caller who subscribes to events must have permission to read them.
pub(super) fn may_read_events(cx: &MethodContext, view: &View, tenant: &str) -> Result<()> {
    let Some(access) = cx.context.ports.access.filled() else { return Ok(()) };
    let events = Resource::of_tenant("event", "", tenant);
    access.authorize(view, &cx.principal, "compute:events:read", &events)
}

/// Rejects up front a URL that could never be sent to.
pub(super) fn may_be_sent(cx: &MethodContext, url: &str) -> Result<()> {
    let refuses = if url.contains(HIDDEN_PATH) {
        Some(format!("has {HIDDEN_PATH} in place of its path; give the whole URL"))
    } else {
        cx.context.ports.webhooks.filled().and_then(|port| port.refuses(url))
    };
    refuses.map_or(Ok(()), |message| {
        Err(Error::invalid(vec![Problem { pointer: "/url".to_owned(), message }]))
    })
}

pub(super) fn too_many(tenant: &str) -> Error {
    let whose =
        if tenant.is_empty() { "the cluster".to_owned() } else { format!("tenant {tenant}") };
    let detail = format!("{whose} has reached the limit of {SUBSCRIPTIONS_MAX} subscriptions");
    Error::new(Code::QuotaExceeded, detail)
        .hint("remove a subscription, or merge several into one; a filter can have up to 32 types")
}

pub(super) fn create(
    sinks: &Arc<Sinks>,
    cx: &MethodContext,
    tx: &mut Tx,
    input: CreateSubscription,
) -> Result<SubscriptionRecord> {
    let view = tx.view().clone();
    cx.context.ports.tenant_open(tx, &input.tenant)?;
    may_read_events(cx, &view, &input.tenant)?;
    let key = key_of(&input.tenant, &input.name);
    if tx.get(&SUBSCRIPTIONS, &key)?.is_some() {
        let detail = format!("subscription {} already exists", input.name);
        return Err(Error::new(Code::Conflict, detail)
            .hint("change it with `palisade subscription update`, or choose another name"));
    }
    let own = tx.scan(&SUBSCRIPTIONS, format!("{}/", input.tenant).as_bytes())?;
    if own.len() >= SUBSCRIPTIONS_MAX {
        return Err(too_many(&input.tenant));
    }
    if let Some(url) = &input.url {
        may_be_sent(cx, url)?;
    }
    if let Some(sink) = &input.sink
        && !sinks.find(sink)?.serves_tenants()
        && !input.tenant.is_empty()
    {
        let detail = format!("the sink {sink} takes only the cluster's own subscriptions");
        return Err(Error::new(Code::InvalidInput, detail).hint("subscribe a URL with --url"));
    }
    let mut row = SubscriptionRow {
        id: mint(&*cx.context.rt, "sub"),
        name: input.name,
        tenant: input.tenant,
        description: input.description,
        url: input.url.unwrap_or_default(),
        sink: input.sink.unwrap_or_default(),
        notifier: None,
        types: input.types,
        subjects: input.subjects,
        of_tenant: input.of_tenant,
        signing: vec![],
        next_secret: 0,
        paused: false,
        created_by: cx.principal.name.clone(),
        created_at_ms: view.clock().wall_ms,
    };
    sign(cx, tx, &mut row, (input.secret.as_deref(), input.secret_ref.as_deref()))?;
    told(cx, tx, "subscription.created", &row);
    Changed::new(&view, row).write(tx)
}

/// The signing secret in a request: either its value, or the name of an existing secret.
type Given<'a> = (Option<&'a str>, Option<&'a str>);

fn named(given: Given<'_>) -> Option<Named<'_>> {
    match given {
        (Some(text), _) => Some(Named::Own(text)),
        (None, Some(name)) => Some(Named::Reference(name)),
        (None, None) => None,
    }
}

fn sign(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &mut SubscriptionRow,
    given: Given<'_>,
) -> Result<()> {
    let by = &cx.principal.name;
    named(given).map_or(Ok(()), |named| sign_with(&cx.context, tx, row, named, by))
}

fn is_newest(
    cx: &MethodContext,
    tx: &mut Tx,
    row: &SubscriptionRow,
    given: Given<'_>,
) -> Result<bool> {
    named(given).map_or(Ok(false), |named| signs_already(&cx.context, tx, row, named))
}

/// A notifier's URL and secret are set together, by its own method.
fn refuse_notifier(row: &SubscriptionRow) -> Result<()> {
    if row.notifier.is_none() {
        return Ok(());
    }
    let detail = format!("subscription {} sends notifications, not signed webhooks", row.name);
    Err(Error::new(Code::InvalidState, detail)
        .hint("change its destination with `palisade subscription notify`"))
}

pub(super) fn update(
    cx: &MethodContext,
    tx: &mut Tx,
    input: UpdateSubscription,
) -> Result<SubscriptionRecord> {
    let view = tx.view().clone();
    let mut changed = Changed::read(cx, tx, &input.tenant, &input.subscription)?;
    cx.context.ports.tenant_open(tx, &input.tenant)?;
    may_read_events(cx, &view, &input.tenant)?;
    // A client that sends back what it has read keeps the stored URL.
    let shown = shown_url(&changed.row.url);
    if let Some(url) = input.url.filter(|url| *url != shown) {
        refuse_notifier(&changed.row)?;
        if !changed.row.sink.is_empty() {
            let message =
                "cannot be set on a sink subscription; create another subscription".to_owned();
            return Err(Error::invalid(vec![Problem { pointer: "/url".to_owned(), message }]));
        }
        may_be_sent(cx, &url)?;
        if changed.row.url != url {
            changed.row.url = url;
            changed.try_at_once(&view);
        }
    }
    let row = &mut changed.row;
    row.description = input.description.unwrap_or_else(|| row.description.clone());
    row.types = input.types.unwrap_or_else(|| row.types.clone());
    row.subjects = input.subjects.unwrap_or_else(|| row.subjects.clone());
    told(cx, tx, "subscription.updated", &changed.row);
    changed.write(tx)
}

pub(super) fn remove(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneSubscription,
) -> Result<SubscriptionRecord> {
    let Changed { mut row, progress } = Changed::read(cx, tx, &input.tenant, &input.subscription)?;
    let (key, view) = (row.key(), tx.view().clone());
    let answer = record(&view, &row, &progress, 0);
    retain(&cx.context, tx, &mut row, |_| false)?;
    // Its other rows are now unreachable, and are cleaned up within minutes.
    tx.delete(&SUBSCRIPTIONS, &key)?;
    tx.delete(&PROGRESS, &key)?;
    told(cx, tx, "subscription.removed", &row);
    Ok(answer)
}

pub(super) fn pause(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneSubscription,
) -> Result<SubscriptionRecord> {
    let mut changed = Changed::read(cx, tx, &input.tenant, &input.subscription)?;
    if !changed.row.paused {
        changed.row.paused = true;
        told(cx, tx, "subscription.paused", &changed.row);
    }
    changed.write(tx)
}

pub(super) fn resume(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneSubscription,
) -> Result<SubscriptionRecord> {
    let view = tx.view().clone();
    let mut changed = Changed::read(cx, tx, &input.tenant, &input.subscription)?;
    if changed.row.paused || changed.progress.disabled.is_some() {
        changed.row.paused = false;
        changed.progress.disabled = None;
        told(cx, tx, "subscription.resumed", &changed.row);
    }
    changed.try_at_once(&view);
    changed.write(tx)
}

/// `EVT-5` The queue capacity that a call may still use.
///
/// # Errors
/// The queue is full.
pub(super) fn has_room(view: &View, row: &SubscriptionRow) -> Result<Room> {
    let waits = waiting(view, &row.rows())?;
    // A replay may double the limit: see `plan`.
    let room = Room::beside(&waits, (2 * WAITING_MAX, 2 * WAITING_BYTES_MAX));
    if room.rows > 0 && room.bytes > 0 { Ok(room) } else { Err(full(row)) }
}

/// The error for a full delivery queue.
pub(super) fn full(row: &SubscriptionRow) -> Error {
    let detail = format!("the delivery queue of subscription {} is full", row.name);
    Error::new(Code::InvalidState, detail)
        .hint("run `palisade subscription deliveries` to see why events are queued")
}

pub(super) fn test(
    cx: &MethodContext,
    tx: &mut Tx,
    input: OneSubscription,
) -> Result<SubscriptionRecord> {
    let view = tx.view().clone();
    let mut changed = Changed::read(cx, tx, &input.tenant, &input.subscription)?;
    let row = &changed.row;
    if row.paused || changed.progress.disabled.is_some() {
        let state = if row.paused { "paused" } else { "disabled" };
        let detail = format!("subscription {} is {state}, so it delivers nothing", row.name);
        return Err(Error::new(Code::InvalidState, detail)
            .hint(format!("run `palisade subscription resume {}`", row.name)));
    }
    queue_test(cx, tx, row)?;
    if row.notifier.is_some() {
        // A test does not wait for the end of the interval.
        changed.try_at_once(&view);
        return changed.write(tx);
    }
    tx.enqueue(SUBSCRIBERS, &row.key())?;
    Ok(record(&view, row, &changed.progress, 0))
}

fn queue_test(cx: &MethodContext, tx: &mut Tx, row: &SubscriptionRow) -> Result<()> {
    has_room(tx.view(), row)?;
    let event = test_event(cx, tx.view(), row);
    let delivery = DeliveryRow {
        subscription: row.rows(),
        since_ms: event.at_ms,
        event,
        attempts: 0,
        first_at: 0,
        last_at: 0,
        due: 0,
        error: String::new(),
    };
    tx.put(&QUEUE, &delivery.key(), &delivery)?;
    Ok(())
}

pub(super) fn test_event(cx: &MethodContext, view: &View, row: &SubscriptionRow) -> KeptEvent {
    let cluster = view.formation().map_or("", |formation| formation.cluster.as_str());
    let wall_ms = view.clock().wall_ms;
    KeptEvent {
        id: mint(&*cx.context.rt, "test"),
        source: format!("/palisade/{cluster}"),
        kind: "subscription.test".to_owned(),
        tenant: row.tenant.clone(),
        subject: format!("subscription/{}", row.name),
        seq: 0,
        revision: view.revision(),
        at_ms: wall_ms,
        data: Some(json!({ "by": cx.principal.name })),
        left_out_bytes: 0,
        bytes: 0,
    }
}

pub(super) fn rotate(
    cx: &MethodContext,
    tx: &mut Tx,
    input: RotateSubscription,
) -> Result<SubscriptionRecord> {
    let view = tx.view().clone();
    let mut changed = Changed::read(cx, tx, &input.tenant, &input.subscription)?;
    cx.context.ports.tenant_open(tx, &input.tenant)?;
    refuse_notifier(&changed.row)?;
    if changed.row.url.is_empty() {
        let detail = format!(
            "subscription {} delivers to a sink, so it has no signing secret",
            input.subscription
        );
        return Err(Error::new(Code::InvalidState, detail));
    }
    let before = changed.row.signing.clone();
    let until = view.clock().now_ms + input.overlap_seconds * 1000;
    let named = (input.secret.as_deref(), input.secret_ref.as_deref());
    let overlaps = input.overlap_seconds > 0;
    let newest = before.first().map(|signing| signing.secret.clone()).unwrap_or_default();
    if is_newest(cx, tx, &changed.row, named)? {
        // The secret that it replaced keeps its existing expiry.
        retain(&cx.context, tx, &mut changed.row, |signing| {
            signing.until_ms.is_none() || (overlaps && signing.secret != newest)
        })?;
    } else {
        // Of the existing secrets, only the newest stays valid for the overlap.
        retain(&cx.context, tx, &mut changed.row, |signing| {
            overlaps && signing.until_ms.is_none()
        })?;
        if let Some(before) = changed.row.signing.first_mut() {
            before.until_ms = Some(until);
        }
        sign(cx, tx, &mut changed.row, named)?;
    }
    if changed.row.signing != before {
        told(cx, tx, "subscription.rotated", &changed.row);
    }
    changed.write(tx)
}
