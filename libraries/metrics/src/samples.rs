//! The values of one scrape.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet},
    metrics::MetricType,
    registry::Registry,
};

use crate::Format;

/// The metrics of one scrape.
#[derive(Debug, Default)]
pub struct Samples(Vec<Metric>);

/// One metric and its series.
#[derive(Debug)]
pub struct Metric {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Vec<(&'static str, String)>, f64)>,
}

impl Samples {
    /// Starts a gauge. `help` is one line without quotes or backslashes.
    pub fn gauge(&mut self, name: &'static str, help: &'static str) -> &mut Metric {
        self.0.push_mut(Metric { name, help, kind: MetricType::Gauge, series: Vec::new() })
    }

    /// Starts a counter. The suffix `_total` is added to its name.
    pub fn counter(&mut self, name: &'static str, help: &'static str) -> &mut Metric {
        self.0.push_mut(Metric { name, help, kind: MetricType::Counter, series: Vec::new() })
    }

    pub(crate) fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// The value of a series, given all its labels in order.
    #[must_use]
    pub fn value(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let mut series = self.0.iter().find(|metric| metric.name == name)?.series.iter();
        let found = series.find(|(own, _)| {
            own.iter().map(|(key, value)| (*key, value.as_str())).eq(labels.iter().copied())
        });
        found.map(|(_, value)| *value)
    }

    /// Encodes them as a whole response.
    ///
    /// # Errors
    /// They cannot be encoded.
    pub fn into_body(self, format: Format) -> Result<String, fmt::Error> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        format.encode(&registry)
    }
}

impl Metric {
    /// Adds the only series, which has no labels.
    pub fn set(&mut self, value: f64) {
        self.add(&[], value);
    }

    /// Adds a series.
    pub fn add(&mut self, labels: &[(&'static str, &str)], value: f64) {
        let labels = labels.iter().map(|(key, value)| (*key, (*value).to_owned()));
        self.series.push((labels.collect(), value));
    }

    /// Adds one series for each of `known`, with the number of times that it occurs in `found`. Zeros are included, so that
    /// a series does not come and go.
    pub fn count<T: PartialEq>(
        &mut self,
        label: &'static str,
        known: &[(T, &str)],
        found: impl IntoIterator<Item = T>,
    ) {
        let mut counts = vec![0_u32; known.len()];
        for one in found {
            if let Some(at) = known.iter().position(|(value, _)| *value == one) {
                counts[at] += 1;
            }
        }
        for ((_, name), count) in known.iter().zip(counts) {
            self.add(&[(label, name)], count.into());
        }
    }
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for Metric { name, help, kind, series } in &self.0 {
            if series.is_empty() {
                continue;
            }
            let mut metric = encoder.encode_descriptor(name, help, None, *kind)?;
            for (labels, value) in series {
                let mut sample = metric.encode_family(labels)?;
                match kind {
                    MetricType::Counter => {
                        sample.encode_counter::<NoLabelSet, _, f64>(value, None)?
                    }
                    _ => sample.encode_gauge(value)?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Samples {
        let mut samples = Samples::default();
        samples.counter("calls", "Calls.").add(&[("by", "a\"\\\nb")], 2.0);
        samples.gauge("none", "Nothing.");
        samples.gauge("pets", "Pets.").count("kind", &[(1, "cat"), (2, "dog")], [2, 2]);
        samples.gauge("size", "Size.").set(0.5);
        samples
    }

    #[test]
    fn both_formats_escape_labels_and_keep_zeros() {
        let rest = "calls_total{by=\"a\\\"\\\\\\nb\"} 2.0\n# HELP pets Pets.\n# TYPE pets gauge\n\
                    pets{kind=\"cat\"} 0.0\npets{kind=\"dog\"} 2.0\n\
                    # HELP size Size.\n# TYPE size gauge\nsize 0.5\n";
        assert_eq!(
            example().into_body(Format::Text).unwrap(),
            format!("# HELP calls_total Calls.\n# TYPE calls_total counter\n{rest}")
        );
        assert_eq!(
            example().into_body(Format::OpenMetrics).unwrap(),
            format!("# HELP calls Calls.\n# TYPE calls counter\n{rest}# EOF\n")
        );
    }
}
