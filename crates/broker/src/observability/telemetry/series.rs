//! Aggregates pushed metrics for `/metrics`, by metric name, client ID and client software.
//!
//! **Invariant:** there are at most [`SERIES_MAX`] series, built from at most [`READINGS_MAX`] readings.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Weak;

use klamm_protocol::ids::Uuid;
use klamm_protocol::otlp;
use klamm_protocol::time::MonoMs;

use crate::observability::exposition::{Exposition, OTHER, label};

const SERIES_MAX: usize = 1_000;
/// The number of series that may carry a client's own labels. The rest are reserved for the label `other`.
const OWN_SERIES_MAX: usize = 750;
/// This many readings take about 10 MiB.
const READINGS_MAX: usize = 100_000;
const SWEEP_INTERVAL_MS: u64 = 10_000;

/// The values of one push, keyed by whether they are deltas and by name.
pub(crate) struct PushedMetrics(BTreeMap<(bool, String), Vec<f64>>);

impl PushedMetrics {
    pub(crate) fn decode(data: &[u8], is_wanted: impl Fn(&str) -> bool) -> Result<Self, otlp::Malformed> {
        let mut values = BTreeMap::<_, Vec<_>>::new();
        otlp::read(data, |point| {
            if values.len() < SERIES_MAX && is_wanted(point.name) {
                values.entry((point.is_delta, label(point.name).to_owned())).or_default().push(point.value);
            }
        })?;
        Ok(Self(values))
    }
}

/// All series, keyed by whether they are counters and by their labels.
#[derive(Default)]
pub(crate) struct TelemetrySeries {
    by_labels: BTreeMap<(bool, [String; 3]), Series>,
    reading_count: usize,
    dropped_count: u64,
    last_sweep: MonoMs,
}

#[derive(Default)]
struct Series {
    /// The running total, if the series is a counter.
    total: f64,
    /// The latest reading of each client instance, if the series is a gauge.
    readings: BTreeMap<Uuid, Reading>,
    expires_at: MonoMs,
}

struct Reading {
    value: f64,
    expires_at: MonoMs,
    connection: Weak<dyn Any + Send + Sync>,
}

impl TelemetrySeries {
    /// Records one push. `client` holds the client ID and the software name. Gauge readings count during
    /// `validity`, and only while `connection` is open.
    pub(crate) fn record(
        &mut self,
        id: Uuid,
        client: [&str; 2],
        pushed: PushedMetrics,
        connection: Weak<dyn Any + Send + Sync>,
        validity: Range<MonoMs>,
    ) {
        if validity.start.since_ms(self.last_sweep) >= SWEEP_INTERVAL_MS {
            self.sweep(validity.start);
        }

        for ((is_counter, name), values) in pushed.0 {
            let key = |[client_id, software]: [&str; 2]| {
                (is_counter, [&*name, client_id, software].map(|text| label(text).to_owned()))
            };
            let mut keys = [(client, OWN_SERIES_MAX), ([OTHER; 2], SERIES_MAX)]
                .into_iter()
                .map(|(client, max)| (key(client), max));
            let Some((key, _)) =
                keys.find(|(key, max)| self.by_labels.len() < *max || self.by_labels.contains_key(key))
            else {
                self.dropped_count += 1;
                continue;
            };

            let series = self.by_labels.entry(key).or_default();
            series.expires_at = series.expires_at.max(validity.end);
            if is_counter {
                series.total += values.iter().sum::<f64>().max(0.0);
            } else if self.reading_count < READINGS_MAX || series.readings.contains_key(&id) {
                let reading = Reading {
                    value: aggregate(&name, values.into_iter()),
                    expires_at: validity.end,
                    connection: connection.clone(),
                };
                self.reading_count += usize::from(series.readings.insert(id, reading).is_none());
            } else {
                self.dropped_count += 1;
            }
        }
    }

    pub(crate) fn render(&mut self, out: &mut Exposition, now: MonoMs) {
        self.sweep(now);

        for (is_counter, family, kind, suffix) in
            [(false, "telemetry_gauge", "gauge", ""), (true, "telemetry_counter", "counter", "_total")]
        {
            out.family(family, kind, "Metrics pushed by clients (KIP-714)");
            for ((_, [name, client_id, software]), series) in
                self.by_labels.iter().filter(|((series_is_counter, _), _)| *series_is_counter == is_counter)
            {
                let value = if is_counter {
                    series.total
                } else {
                    aggregate(name, series.readings.values().map(|reading| reading.value))
                };
                out.sample(
                    suffix,
                    &[("name", name), ("client_id", client_id), ("software", software)],
                    format_args!("{value:?}"),
                );
            }
        }

        out.family(
            "telemetry_dropped",
            "counter",
            "Pushed values dropped because of the series limit; subscribe to fewer metrics",
        );
        out.sample("_total", &[], self.dropped_count);
    }

    fn sweep(&mut self, now: MonoMs) {
        self.by_labels.retain(|(is_counter, _), series| {
            series
                .readings
                .retain(|_, reading| reading.expires_at > now && reading.connection.strong_count() > 0);
            series.expires_at > now && (*is_counter || !series.readings.is_empty())
        });
        self.reading_count = self.by_labels.values().map(|series| series.readings.len()).sum();
        self.last_sweep = now;
    }
}

/// Aggregates values according to the suffix of the metric's name, because a sum of maxima or averages would
/// be meaningless.
fn aggregate(name: &str, values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len() as f64;
    match name.rsplit('.').next() {
        Some("max") => values.fold(f64::MIN, f64::max),
        Some("min") => values.fold(f64::MAX, f64::min),
        Some("avg" | "ratio") => values.sum::<f64>() / count,
        _ => values.sum(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn series_are_aggregated_capped_and_expire_with_their_clients() {
        let mut series = TelemetrySeries::default();
        let connection = Arc::new(());
        for client in 0..2_000 {
            let names = [(true, "sent"), (false, "lag.max"), (false, &format!("n{client}"))];
            let report = PushedMetrics(
                names.map(|(is_delta, name)| ((is_delta, name.to_owned()), vec![1.0, 2.0])).into(),
            );
            series.record(
                Uuid(client),
                [&client.to_string(), "s"],
                report,
                Arc::<()>::downgrade(&connection),
                MonoMs(0)..MonoMs(9),
            );
        }

        let mut lines = |now_ms, part: &str| {
            let mut out = Exposition::default();
            series.render(&mut out, MonoMs(now_ms));
            out.finish().lines().filter(|line| line.contains(part)).count()
        };
        assert_eq!(lines(1, "{name"), SERIES_MAX);
        assert_eq!(lines(1, r#""sent",client_id="other",software="other"} 5250.0"#), 1);
        assert_eq!(lines(1, r#""lag.max",client_id="other",software="other"} 2.0"#), 1);

        drop(connection);
        assert_eq!([lines(1, "gauge{"), lines(1, "{name"), lines(9, "{name")], [0, 251, 0]);
    }
}
