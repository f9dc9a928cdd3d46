//! Describes measurements as the attributes of Kafka's MBeans. This module does no I/O.
//!
//! The node only counts. Rates and percentiles are derived here from the changes between scrapes, so they cost nothing until
//! somebody asks for them.

use std::collections::BTreeMap;

use super::histogram::{BUCKET_COUNT, Buckets, bucket_ms};

const RATES: [(&str, f64); 3] =
    [("OneMinuteRate", 60.0), ("FiveMinuteRate", 300.0), ("FifteenMinuteRate", 900.0)];
const PERCENTILES: [(&str, f64); 6] = [
    ("50thPercentile", 0.5),
    ("75thPercentile", 0.75),
    ("95thPercentile", 0.95),
    ("98thPercentile", 0.98),
    ("99thPercentile", 0.99),
    ("999thPercentile", 0.999),
];
/// How fast a sample loses its weight in the percentiles. The value is that of Kafka's metrics library.
const DECAY_PER_SECOND: f64 = 0.015;
/// How long Kafka's `-avg` and `-max` attributes remember a sample.
const WINDOW_SECONDS: f64 = 60.0;

/// The name of an MBean.
#[derive(Clone, Copy, Debug)]
pub struct MBean<'a> {
    /// The domain, such as `kafka.server`.
    pub domain: &'a str,
    /// The properties, in Kafka's order.
    pub properties: &'a [(&'a str, &'a str)],
}

/// The value of an attribute.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MBeanValue<'a> {
    /// An `int` or a `long`.
    Integer(i64),
    /// A `double`.
    Float(f64),
    /// A string.
    Text(&'a str),
}

/// Receives the name and the value of each attribute of each MBean.
pub type MBeanSink<'a> = &'a mut dyn FnMut(MBean<'_>, &str, MBeanValue<'_>);

/// Builds an [`MBean`] from its domain, its type, its name if it has one, and its further properties.
macro_rules! mbean {
    ($domain:literal, $type:expr $(, $name:expr)? $(; $($key:ident = $value:expr),+)?) => {
        $crate::observability::mbeans::MBean {
            domain: $domain,
            properties: &[("type", $type), $(("name", $name),)? $($((stringify!($key), $value)),+)?],
        }
    };
}
pub(crate) use mbean;

/// What one scrape leaves for the next. It has only the MBeans of that scrape.
#[derive(Default)]
pub(crate) struct History {
    uptime_seconds: f64,
    meters: BTreeMap<String, Meter>,
    histograms: BTreeMap<String, Box<Samples>>,
}

#[derive(Clone, Copy)]
struct Meter {
    count: u64,
    rates: [f64; RATES.len()],
}

struct Samples {
    buckets: Buckets,
    weights: [f64; BUCKET_COUNT],
    /// For each bucket, the uptime at the last scrape that found a new sample in it.
    grown_at: [f64; BUCKET_COUNT],
}

/// One scrape.
pub(crate) struct MBeans<'a> {
    sink: MBeanSink<'a>,
    previous: History,
    current: &'a mut History,
}

impl<'a> MBeans<'a> {
    pub(crate) fn new(history: &'a mut History, uptime_us: u64, sink: MBeanSink<'a>) -> Self {
        let previous = std::mem::take(history);
        history.uptime_seconds = (uptime_us as f64 / 1e6).max(previous.uptime_seconds + 1e-6);
        Self { sink, previous, current: history }
    }

    pub(crate) fn integer(&mut self, bean: MBean<'_>, attribute: &str, value: impl TryInto<i64>) {
        (self.sink)(bean, attribute, MBeanValue::Integer(value.try_into().unwrap_or(i64::MAX)));
    }

    pub(crate) fn float(&mut self, bean: MBean<'_>, attribute: &str, value: f64) {
        (self.sink)(bean, attribute, MBeanValue::Float(value));
    }

    pub(crate) fn text(&mut self, bean: MBean<'_>, attribute: &str, value: &str) {
        (self.sink)(bean, attribute, MBeanValue::Text(value));
    }

    pub(crate) fn gauge(&mut self, bean: MBean<'_>, value: impl TryInto<i64>) {
        self.integer(bean, "Value", value);
    }

    /// Reports a count and its rates per second.
    pub(crate) fn meter(&mut self, bean: MBean<'_>, count: u64) {
        self.scaled_meter(bean, count, |rate| rate);
    }

    /// Reports a total duration, whose rates are shares of the time from 0 to 1. Returns the share of the last minute.
    pub(crate) fn time_meter(&mut self, bean: MBean<'_>, total_ns: u64) -> f64 {
        self.scaled_meter(bean, total_ns, |rate| (rate / 1e9).min(1.0))
    }

    fn scaled_meter(&mut self, bean: MBean<'_>, count: u64, scale: fn(f64) -> f64) -> f64 {
        let Meter { count, rates } = self.advance_meter(bean, "", count);
        self.integer(bean, "Count", count);
        self.float(bean, "MeanRate", scale(count as f64 / self.current.uptime_seconds));
        for ((attribute, _), rate) in RATES.into_iter().zip(rates) {
            self.float(bean, attribute, scale(rate));
        }
        scale(rates[0])
    }

    /// Reports `NAME-rate`, which covers about a minute.
    pub(crate) fn rate(&mut self, bean: MBean<'_>, name: &str, count: u64) {
        let rate = self.advance_meter(bean, name, count).rates[0];
        self.float(bean, &format!("{name}-rate"), rate);
    }

    pub(crate) fn rate_and_total(&mut self, bean: MBean<'_>, name: &str, count: u64) {
        self.rate(bean, name, count);
        self.float(bean, &format!("{name}-total"), count as f64);
    }

    /// Reports durations in milliseconds. As in Kafka, the percentiles favour the last minutes and the others cover all time.
    pub(crate) fn histogram(&mut self, bean: MBean<'_>, buckets: &Buckets) {
        let weights = self.advance_samples(bean, "", buckets).weights;
        for (attribute, share) in PERCENTILES {
            self.float(bean, attribute, percentile_ms(&weights, share));
        }

        let count: u64 = buckets.iter().sum();
        self.integer(bean, "Count", count);
        self.float(bean, "Min", buckets.iter().position(|count| *count > 0).map_or(0.0, bucket_ms));
        self.float(bean, "Max", buckets.iter().rposition(|count| *count > 0).map_or(0.0, bucket_ms));
        self.float(bean, "Mean", if count == 0 { 0.0 } else { mean_ms(&buckets.map(|count| count as f64)) });
    }

    /// Reports `NAME-avg` and `NAME-max` in milliseconds. As in Kafka, they are NaN after a minute without samples.
    pub(crate) fn average_and_maximum(&mut self, bean: MBean<'_>, name: &str, buckets: &Buckets) {
        let window_start = self.current.uptime_seconds - WINDOW_SECONDS;
        let samples = self.advance_samples(bean, name, buckets);
        let recent: [f64; BUCKET_COUNT] = std::array::from_fn(|bucket| {
            if samples.grown_at[bucket] > window_start { samples.weights[bucket] } else { 0.0 }
        });

        self.float(bean, &format!("{name}-avg"), mean_ms(&recent));
        self.float(
            bean,
            &format!("{name}-max"),
            recent.iter().rposition(|weight| *weight > 0.0).map_or(f64::NAN, bucket_ms),
        );
    }

    fn advance_meter(&mut self, bean: MBean<'_>, name: &str, count: u64) -> Meter {
        let key = history_key(bean, name);
        let elapsed = self.current.uptime_seconds - self.previous.uptime_seconds;
        // The count falls if a topic has been deleted and created again.
        let previous = self.previous.meters.remove(&key).filter(|meter| meter.count <= count);
        let rate = (count - previous.map_or(0, |meter| meter.count)) as f64 / elapsed;

        let mut rates = previous.map_or([rate; RATES.len()], |meter| meter.rates);
        for (average, (_, period)) in rates.iter_mut().zip(RATES) {
            *average = rate + (*average - rate) * (-elapsed / period).exp();
        }
        *self.current.meters.entry(key).or_insert(Meter { count, rates })
    }

    fn advance_samples(&mut self, bean: MBean<'_>, name: &str, buckets: &Buckets) -> &Samples {
        let key = history_key(bean, name);
        let now = self.current.uptime_seconds;
        let mut samples = self.previous.histograms.remove(&key).unwrap_or_else(|| {
            Box::new(Samples {
                buckets: [0; BUCKET_COUNT],
                weights: [0.0; BUCKET_COUNT],
                grown_at: [0.0; BUCKET_COUNT],
            })
        });

        // Without new samples, the old ones keep their weights and so their percentiles.
        if samples.buckets != *buckets {
            let decay = (-DECAY_PER_SECOND * (now - samples.grown_at.into_iter().fold(0.0, f64::max))).exp();
            for (bucket, count) in buckets.iter().enumerate() {
                let added = count - samples.buckets[bucket];
                samples.weights[bucket] = samples.weights[bucket] * decay + added as f64;
                if added > 0 {
                    samples.grown_at[bucket] = now;
                }
            }
            samples.buckets = *buckets;
        }
        self.current.histograms.entry(key).or_insert(samples)
    }
}

fn history_key(bean: MBean<'_>, name: &str) -> String {
    bean.properties.iter().flat_map(|(_, value)| [*value, ","]).chain([name]).collect()
}

fn percentile_ms(weights: &[f64; BUCKET_COUNT], share: f64) -> f64 {
    let mut missing = weights.iter().sum::<f64>() * share;
    let bucket = weights.iter().position(|weight| {
        missing -= weight;
        missing <= 0.0
    });
    bucket.map_or(0.0, bucket_ms)
}

fn mean_ms(weights: &[f64; BUCKET_COUNT]) -> f64 {
    let total_ms: f64 = weights.iter().enumerate().map(|(bucket, weight)| bucket_ms(bucket) * weight).sum();
    total_ms / weights.iter().sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::histogram::Histogram;

    const BEAN: MBean<'_> = mbean!("kafka", "Test");

    fn scrape(history: &mut History, seconds: u64, wanted: &str, report: impl Fn(&mut MBeans<'_>)) -> f64 {
        let mut found = None;
        report(&mut MBeans::new(history, seconds * 1_000_000, &mut |_, attribute, value| match value {
            MBeanValue::Float(value) if attribute == wanted => found = Some(value),
            _ => {}
        }));
        found.unwrap()
    }

    #[test]
    fn a_rate_does_not_depend_on_the_scrape_interval() {
        for interval in [1, 15, 60] {
            let mut history = History::default();
            let mut rate_at = |seconds: u64| {
                scrape(&mut history, seconds, "OneMinuteRate", |out| out.meter(BEAN, 100 * seconds.min(60)))
            };
            let rates = Vec::from_iter((60..=120).step_by(interval).map(&mut rate_at));

            assert_eq!(rates[0], 100.0);
            assert!((rates.last().unwrap() - 100.0 / std::f64::consts::E).abs() < 1e-6, "{rates:?}");
        }
    }

    #[test]
    fn percentiles_follow_recent_samples() {
        let mut history = History::default();
        let histogram = Histogram::default();
        let mut read = |seconds, attribute| {
            scrape(&mut history, seconds, attribute, |out| {
                out.histogram(BEAN, &histogram.buckets());
                out.average_and_maximum(BEAN, "time", &histogram.buckets());
            })
            .round()
        };

        histogram.record(1_000, 960);
        histogram.record(8_700, 40);
        assert_eq!(
            [read(1, "95thPercentile"), read(2, "98thPercentile"), read(3, "time-max")],
            [1.0, 9.0, 9.0]
        );
        assert!(read(100, "time-avg").is_nan());
        assert_eq!(read(100_000, "98thPercentile"), 9.0);

        histogram.record(2_000, 1);
        assert_eq!([read(100_001, "999thPercentile"), read(100_002, "Max")], [2.0, 9.0]);
    }
}
