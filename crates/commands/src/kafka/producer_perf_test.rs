//! `kafka-producer-perf-test`. As in Kafka's tool, latency is measured from the send call, and batches wait
//! for the full `linger.ms`.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use klamm_client::{Delivery, Error, Producer, Record};
use tokio::sync::Notify;

use super::Tool;
use super::connect::connect_with_retry;
use super::options::{NO_METRICS, Options, Syntax};
use super::print::out;
use crate::support::exit::usage_error;
use crate::support::load::{Latencies, Pacer, Values};
use crate::support::session::read_text;
use crate::support::spec::now_ms;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-producer-perf-test",
    syntax: Syntax {
        is_argparse: true,
        deprecated: &[("producer-props", "command-property"), ("producer.config", "command-config")],
        unsupported: &[NO_METRICS],
        ..Syntax::new("klamm bench produce", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --topic NAME: the topic to write to
    --num-records N: the number of records to send
    --throughput N: records per second; -1 for no limit
    --record-size BYTES: send values of this many letters
    --payload-monotonic: send the values 0, 1, 2 and so on
    --payload-file FILE: send random lines of this file as values
    --payload-delimiter REGEX: the line delimiter in that file
    --key-distribution HOW: none, range (round-robin) or random
    --record-key-range N: use numbers below N as keys
    --random-seed N: the seed for keys and values
    --command-property KEY=VALUE...: set producer properties
    --transactional-id ID: write in transactions with this transactional ID
    --transaction-duration-ms MS: commit each transaction after this long (default: 3000)
    --warmup-records N: print a second summary that excludes the first N records
    --reporting-interval MS: the time between progress lines (default: 5000)";

/// The unit that Kafka's tools call MB.
pub(super) const MIB: f64 = 1_048_576.0;

/// The same limit as in `klamm bench`. It is above what brokers accept in one request.
const SIZE_BYTES_MAX: usize = 1 << 27;

/// Parses a size option. The value is bounded because it determines the size of an allocation.
pub(super) fn size(options: &Options, name: &str) -> Result<usize> {
    let size = options.parsed(name)?.unwrap_or(0);
    ensure!(size <= SIZE_BYTES_MAX, usage_error(format!("--{name} must be at most {SIZE_BYTES_MAX}")));
    Ok(size)
}

async fn run(options: &Options) -> Result<()> {
    let properties = options.client_properties(&[("client.id", "perf-producer-client")])?;
    let mut load = Load::new(options)?;
    let duration_ms = options.parsed("transaction-duration-ms")?;
    let builder = || {
        let batch_done = load.batch_done.clone();
        Producer::builder(&properties).on_delivery(move |_| batch_done.notify_one())
    };

    let generated_id =
        duration_ms.map(|_| format!("performance-producer-{}-{}", now_ms(), std::process::id()));
    if let Some(id) =
        options.get("transactional-id").or(properties.get("transactional.id")).or(generated_id.as_deref())
    {
        let mut producer = connect_with_retry(&properties, || builder().connect_transactional(id)).await?;
        while load.sent_count < load.count {
            let transaction = producer.begin().await?;
            let limit = Duration::from_millis(duration_ms.unwrap_or(3_000));
            load.send(limit, async |record| transaction.enqueue(record).await).await?;
            load.meter.record_while(&load.batch_done, transaction.commit()).await?.map_err(Error::from)?;
        }
    } else {
        let producer = connect_with_retry(&properties, || builder().connect()).await?;
        load.send(Duration::MAX, async |record| producer.enqueue(record).await).await?;
        load.meter.record_while(&load.batch_done, producer.flush()).await??;
    }

    load.meter.total.print_summary("");
    if load.meter.warmup_count > 0 {
        load.meter.steady.print_summary(" steady state");
    }
    Ok(())
}

enum Payload {
    Letters(Values),
    Lines(Vec<String>),
    Monotonic,
}

impl Payload {
    fn new(options: &Options) -> Result<Self> {
        Ok(match options.exactly_one(&["record-size", "payload-file", "payload-monotonic"])? {
            "record-size" => Self::Letters(Values::new(size(options, "record-size")?)),
            "payload-monotonic" => Self::Monotonic,
            name => {
                let path = std::path::absolute(options.required::<String>(name)?)?;
                out!("Reading payloads from: {}", path.display());
                let delimiter = regex::Regex::new(options.get("payload-delimiter").unwrap_or("\n"))?;
                let mut lines: Vec<_> = delimiter.split(&read_text(&path)?).map(str::to_owned).collect();
                lines.pop_if(|line| line.is_empty());
                ensure!(!lines.is_empty(), "{} is empty", path.display());
                out!("Number of records read: {}", lines.len());
                Self::Lines(lines)
            }
        })
    }
}

struct Load {
    topic: String,
    count: u64,
    sent_count: u64,
    payload: Payload,
    /// The number of distinct keys, and whether they are chosen at random.
    keys: Option<(u64, bool)>,
    seed: u64,
    pacer: Pacer,
    meter: Meter,
    /// Notified when a batch completes. Awaiting a `Delivery` instead would send its batch before `linger.ms`
    /// has passed.
    batch_done: Arc<Notify>,
}

impl Load {
    fn new(options: &Options) -> Result<Self> {
        let count = options.required("num-records")?;
        let warmup_count = options.parsed("warmup-records")?.unwrap_or(0);
        ensure!(
            count > warmup_count,
            usage_error("--num-records must be greater than 0 and greater than --warmup-records")
        );

        let keys =
            match (options.get("key-distribution").unwrap_or("none"), options.parsed("record-key-range")?) {
                ("none", None) => None,
                (distribution @ ("range" | "random"), Some(count @ 1..)) => {
                    Some((count, distribution == "random"))
                }
                _ => {
                    return Err(usage_error(
                        "--key-distribution range or random must be used together with \
                         --record-key-range",
                    ));
                }
            };

        let rate = options.required::<String>("throughput")?;
        let rate = (!rate.starts_with('-'))
            .then(|| crate::support::load::parse_rate(&rate))
            .transpose()
            .map_err(usage_error)?;

        let payload = Payload::new(options)?;
        let interval = Duration::from_millis(options.parsed("reporting-interval")?.unwrap_or(5_000));
        if warmup_count > 0 {
            out!(
                "Warmup first {warmup_count} records. Steady state results will print after the complete test summary."
            );
        }

        Ok(Self {
            topic: options.required("topic")?,
            count,
            sent_count: 0,
            payload,
            keys,
            seed: options.parsed::<i64>("random-seed")?.unwrap_or(0).cast_unsigned(),
            pacer: Pacer::new(rate),
            meter: Meter { warmup_count, interval, ..Meter::default() },
            batch_done: Arc::default(),
        })
    }

    /// Sends at least one record, and continues until `limit` has passed or all records are sent.
    async fn send(
        &mut self,
        limit: Duration,
        enqueue: impl AsyncFn(Record<'_, Option<&str>, &[u8]>) -> Result<Delivery, Error>,
    ) -> Result<()> {
        let started = Instant::now();
        for number in self.sent_count..self.count {
            let random = |purpose: u8| {
                BuildHasherDefault::<DefaultHasher>::new().hash_one((self.seed, number, purpose))
            };
            let key = self
                .keys
                .map(|(count, is_random)| (if is_random { random(0) } else { number } % count).to_string());
            let value = match &self.payload {
                Payload::Letters(values) => values.get(number.wrapping_add(self.seed)),
                Payload::Lines(lines) => lines[random(1) as usize % lines.len()].as_bytes(),
                Payload::Monotonic => &number.to_string().into_bytes(),
            };

            let sending = async {
                self.pacer.next().await;
                let sent = Instant::now();
                let delivery = enqueue(Record::to(&self.topic).key(key.as_deref()).value(value)).await;
                (sent, delivery)
            };
            let (sent, delivery) = self.meter.record_while(&self.batch_done, sending).await?;

            self.meter.in_flight.push_back((sent, value.len(), delivery?));
            self.sent_count += 1;
            if sent - started >= limit {
                break;
            }
        }
        Ok(())
    }
}

#[derive(Default)]
struct Meter {
    /// The unacknowledged records, each with its send time and size in bytes.
    in_flight: VecDeque<(Instant, usize, Delivery)>,
    warmup_count: u64,
    interval: Duration,
    total: Stats,
    steady: Stats,
    window: Stats,
}

impl Meter {
    /// Runs `work`, and records acknowledgements while it is pending and once it has finished.
    async fn record_while<T>(&mut self, batch_done: &Notify, work: impl Future<Output = T>) -> Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return self.record_acknowledged().await.map(|()| done),
                () = batch_done.notified() => self.record_acknowledged().await?,
            }
        }
    }

    async fn record_acknowledged(&mut self) -> Result<()> {
        while let Some((sent, size_bytes, delivery)) =
            self.in_flight.pop_front_if(|(_, _, delivery)| delivery.is_settled())
        {
            delivery.await.map_err(|error| error.cause)?;

            let now = Instant::now();
            let is_steady = (1..=self.total.latencies.count).contains(&self.warmup_count);
            for stats in
                [&mut self.total, &mut self.window].into_iter().chain(is_steady.then_some(&mut self.steady))
            {
                stats.started.get_or_insert(sent);
                stats.size_bytes += size_bytes;
                stats.latency_sum += now - sent;
                stats.latencies.add(now - sent);
            }

            if self.window.started.is_some_and(|started| now - started >= self.interval) {
                let count = self.window.latencies.count;
                let [rate, mib, mean, max] = self.window.summary();
                out!(
                    "{count} records sent, {rate:.1} records/sec ({mib:.2} MB/sec), {mean:.1} ms avg latency, \
                     {max:.1} ms max latency."
                );
                self.window = Stats { started: Some(now), ..Stats::default() };
            }
        }
        Ok(())
    }
}

#[derive(Default)]
struct Stats {
    started: Option<Instant>,
    size_bytes: usize,
    latency_sum: Duration,
    latencies: Latencies,
}

impl Stats {
    /// Returns records per second, MiB per second, and the mean and maximum latency in milliseconds.
    fn summary(&self) -> [f64; 4] {
        let seconds = self.started.map_or(0.0, |started| started.elapsed().as_secs_f64());
        let count = self.latencies.count as f64;
        let mean_ms = self.latency_sum.as_secs_f64() * 1e3 / count;
        [
            count / seconds,
            self.size_bytes as f64 / MIB / seconds,
            mean_ms,
            self.latencies.quantile_ms(1.0).max(mean_ms),
        ]
    }

    fn print_summary(&self, kind: &str) {
        let count = self.latencies.count;
        let [rate, mib, mean, max] = self.summary();
        let [p50, p95, p99, p999] =
            [0.5, 0.95, 0.99, 0.999].map(|quantile| self.latencies.quantile_ms(quantile) as u64);
        out!(
            "{count}{kind} records sent, {rate:.6} records/sec ({mib:.2} MB/sec), {mean:.2} ms avg latency, \
             {max:.2} ms max latency, {p50} ms 50th, {p95} ms 95th, {p99} ms 99th, {p999} ms 99.9th."
        );
    }
}
