//! Pages of events and of audit records, which are numbered. A tenant's numbers have gaps.

use std::time::Duration;

use futures::FutureExt as _;
use maud::{Markup, html};
use palisade_client::edge;
use palisade_contract::{
    Endpoint, Error,
    api::{AuditEntry, EventRecord, LIST_AUDIT, LIST_EVENTS, ListRecords, NumberedPage},
};

use crate::{
    cache::Scan,
    visit::{Fetched, PAGE_SIZE, Visit},
};

/// How often the oldest record is looked for.
const OLDEST_EVERY: Duration = Duration::from_secs(30);

pub(super) trait Numbered: Send + Sized + 'static {
    fn endpoint() -> Endpoint<ListRecords, NumberedPage<Self>>;

    fn seq(&self) -> u64;
}

impl Numbered for EventRecord {
    fn endpoint() -> Endpoint<ListRecords, NumberedPage<Self>> {
        LIST_EVENTS
    }

    fn seq(&self) -> u64 {
        self.seq
    }
}

impl Numbered for AuditEntry {
    fn endpoint() -> Endpoint<ListRecords, NumberedPage<Self>> {
        LIST_AUDIT
    }

    fn seq(&self) -> u64 {
        self.seq
    }
}

/// The newest records, or those that precede the URL's `before`, and links to other pages.
pub(super) async fn page<T: Numbered>(visit: &Visit) -> Fetched<(Vec<T>, Markup)> {
    let before = visit.at.param("before").parse::<u64>().ok();
    // One more than a page shows whether an older page exists.
    let request = ListRecords { before, limit: Some(PAGE_SIZE as u64 + 1), ..Default::default() };
    let mut records = visit.query(T::endpoint(), &request).await?.items;
    let is_cut = records.len() > PAGE_SIZE;
    if is_cut {
        records.remove(0);
    }

    let first = records.first().map_or(u64::MAX, T::seq);
    let has_older = is_cut || (before.is_none() && history_precedes::<T>(visit, first).await);
    let links = html! {
        div.pager {
            @if before.is_some() { a.button href=(visit.at.with(&[("before", "")])) { "Newest" } }
            @if has_older { a.button href=(visit.at.with(&[("before", &first.to_string())])) { "Older" } }
        }
    };
    Ok((records, links))
}

/// The newest page comes from memory. For a tenant, the search of the history can be too slow for each update of it.
async fn history_precedes<T: Numbered>(visit: &Visit, first: u64) -> bool {
    let scan = Scan {
        method: T::endpoint().id,
        every: OLDEST_EVERY,
        run: |visit, _| oldest::<T>(visit).boxed(),
    };
    let latest = scan.latest(visit).await;
    latest.is_some_and(|scan| matches!(*scan.result, Ok(Some(oldest)) if oldest < first))
}

async fn oldest<T: Numbered>(visit: Visit) -> Fetched<Option<u64>> {
    let request = ListRecords { from: Some(0), limit: Some(1), ..Default::default() };
    // Reading the history needs the runtime, which the scan's thread lacks.
    let reading = edge::spawn(async move { visit.query(T::endpoint(), &request).await });
    let page = reading.await.map_err(Error::internal)??;
    Ok(page.items.first().map(T::seq))
}
