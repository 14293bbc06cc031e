//! `palisade top --since`: usage over a period, as a chart for each measure and a row for each instance.

use jiff::Timestamp;
use palisade_client::Record;
use palisade_history::api::{UsageHistory, UsagePoint};

use crate::output::{self, Format, Outcome, Table, human, shown};

/// The most characters in a chart.
const WIDTH: u64 = 40;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A field of a point.
#[derive(Clone, Copy)]
struct Measure {
    read: fn(&UsagePoint) -> Option<f64>,
    show: fn(f64) -> String,
}

const CPU: Measure =
    Measure { read: |point| Some(point.cpu_milli? as f64), show: |milli| format!("{milli:.0}m") };
const MEMORY: Measure = Measure {
    read: |point| Some(point.memory_bytes? as f64),
    show: |bytes| human::bytes(bytes as u64),
};
const PEAK: Measure = Measure { read: |point| Some(point.memory_peak_bytes? as f64), ..MEMORY };
const RECEIVED: Measure = Measure {
    read: |point| Some(point.received_bytes_per_second? as f64),
    show: |bytes| format!("{}/s", human::bytes(bytes as u64)),
};
const SENT: Measure =
    Measure { read: |point| Some(point.sent_bytes_per_second? as f64), ..RECEIVED };
const REQUESTS: Measure =
    Measure { read: |point| point.requests_per_second, show: |rate| format!("{rate:.1}/s") };

impl Measure {
    fn values(self, points: &[UsagePoint]) -> impl Iterator<Item = f64> + Clone {
        points.iter().filter_map(move |point| (self.read)(point))
    }

    fn average(self, points: &[UsagePoint]) -> String {
        let count = self.values(points).count() as f64;
        let sum = self.values(points).reduce(|a, b| a + b);
        sum.map(|sum| (self.show)(sum / count)).unwrap_or_default()
    }

    fn highest(self, points: &[UsagePoint]) -> String {
        self.values(points).reduce(f64::max).map(self.show).unwrap_or_default()
    }

    /// Each bar is the highest value in its part of the period, on a scale from 0. A dot means no samples.
    fn chart(self, history: &UsageHistory, points: &[UsagePoint]) -> String {
        let ms = |time: &str| {
            time.parse::<Timestamp>().map_or(0, |time| time.as_millisecond().unsigned_abs())
        };
        let (since_ms, step_ms) = (ms(&history.since), history.step_seconds.max(1) * 1000);
        let step = |at_ms: u64| at_ms.saturating_sub(since_ms) / step_ms;
        let last = points.last().map_or(0, |point| step(point.at_ms));
        let steps = step(ms(&history.until)).max(last + 1);
        let width = steps.min(WIDTH);
        let mut bars: Vec<Option<f64>> = vec![None; width as usize];
        for point in points {
            let at = (step(point.at_ms) * width / steps).min(width - 1) as usize;
            bars[at] = bars[at].into_iter().chain((self.read)(point)).reduce(f64::max);
        }
        let highest = self.values(points).fold(f64::MIN_POSITIVE, f64::max);
        let bar = |value: f64| BARS[((value / highest * 7.0).round() as usize).min(7)];
        bars.into_iter().map(|value| value.map_or('·', bar)).collect()
    }
}

fn charts(history: &UsageHistory, title: &'static str, points: &[UsagePoint]) -> Table {
    let mut table = Table::new(&[title, "AVERAGE", "HIGHEST", "LAST", "HISTORY"]);
    for (name, measure) in [
        ("CPU", CPU),
        ("Memory", MEMORY),
        ("Net in", RECEIVED),
        ("Net out", SENT),
        ("Requests", REQUESTS),
    ] {
        if let Some(last) = measure.values(points).last() {
            let (average, highest) = (measure.average(points), measure.highest(points));
            let chart = measure.chart(history, points);
            table.row(vec![name.to_owned(), average, highest, (measure.show)(last), chart]);
        }
    }
    table
}

/// A time to the second, in UTC.
fn time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map(|time| time.strftime("%m-%d %H:%M:%S").to_string()).unwrap_or_default()
}

fn instances(history: &UsageHistory, wide: bool) -> Table {
    let mut header = vec!["INSTANCE", "NODE", "FROM", "TO", "CPU", "CPU-MAX"];
    header.extend(["MEMORY", "MEMORY-PEAK", "REQUESTS", "RESTARTS"]);
    header.extend(["TENANT", "ID"].into_iter().filter(|_| wide));
    let mut table = Table::new(&header);
    for instance in &history.instances {
        let points = &instance.points;
        let at = |point: Option<&UsagePoint>| point.map_or(0, |point| point.at_ms);
        let mut row = vec![
            instance.name.clone(),
            instance.node_name.clone(),
            time(at(points.first())),
            time(at(points.last()) + history.step_seconds * 1000),
            CPU.average(points),
            CPU.highest(points),
            MEMORY.average(points),
            PEAK.highest(points),
            REQUESTS.average(points),
            points.iter().map(|point| point.restarts).sum::<u64>().to_string(),
        ];
        row.extend([instance.tenant.clone(), instance.id.to_string()].into_iter().filter(|_| wide));
        table.row(row);
    }
    table
}

fn page(history: &UsageHistory, wide: bool) -> String {
    let machine = history.node.as_ref().map_or(&[][..], |node| &node.points);
    let total = &history.total;
    let tables = [
        (!machine.is_empty()).then(|| charts(history, "NODE", machine)),
        (machine.is_empty() && !total.is_empty()).then(|| charts(history, "TOTAL", total)),
        (!total.is_empty()).then(|| instances(history, wide)),
    ];
    tables.into_iter().flatten().map(|table| table.render()).collect::<Vec<_>>().join("\n")
}

/// Prints the response of `usage.history`.
pub(super) fn print(format: Format, history: &Record<UsageHistory>) -> Outcome {
    if matches!(format, Format::Json | Format::Yaml) {
        output::data(output::render_value(format, &history.body)?.as_bytes())?;
    } else if format == Format::Name {
        let names = history.instances.iter().map(|one| format!("instance/{}\n", one.id));
        output::data(names.collect::<String>().as_bytes())?;
    } else {
        let (since, until) = (&history.since, &history.until);
        let step = palisade_values::duration::exact(history.step_seconds * 1000);
        let page = page(history, format == Format::Wide);
        output::say(match page.is_empty() {
            true => format!("no samples from {since} to {until}; nodes take one every 10s"),
            false => format!("from {since} to {until}, in steps of {step}"),
        });
        output::data(page.as_bytes())?;
    }
    for one in &history.missing {
        output::warn(
            output::Harmless,
            format!("node {}: {}", shown(&one.node), shown(&one.reason)),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_period_has_charts_with_gaps_and_a_row_for_each_instance() {
        let points = json!([
            {"atMs": 0, "cpuMilli": 0, "memoryBytes": 1024, "memoryPeakBytes": 4096, "restarts": 0},
            {"atMs": 10_000, "cpuMilli": 700, "memoryBytes": 1024, "restarts": 2},
            {"atMs": 30_000, "cpuMilli": 200, "memoryBytes": 1024, "restarts": 1},
        ]);
        let history = json!({
            "since": "1970-01-01T00:00:00Z", "until": "1970-01-01T00:00:45Z", "stepSeconds": 10,
            "total": points, "instances": [{"name": "web-1", "nodeName": "a", "points": points}],
        });
        insta::assert_snapshot!(page(&crate::samples::sample(history), false), @r"
        TOTAL   AVERAGE  HIGHEST  LAST   HISTORY
        CPU     300m     700m     200m   ▁█·▃
        Memory  1 KiB    1 KiB    1 KiB  ██·█

        INSTANCE  NODE  FROM            TO              CPU   CPU-MAX  MEMORY  MEMORY-PEAK  REQUESTS  RESTARTS
        web-1     a     01-01 00:00:00  01-01 00:00:40  300m  700m     1 KiB   4 KiB        -         3
        ");
        assert_eq!(page(&crate::samples::sample(json!({"stepSeconds": 10})), false), "");
    }
}
