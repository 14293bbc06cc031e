//! Live pages. A page's URL, requested as an event stream, renders the page again when the replica's state changes, and
//! sends it if it differs. The session is checked again each time.

use std::time::Duration;

use futures::stream;
use http::{HeaderName, StatusCode, header};
use palisade_contract::{Code, Result};
use serde_json::Value;

use crate::{
    format::visible,
    layout, pages,
    respond::{self, Response},
    visit::Visit,
};

pub(crate) const MEDIA: &str = "text/event-stream";
const SIGNED_OUT: &str = "event: signed-out\ndata:\n\n";
const UNCHANGED: &str = "event: alive\ndata:\n\n";

/// How often the revision is compared.
const POLL: Duration = Duration::from_millis(50);
/// Ages, liveness and leadership change without a revision.
const REFRESH: Duration = Duration::from_secs(1);
/// After rendering, a stream pauses this many times as long as that took.
const PAUSE_FACTOR: u32 = 3;

struct Live {
    visit: Visit,
    sent: Option<String>,
    pause: Duration,
}

pub(crate) fn signed_out() -> Response {
    respond::bytes(StatusCode::OK, MEDIA, SIGNED_OUT)
}

pub(crate) fn stream(visit: Visit) -> Result<Response> {
    let (api, principal) = (visit.api.clone(), visit.principal.name.clone());
    let live = Live { visit, sent: None, pause: Duration::ZERO };
    let events = stream::unfold(Some(live), |live| async move {
        let mut live = live?;
        Some(match live.next().await {
            Ok(event) => (Ok(event.into_bytes()), Some(live)),
            Err(error) if error.code == Code::Unauthenticated => (Ok(SIGNED_OUT.into()), None),
            Err(error) => (Err(error), None),
        })
    });
    let mut response = Response::new(api.stream(&principal, Box::pin(events))?);
    respond::set(&mut response, header::CONTENT_TYPE, MEDIA);
    // For nginx.
    respond::set(&mut response, HeaderName::from_static("x-accel-buffering"), "no");
    Ok(response)
}

impl Live {
    async fn next(&mut self) -> Result<String> {
        let context = self.visit.context().clone();
        let rt = &context.rt;
        if self.sent.is_some() {
            let due = rt.now() + REFRESH;
            rt.sleep(self.pause.max(POLL)).await;
            while context.store.view().revision() == self.visit.view.revision() && rt.now() < due {
                rt.sleep(POLL).await;
            }
            let Visit { console, api, session, at, default_tenant, .. } = self.visit.clone();
            self.visit = Visit::begin(console, api, session, at, default_tenant).await?;
        }
        let began = rt.now();
        let page = pages::render(&self.visit).await;
        let html = visible(layout::main(&self.visit, &page).into_string());
        self.pause = rt.now().saturating_sub(began) * PAUSE_FACTOR;
        if self.sent.as_ref() == Some(&html) {
            return Ok(UNCHANGED.to_owned());
        }
        let event = format!("event: page\ndata: {}\n\n", Value::from(html.as_str()));
        self.sent = Some(html);
        Ok(event)
    }
}
