//! Sending the spans of requests to a collector (OTLP over HTTP), as OpenTelemetry's environment variables say.

use palisade_cli::output::{Failure, Outcome};

/// The first of these that is set turns it on.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// Runs `work` while spans are sent, on a thread of their own and from a bounded queue, and sends the last ones then. Not to be
/// called within a runtime.
///
/// # Errors
/// The variables cannot be used, or those of `work`.
pub(crate) fn exported_during(work: impl FnOnce() -> Outcome) -> Outcome {
    let set = |name| Some((name, std::env::var(name).ok().filter(|text| !text.is_empty())?));
    let is_off = set("OTEL_SDK_DISABLED").is_some_and(|(_, is)| is.eq_ignore_ascii_case("true"));
    let Some((variable, url)) = ENDPOINTS.into_iter().find_map(set).filter(|_| !is_off) else {
        return work();
    };
    if !reqwest::Url::parse(&url).is_ok_and(|url| matches!(url.scheme(), "http" | "https")) {
        return Err(Failure::usage(format!("{variable} is not an http:// or https:// URL"))
            .hint("set it to the collector's OTLP/HTTP endpoint, such as http://127.0.0.1:4318, or unset it"));
    }
    export(variable, work)
}

#[cfg(feature = "otel")]
fn export(variable: &str, work: impl FnOnce() -> Outcome) -> Outcome {
    use opentelemetry::KeyValue;
    use opentelemetry_sdk::{Resource, trace::SdkTracerProvider};

    // The exporter makes its own client. An error says that there is a provider already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let exporter = opentelemetry_otlp::SpanExporter::builder().with_http().build();
    let exporter = exporter.map_err(|error| {
        Failure::usage(format!("cannot export spans to the endpoint in {variable}: {error}"))
            .hint("check the OTEL_EXPORTER_OTLP_… variables; the protocol is http/protobuf")
    })?;
    let name = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "palisade".to_owned());
    let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
    let resource = Resource::builder().with_service_name(name).with_attribute(version).build();
    let provider =
        SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
    opentelemetry::global::set_tracer_provider(provider.clone());
    tracing::info!(variable, "exporting request spans to a collector");
    let ended = work();
    if let Err(error) = provider.shutdown() {
        tracing::warn!(%error, "the last spans were not exported");
    }
    ended
}

#[cfg(not(feature = "otel"))]
fn export(variable: &str, work: impl FnOnce() -> Outcome) -> Outcome {
    tracing::warn!(
        variable,
        "spans are not exported: this binary was built without the `otel` feature"
    );
    work()
}
