//! `kafka-consumer-perf-test`. As in Kafka's, the last poll counts whole, also beyond `--num-records`.

use std::time::Duration;

use anyhow::Result;
use klamm_client::{Class, Consumer, Event};

use super::Tool;
use super::connect::patiently;
use super::options::{NO_METRICS, Options, Syntax};
use super::print::out;
use super::producer_perf_test::MIB;
use crate::exit::say;
use crate::spec::now_ms;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-consumer-perf-test",
    syntax: Syntax {
        deprecated: &[("messages", "num-records"), ("consumer.config", "command-config")],
        deprecation: "Warning: --OLD is deprecated. Use --NEW instead.",
        refused: &[NO_METRICS, ("--date-format", "times have one format")],
        ..Syntax::new("klamm bench consume", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --topic NAME: what to read
    --include REGEX: or all topics that match
    --num-records N: how many records
    --group ID: in this group; else in a new one
    --from-latest: where nothing is committed, begin at the end
    --timeout MS: end after so long without a record; else 10000
    --fetch-size BYTES: max.partition.fetch.bytes
    --socket-buffer-size BYTES: receive.buffer.bytes
    --command-property KEY=VALUE...: a property of the consumer
    --show-detailed-stats: lines of progress in place of the summary
    --reporting-interval MS: between them; else 5000
    --hide-header: without the headings";

/// The counts at one moment.
#[derive(Clone, Copy)]
struct Progress {
    time_ms: i64,
    record_count: usize,
    size_bytes: usize,
    rebalance_ms: i64,
}

impl Progress {
    fn date(&self) -> Result<String> {
        let time = jiff::tz::TimeZone::system().to_datetime(jiff::Timestamp::from_millisecond(self.time_ms)?);
        Ok(time.strftime("%Y-%m-%d %H:%M:%S:%3f").to_string())
    }

    /// Totals, with rates since `earlier`.
    fn figures(&self, earlier: &Self) -> String {
        let (all_ms, rebalance_ms) =
            (self.time_ms - earlier.time_ms, self.rebalance_ms - earlier.rebalance_ms);
        let (fetch_ms, count, mib) = (all_ms - rebalance_ms, self.record_count, self.size_bytes as f64 / MIB);
        let new = [mib - earlier.size_bytes as f64 / MIB, (count - earlier.record_count) as f64];
        let [all, fetch] = [all_ms, fetch_ms].map(|ms| new.map(|it| it * 1e3 / ms.max(1) as f64));
        format!(
            "{mib:.4}, {:.4}, {count}, {:.4}, {rebalance_ms}, {fetch_ms}, {:.4}, {:.4}",
            all[0], all[1], fetch[0], fetch[1]
        )
    }
}

async fn run(options: &Options) -> Result<()> {
    let (source, count) = (options.exactly_one(&["topic", "include"])?, options.required("num-records")?);
    let properties = options
        .client_properties(&[("client.id", "perf-consumer-client"), ("check.crcs", "false")])?
        // Over the file's, whose offsets a measurement must not move.
        .set("group.id", format!("perf-consumer-{}", now_ms()))
        .set("auto.offset.reset", if options.has("from-latest") { "latest" } else { "earliest" });
    let keys = [
        ("group", "group.id"),
        ("fetch-size", "max.partition.fetch.bytes"),
        ("socket-buffer-size", "receive.buffer.bytes"),
    ];
    let (properties, name) = (options.on_top(properties, &keys), options.required::<String>(source)?);
    let mut consumer = patiently(&properties, || Consumer::builder(&properties).connect()).await?;
    if source == "topic" { consumer.subscribe([name]) } else { consumer.subscribe_matching(&name) }?;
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
    let (idle_ms, interval_ms) = (
        options.parsed::<u32>("timeout")?.unwrap_or(10_000),
        options.parsed("reporting-interval")?.unwrap_or(5_000),
    );
    let idle_end = || tokio::time::Instant::now() + Duration::from_millis(idle_ms.into());
    let start = Progress { time_ms: now_ms(), record_count: 0, size_bytes: 0, rebalance_ms: 0 };
    let (mut now, mut reported, mut joining_since_ms, mut deadline) =
        (start, start, Some(start.time_ms), idle_end());
    while now.record_count < count {
        let event = tokio::time::timeout_at(deadline, consumer.next()).await.unwrap_or(Ok(None));
        now.time_ms = now_ms();
        match event {
            Ok(Some(Event::Records(records))) => {
                now.size_bytes += records
                    .iter()
                    .flat_map(|it| [it.key(), it.value()])
                    .flatten()
                    .map(<[u8]>::len)
                    .sum::<usize>();
                (now.record_count, deadline) = (now.record_count + records.len(), idle_end());
            }
            Ok(Some(Event::Assigned(_))) => {
                now.rebalance_ms += joining_since_ms.take().map_or(0, |ms| now.time_ms - ms)
            }
            Ok(Some(_)) => joining_since_ms = Some(now.time_ms),
            Ok(None) => break,
            Err(error) if error.class() == Class::Retriable => say(format_args!("WARN {error}")),
            Err(error) => return Err(error.into()),
        }
        if options.has("show-detailed-stats") && now.time_ms - reported.time_ms >= interval_ms {
            out!("{}, 0, {}", now.date()?, now.figures(&std::mem::replace(&mut reported, now)));
        }
    }
    if now.record_count < count {
        out!(
            "WARNING: Exiting before consuming the expected number of records: timeout ({idle_ms} ms) exceeded. \
             You can use the --timeout option to increase the timeout."
        );
    }
    if !options.has("show-detailed-stats") {
        out!("{}, {}, {}", start.date()?, now.date()?, now.figures(&start));
    }
    Ok(())
}
