//! Exports the spans of requests to a collector (OTLP over HTTP), as OpenTelemetry's environment variables say. An
//! invalid variable causes a warning, and never stops the replica.

use palisade_cli::output::Outcome;

/// The first of these that is set turns it on.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// Runs `work` while spans are sent, on a thread of their own and from a bounded queue, and then sends the last ones.
/// Do not call it within a runtime.
///
/// # Errors
/// Those of `work`.
pub(crate) fn exported_during(work: impl FnOnce() -> Outcome) -> Outcome {
    match endpoint_variable() {
        Some(variable) => export(variable, work),
        None => work(),
    }
}

/// The variable that names the collector, if spans are to be exported.
fn endpoint_variable() -> Option<&'static str> {
    let set = |name| Some((name, std::env::var(name).ok().filter(|text| !text.is_empty())?));
    if set("OTEL_SDK_DISABLED").is_some_and(|(_, is)| is.eq_ignore_ascii_case("true")) {
        return None;
    }
    for (name, value) in std::env::vars_os() {
        let variable = name.to_string_lossy();
        // Without it, the exporter could use another endpoint or omit the credentials.
        if variable.starts_with("OTEL_") && value.to_str().is_none() {
            tracing::warn!(%variable, "spans are not exported: the variable is not valid UTF-8");
            return None;
        }
    }
    let (variable, url) = ENDPOINTS.into_iter().find_map(set)?;
    if !reqwest::Url::parse(&url).is_ok_and(|url| matches!(url.scheme(), "http" | "https")) {
        tracing::warn!(
            variable,
            "spans are not exported: set the variable to the collector's OTLP/HTTP endpoint, such as \
             http://127.0.0.1:4318"
        );
        return None;
    }
    Some(variable)
}

/// The SDK's batch settings, within bounds: it allocates the whole queue at once, and spins without a delay.
#[cfg(feature = "otel")]
fn batching() -> opentelemetry_sdk::trace::BatchConfig {
    let setting = |variable: &str, max: u32, default: u32| {
        let text = std::env::var(variable).unwrap_or_default();
        let value = text.trim().parse().ok().filter(|value| (1..=max).contains(value));
        if value.is_none() && !text.is_empty() {
            tracing::warn!(
                variable,
                default,
                max,
                "ignoring a value that is not from 1 to the maximum"
            );
        }
        value.unwrap_or(default)
    };
    let queue = setting("OTEL_BSP_MAX_QUEUE_SIZE", 1 << 18, 2048);
    let batch = setting("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 1 << 18, 512);
    let delay_ms = setting("OTEL_BSP_SCHEDULE_DELAY", 3_600_000, 5000);
    opentelemetry_sdk::trace::BatchConfigBuilder::default()
        .with_max_queue_size(queue as usize)
        .with_max_export_batch_size(batch.min(queue) as usize)
        .with_scheduled_delay(std::time::Duration::from_millis(delay_ms.into()))
        .build()
}

#[cfg(feature = "otel")]
fn export(variable: &str, work: impl FnOnce() -> Outcome) -> Outcome {
    use opentelemetry::KeyValue;
    use opentelemetry_sdk::{
        Resource,
        trace::{BatchSpanProcessor, SdkTracerProvider},
    };

    // The exporter creates its own client. An error means that there is a provider already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let exporter = match opentelemetry_otlp::SpanExporter::builder().with_http().build() {
        Ok(exporter) => exporter,
        Err(error) => {
            tracing::warn!(%error, "spans are not exported: check the OTEL_EXPORTER_OTLP_* variables");
            return work();
        }
    };
    let name = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "palisade".to_owned());
    let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
    let resource = Resource::builder().with_service_name(name).with_attribute(version).build();
    let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batching()).build();
    let provider =
        SdkTracerProvider::builder().with_span_processor(processor).with_resource(resource).build();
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
