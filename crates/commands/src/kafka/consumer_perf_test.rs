//! `kafka-consumer-perf-test`. As in Kafka's tool, all records of the last poll are counted, even beyond
//! `--num-records`.

use std::time::Duration;

use anyhow::Result;
use klamm_client::{Class, Consumer, Event};

use super::Tool;
use super::connect::connect_with_retry;
use super::options::{NO_METRICS, Options, Syntax};
use super::print::out;
use super::producer_perf_test::MIB;
use crate::support::exit::print_stderr;
use crate::support::spec::now_ms;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-consumer-perf-test",
    syntax: Syntax {
        deprecated: &[("messages", "num-records"), ("consumer.config", "command-config")],
        deprecation: "Warning: --OLD is deprecated. Use --NEW instead.",
        unsupported: &[NO_METRICS, ("--date-format", "the date format is fixed")],
        ..Syntax::new("klamm bench consume", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --topic NAME: the topic to read
    --include REGEX: read all topics that match
    --num-records N: the number of records to read
    --group ID: the consumer group to join (default: a new group)
    --from-latest: start at the end if there is no committed offset
    --timeout MS: exit if no record arrives for this long (default: 10000)
    --fetch-size BYTES: max.partition.fetch.bytes
    --socket-buffer-size BYTES: receive.buffer.bytes
    --command-property KEY=VALUE...: set a consumer property
    --show-detailed-stats: print periodic statistics instead of the summary
    --reporting-interval MS: the time between lines of statistics (default: 5000)
    --hide-header: do not print the header line";

/// A snapshot of the counters.
#[derive(Clone, Copy)]
struct Counters {
    time_ms: i64,
    record_count: usize,
    size_bytes: usize,
    rebalance_ms: i64,
}

impl Counters {
    fn date(&self) -> Result<String> {
        let time = jiff::tz::TimeZone::system().to_datetime(jiff::Timestamp::from_millisecond(self.time_ms)?);
        Ok(time.strftime("%Y-%m-%d %H:%M:%S:%3f").to_string())
    }

    /// Formats the totals, and the rates since `earlier`.
    fn format_stats(&self, earlier: &Self) -> String {
        let elapsed_ms = self.time_ms - earlier.time_ms;
        let rebalance_ms = self.rebalance_ms - earlier.rebalance_ms;
        let fetch_ms = elapsed_ms - rebalance_ms;
        let count = self.record_count;
        let mib = self.size_bytes as f64 / MIB;
        let deltas = [mib - earlier.size_bytes as f64 / MIB, (count - earlier.record_count) as f64];
        let rates = |ms: i64| deltas.map(|delta| delta * 1e3 / ms.max(1) as f64);
        let overall_rates = rates(elapsed_ms);
        let fetch_rates = rates(fetch_ms);
        format!(
            "{mib:.4}, {:.4}, {count}, {:.4}, {rebalance_ms}, {fetch_ms}, {:.4}, {:.4}",
            overall_rates[0], overall_rates[1], fetch_rates[0], fetch_rates[1]
        )
    }
}

async fn run(options: &Options) -> Result<()> {
    let source = options.exactly_one(&["topic", "include"])?;
    let count = options.required("num-records")?;

    let properties = options
        .client_properties(&[("client.id", "perf-consumer-client"), ("check.crcs", "false")])?
        // Overrides any group in the file, because a benchmark must not move that group's offsets.
        .set("group.id", format!("perf-consumer-{}", now_ms()))
        .set("auto.offset.reset", if options.has("from-latest") { "latest" } else { "earliest" });
    let keys = [
        ("group", "group.id"),
        ("fetch-size", "max.partition.fetch.bytes"),
        ("socket-buffer-size", "receive.buffer.bytes"),
    ];
    let properties = options.with_overrides(properties, &keys);

    let name = options.required::<String>(source)?;
    let mut consumer = connect_with_retry(&properties, || Consumer::builder(&properties).connect()).await?;
    if source == "topic" {
        consumer.subscribe([name])?;
    } else {
        consumer.subscribe_matching(&name)?;
    }

    if !options.has("hide-header") {
        out!(
            "{}, data.consumed.in.MB, MB.sec, data.consumed.in.nMsg, nMsg.sec, rebalance.time.ms, fetch.time.ms, \
             fetch.MB.sec, fetch.nMsg.sec",
            if options.has("show-detailed-stats") { "time, threadId" } else { "start.time, end.time" }
        );
    }
    read(options, &mut consumer, count).await?;
    Ok(consumer.close().await?)
}

async fn read(options: &Options, consumer: &mut Consumer, count: usize) -> Result<()> {
    let idle_ms = options.parsed::<u32>("timeout")?.unwrap_or(10_000);
    let interval_ms = options.parsed("reporting-interval")?.unwrap_or(5_000);
    let idle_end = || tokio::time::Instant::now() + Duration::from_millis(idle_ms.into());

    let start = Counters { time_ms: now_ms(), record_count: 0, size_bytes: 0, rebalance_ms: 0 };
    let mut current = start;
    let mut reported = start;
    let mut joining_since_ms = Some(start.time_ms);
    let mut deadline = idle_end();

    while current.record_count < count {
        let event = tokio::time::timeout_at(deadline, consumer.next()).await.unwrap_or(Ok(None));
        current.time_ms = now_ms();
        match event {
            Ok(Some(Event::Records(records))) => {
                current.size_bytes += records
                    .iter()
                    .flat_map(|record| [record.key(), record.value()])
                    .flatten()
                    .map(<[u8]>::len)
                    .sum::<usize>();
                current.record_count += records.len();
                deadline = idle_end();
            }
            Ok(Some(Event::Assigned(_))) => {
                current.rebalance_ms += joining_since_ms.take().map_or(0, |ms| current.time_ms - ms)
            }
            Ok(Some(_)) => joining_since_ms = Some(current.time_ms),
            Ok(None) => break,
            Err(error) if error.class() == Class::Retriable => print_stderr(format_args!("WARN {error}")),
            Err(error) => return Err(error.into()),
        }

        if options.has("show-detailed-stats") && current.time_ms - reported.time_ms >= interval_ms {
            out!("{}, 0, {}", current.date()?, current.format_stats(&reported));
            reported = current;
        }
    }

    if current.record_count < count {
        out!(
            "WARNING: Exiting before consuming the expected number of records: timeout ({idle_ms} ms) exceeded. \
             You can use the --timeout option to increase the timeout."
        );
    }
    if !options.has("show-detailed-stats") {
        out!("{}, {}, {}", start.date()?, current.date()?, current.format_stats(&start));
    }
    Ok(())
}
