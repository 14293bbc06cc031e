//! OTLP over HTTP, with binary protobuf.

use std::{collections::VecDeque, time::Duration};

use opentelemetry_proto::tonic::{
    collector::logs::v1::{ExportLogsServiceRequest, ExportLogsServiceResponse},
    common::v1::{AnyValue, KeyValue, any_value::Value},
    logs::v1::{LogRecord, ResourceLogs, ScopeLogs},
    resource::v1::Resource,
};
use palisade_history_wire::shipping::{self, Destination, Endpoint};
use prost::Message;
use reqwest::{
    Client, Response, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER},
};

use super::{
    queue::Batch,
    sink::{Failure, Outcome},
    source::stream,
};
use crate::{
    driver::SecretValue,
    features::logs::{
        archive::{Kept, Owner},
        lines::Line,
    },
    port::Rt,
};

/// No OTLP receiver returns more.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// Enough to find a few bad lines in the largest batch. A batch of nothing but bad lines must not take for ever.
const SPLITS_MAX: usize = 40;

fn string(text: impl Into<String>) -> AnyValue {
    AnyValue { value: Some(Value::StringValue(text.into())) }
}

/// The attributes that have a value.
fn attributes(all: &[(&str, &str)]) -> Vec<KeyValue> {
    let attribute = |&(key, value): &(&str, &str)| KeyValue {
        key: key.to_owned(),
        value: Some(string(value)),
        ..KeyValue::default()
    };
    all.iter().filter(|(_, value)| !value.is_empty()).map(attribute).collect()
}

fn resource(log: &Kept, node: &str) -> Resource {
    let attributes = attributes(&[
        ("service.name", &log.owner.workload),
        ("service.namespace", &log.owner.tenant),
        ("service.instance.id", &log.id),
        ("host.name", node),
        ("palisade.tenant", &log.owner.tenant),
        ("palisade.app", &log.owner.app),
        ("palisade.workload", &log.owner.workload),
        ("palisade.instance", &log.owner.name),
        ("palisade.node", node),
    ]);
    Resource { attributes, ..Resource::default() }
}

fn record(line: &Line, now_ms: u64) -> LogRecord {
    let partial = if line.partial { "true" } else { "" };
    LogRecord {
        time_unix_nano: line
            .at_ms
            .saturating_mul(1_000_000)
            .saturating_add(line.ordinal.min(999_999).into()),
        body: Some(string(String::from_utf8_lossy(&line.text))),
        attributes: attributes(&[("log.iostream", stream(line)), ("palisade.partial", partial)]),
        observed_time_unix_nano: now_ms.saturating_mul(1_000_000),
        ..LogRecord::default()
    }
}

pub(super) struct Otlp {
    rt: Rt,
    client: Client,
    url: String,
    node: String,
}

impl Otlp {
    pub fn new(
        rt: &Rt,
        endpoint: &Endpoint,
        tls: rustls::ClientConfig,
        (to, authorization): (&Destination, Option<&SecretValue>),
        node: &str,
    ) -> Result<Self, String> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        for text in &to.headers {
            let (name, value) = shipping::header(text).map_err(|why| format!("a header {why}"))?;
            headers.append(name, value);
        }
        if let Some(secret) = authorization {
            let mut value = HeaderValue::from_bytes(secret.reveal().trim_ascii()).map_err(
                |_| "the secret for the Authorization header must be one line, such as `Bearer TOKEN`",
            )?;
            value.set_sensitive(true);
            let name = to.auth_header.as_deref().map_or(Ok(AUTHORIZATION), shipping::header_name);
            headers.insert(name.map_err(|why| format!("the secret's header {why}"))?, value);
        }
        let client = palisade_https::outgoing(tls)
            .default_headers(headers)
            .build()
            .map_err(|error| format!("cannot create an HTTP client: {error}"))?;
        Ok(Self { rt: rt.clone(), client, url: endpoint.url.clone(), node: node.to_owned() })
    }

    fn encode(&self, lines: &[(&Kept, &Line)]) -> Vec<u8> {
        let now_ms = self.rt.wall_ms();
        let resource_logs = lines.chunk_by(|a, b| std::ptr::eq(a.0, b.0)).map(|same| {
            let log_records = same.iter().map(|(_, line)| record(line, now_ms)).collect();
            let resource = Some(resource(same[0].0, &self.node));
            let scope_logs = vec![ScopeLogs { log_records, ..ScopeLogs::default() }];
            ResourceLogs { resource, scope_logs, ..ResourceLogs::default() }
        });
        ExportLogsServiceRequest { resource_logs: resource_logs.collect() }.encode_to_vec()
    }

    async fn post(&self, body: Vec<u8>) -> Result<Response, Failure> {
        self.client.post(&self.url).body(body).send().await.map_err(Failure::of)
    }

    /// After a 400 it sends the batch in halves, so that a bad line takes few others with it.
    pub async fn send(&self, batch: &Batch) -> Result<Outcome, Failure> {
        let mut all = Vec::new();
        for (log, lines) in &batch.parts {
            all.extend(lines.iter().map(|line| (&**log, line)));
        }
        let (mut waiting, mut splits, mut rejected) = (VecDeque::from([&all[..]]), 0, 0);
        while let Some(lines) = waiting.pop_front() {
            match self.try_send(lines, splits == 0).await? {
                Some(Outcome::Taken { rejected: more }) => rejected += more,
                Some(Outcome::TooLarge) => return Ok(Outcome::TooLarge),
                None if lines.len() > 1 && splits < SPLITS_MAX => {
                    splits += 1;
                    waiting.extend(lines.chunks(lines.len().div_ceil(2)));
                }
                None => rejected += lines.len() as u64,
            }
        }
        Ok(Outcome::Taken { rejected })
    }

    /// `None` if the receiver refuses some of these lines.
    ///
    /// OTLP retries only 429, 502, 503 and 504. This retries every status that is not about the lines themselves, so that
    /// an expired token or a wrong path loses nothing.
    async fn try_send(
        &self,
        lines: &[(&Kept, &Line)],
        is_first: bool,
    ) -> Result<Option<Outcome>, Failure> {
        let response = self.post(self.encode(lines)).await?;
        let status = response.status();
        if status.is_success() {
            if header(&response, &CONTENT_TYPE).starts_with("text/html") {
                return Err("it returned a web page; check the address".to_owned().into());
            }
            return Ok(Some(Outcome::Taken { rejected: rejected(response).await? }));
        }
        let retry_after = self.retry_after(header(&response, &RETRY_AFTER)).unwrap_or_default();
        drop(response);
        let advice = match status.as_u16() {
            400 if !is_first || self.accepts(self.notice(), status).await? => return Ok(None),
            413 if self.accepts(Vec::new(), status).await? => return Ok(Some(Outcome::TooLarge)),
            400 => "; check whether it expects https, or a header",
            401 | 403 => "; check the secret of --ship-auth-secret",
            300..=399 | 404 | 405 | 415 => "; check the address, which must accept OTLP over HTTP",
            _ => "",
        };
        Err(Failure { why: format!("it returned {status}{advice}"), retry_after })
    }

    /// A request with one line of the agent's own, which any working receiver takes.
    fn notice(&self) -> Vec<u8> {
        let owner = Owner { workload: "palisade-agent".to_owned(), ..Owner::default() };
        let log =
            Kept { id: String::new(), dir: Default::default(), owner: owner.into(), is_live: true };
        let text = b"the receiver refused log lines from this node; some may be missing".to_vec();
        self.encode(&[(
            &log,
            &Line { at_ms: self.rt.wall_ms(), stderr: true, text, ..Line::default() },
        )])
    }

    /// Whether a harmless request gets past what refused a batch, so that the batch's lines were the cause.
    async fn accepts(&self, request: Vec<u8>, refusal: StatusCode) -> Result<bool, Failure> {
        let status = self.post(request).await?.status();
        Ok(status != refusal && (status.is_success() || status.is_client_error()))
    }

    /// Reads seconds or a date.
    fn retry_after(&self, text: &str) -> Option<Duration> {
        text.parse().ok().map(Duration::from_secs).or_else(|| {
            let at = jiff::fmt::rfc2822::parse(text).ok()?.timestamp().as_millisecond();
            u64::try_from(at).ok()?.checked_sub(self.rt.wall_ms()).map(Duration::from_millis)
        })
    }
}

fn header<'a>(response: &'a Response, name: &HeaderName) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// The number of lines that a successful response rejects. Some receivers send an empty or a JSON body.
async fn rejected(mut response: Response) -> Result<u64, Failure> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(Failure::of)? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err("its response is larger than 64 KiB; check the address".to_owned().into());
        }
        body.extend_from_slice(&chunk);
    }
    let partial =
        ExportLogsServiceResponse::decode(body.as_slice()).ok().and_then(|all| all.partial_success);
    Ok(partial.map_or(0, |partial| u64::try_from(partial.rejected_log_records).unwrap_or(0)))
}
