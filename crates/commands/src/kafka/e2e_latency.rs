//! `kafka-e2e-latency`. It sends one record at a time, and measures from the send call to the poll that
//! returns the record.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use klamm_client::{Consumer, NewTopic, Position, Producer, Record};

use super::Tool;
use super::console_consumer::poll;
use super::java;
use super::options::{Options, Syntax};
use super::print::out;
use super::producer_perf_test::size;
use crate::support::exit::usage_error;
use crate::support::load::{Latencies, Values};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-e2e-latency",
    syntax: Syntax { takes_operands: true, ..Syntax::new("klamm bench latency", GRAMMAR) },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --topic NAME: a topic that no other producer writes to; created if it does not exist
    --num-records N: the number of records to send
    --producer-acks ACKS: 1 or all
    --record-size BYTES: the size of each value
    --record-key-size BYTES: the size of each key
    --num-headers N: the number of headers per record
    --record-header-key-size BYTES: the size of each header name
    --record-header-size BYTES: the size of each header value; -1 for null";

/// The options that the positional arguments correspond to, in order.
const POSITIONAL_OPTIONS: [&str; 6] = [
    "--bootstrap-server",
    "--topic",
    "--num-records",
    "--producer-acks",
    "--record-size",
    "--command-config",
];

/// The same poll timeout as in Kafka's tool.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

async fn run(options: &Options) -> Result<()> {
    if options.operands.is_empty() {
        return measure(options).await;
    }
    ensure!(
        options.given.is_empty() && matches!(options.operands.len(), 5 | 6),
        usage_error("Invalid number of arguments")
    );
    out!(
        "WARNING: Positional argument usage is deprecated and will be removed in Apache Kafka 5.0. \
         Please use named arguments instead: {}",
        POSITIONAL_OPTIONS.join(", ")
    );
    let words: Vec<_> = POSITIONAL_OPTIONS
        .into_iter()
        .zip(&options.operands)
        .flat_map(|(name, value)| [name, value])
        .collect();
    measure(&TOOL.syntax.parse(&words)?).await
}

async fn measure(options: &Options) -> Result<()> {
    let topic = options.required::<String>("topic")?;
    let count = options.required::<std::num::NonZeroU64>("num-records")?.get();
    options.required::<usize>("record-size")?;

    let letters = |name| size(options, name).map(|size_bytes| vec![b'A'; size_bytes]);
    let values = Values::new(size(options, "record-size")?);
    let keys = Values::new(size(options, "record-key-size")?);
    let header_name = letters("record-header-key-size")?;
    let header_value = (options.get("record-header-size") != Some("-1"))
        .then(|| letters("record-header-size"))
        .transpose()?;
    let headers = vec![
        (&header_name[..], header_value.as_deref());
        options.parsed::<u16>("num-headers")?.unwrap_or(0).into()
    ];

    let (producer, mut consumer) = connect(options, &topic).await?;
    let mut latencies = Latencies::default();
    let mut sum_ms = 0.0;
    for number in 0..count {
        let key = Some(keys.get(number)).filter(|key| !key.is_empty());
        let value = values.get(number);
        let started = Instant::now();
        producer
            .send(Record::to(&topic).key(key).value(value).headers(&headers))
            .await
            .map_err(|error| error.cause)?;
        let records =
            poll(&mut consumer, POLL_TIMEOUT).await?.context("the record did not arrive within a minute")?;
        let latency = started.elapsed();

        ensure!(
            records.iter().map(|record| (record.key(), record.value())).eq([(key, Some(value))]),
            "the record that was read differs from the one that was sent; no other producer may write \
             to {topic}"
        );

        let latency_ms = latency.as_nanos() as f64 / 1e6;
        if number % 1_000 == 0 {
            out!("{number}\t{}", java::double(latency_ms));
        }
        latencies.add(latency);
        sum_ms += latency_ms;
    }

    let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|quantile| latencies.quantile_ms(quantile) as u64);
    out!("Avg latency: {:.4} ms", sum_ms / count as f64);
    out!("Percentiles: 50th = {p50}, 99th = {p99}, 99.9th = {p999}");
    Ok(())
}

/// Connects a producer and a consumer, and positions the consumer at the end of the topic.
async fn connect(options: &Options, topic: &str) -> Result<(Producer, Consumer)> {
    let acks: String = options.required("producer-acks")?;
    ensure!(acks == "1" || acks == "all", usage_error("--producer-acks must be 1 or all"));
    let admin = options.admin().await?;
    let properties = options.client_properties(&[])?;
    if !admin.list_topics().await?.contains_key(topic) {
        out!(
            "Topic \"{topic}\" does not exist. Will create topic with 1 partition(s) and replication factor = 1"
        );
        admin.create_topics([NewTopic::new(topic).partitions(1).replication_factor(1)]).await?.one()?;
    }
    let mut consumer = Consumer::builder(&properties).group("").connect().await?;
    consumer.assign(admin.describe_topics([topic]).await?.one()?.topic_partitions())?;
    for topic_partition in consumer.assignment() {
        consumer.seek(&topic_partition, Position::End)?;
        consumer.position(&topic_partition).await?;
    }
    Ok((Producer::builder(&properties).set("acks", acks).connect().await?, consumer))
}
