//! `klamm bench`. When a rate is set, latency is measured from the time at which a record was scheduled to be
//! sent. A stall therefore shows up in every record that it delays.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};
use klamm_client::wire::try_all;
use klamm_client::{Consumer, Event, Partitions, Position, Producer, Properties, Record};
use tokio::time::Instant;

use crate::support::exit::interruption;
use crate::support::load::{Latencies, Pacer, Values, parse_rate};
use crate::support::progress::Progress;
use crate::support::report::row;
use crate::support::session::Session;

#[derive(Subcommand)]
pub enum BenchCommand {
    /// Measure producer throughput and the time until each record is acknowledged.
    Produce(LoadArgs),
    /// Measure consumer throughput by reading a topic from beginning to end.
    Consume(BenchArgs),
    /// Measure end-to-end latency by producing and consuming at the same time [default rate: 1000]
    Latency(LoadArgs),
}

#[derive(Args)]
pub struct BenchArgs {
    /// The topic to use. The records remain in it afterwards.
    #[arg(long, default_value = "bench")]
    topic: String,
    /// The number of records [default: produce 1000000, consume all, latency 5000]
    #[arg(short = 'n', long, value_name = "N")]
    records: Option<u64>,
    /// The number of concurrent clients, each with separate connections.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    clients: u64,
}

#[derive(Args)]
pub struct LoadArgs {
    #[command(flatten)]
    size: BenchArgs,
    /// The size of each value, such as 100 or 1.5KiB.
    #[arg(long = "size", value_name = "BYTES", default_value_t = 100, value_parser = crate::support::load::parse_value_size)]
    value_bytes: u64,
    /// Records per second, summed over all clients [default: unlimited]
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,
    /// The acknowledgements to wait for: all, 1 or 0 [default: all]
    #[arg(long, allow_negative_numbers = true)]
    acks: Option<String>,
    /// The compression codec: none, gzip, snappy, lz4 or zstd.
    #[arg(short = 'z', long, value_name = "CODEC")]
    compression: Option<String>,
}

const PRODUCE_RECORDS: u64 = 1_000_000;
const LATENCY_RECORDS: u64 = 5_000;
/// The prefix of a record header whose name identifies the run. Its value is the record's scheduled time, in
/// microseconds since the start of the run.
const HEADER: &str = "klamm.bench";

struct Stats {
    started: Instant,
    records: u64,
    bytes: u64,
    latencies: Latencies,
    progress: Progress,
}

impl Stats {
    fn add(&mut self, bytes: usize, since: Option<Instant>) {
        self.records += 1;
        self.bytes += bytes as u64;
        self.progress.set(self.records);
        if let Some(since) = since {
            self.latencies.add(since.elapsed());
        }
    }
}

pub(crate) async fn run(command: BenchCommand, session: &mut Session) -> Result<()> {
    let progress = session.progress("records");
    progress.set_total(match &command {
        BenchCommand::Produce(load) => load.size.records.unwrap_or(PRODUCE_RECORDS),
        BenchCommand::Consume(size) => size.records.unwrap_or(0),
        BenchCommand::Latency(load) => load.size.records.unwrap_or(LATENCY_RECORDS),
    });
    let latencies = Latencies::default();
    let stats = RefCell::new(Stats { started: Instant::now(), records: 0, bytes: 0, latencies, progress });

    let work = async {
        match command {
            BenchCommand::Produce(load) => {
                load.produce(&load.connect(&session.properties).await?, &stats, None).await
            }
            BenchCommand::Consume(size) => size.consume(&session.properties, &stats).await,
            BenchCommand::Latency(load) => load.latency(&session.properties, &stats).await,
        }
    };
    tokio::select! {
        done = work => done?,
        () = interruption() => {}
    }

    let Stats { started, records, bytes, latencies, .. } = stats.into_inner();
    let seconds = started.elapsed().as_secs_f64();
    let round = |number: f64| (number * 100.0).round() / 100.0;
    let mut cells =
        row![records, round(seconds), (records as f64 / seconds) as u64, round(bytes as f64 / seconds / 1e6)];
    cells.extend(
        [0.5, 0.99, 0.999, 1.0]
            .map(|quantile| (latencies.count > 0).then(|| round(latencies.quantile_ms(quantile))).into()),
    );
    session.report.table(
        "bench",
        "records seconds records_per_s mb_per_s p50_ms p99_ms p999_ms max_ms",
        [cells],
    );
    Ok(())
}

impl LoadArgs {
    async fn connect(&self, properties: &Properties) -> Result<Vec<Producer>> {
        let properties = crate::support::session::with_flags(
            properties.clone(),
            [("acks", self.acks.as_deref()), ("compression.type", self.compression.as_deref())],
        );
        let connect = async |_| {
            let producer = Producer::connect(&properties).await?;
            producer.partition_count(&self.size.topic).await.map(|_| producer)
        };
        Ok(try_all(usize::MAX, (0..self.size.clients).map(connect)).await?)
    }

    /// Produces the records. If `header` is set, each record carries its scheduled time in that header, and
    /// the consumer records the statistics instead.
    async fn produce(
        &self,
        producers: &[Producer],
        stats: &RefCell<Stats>,
        header: Option<&str>,
    ) -> Result<()> {
        let values = Values::new(self.value_bytes as usize);
        let mut pacer = Pacer::new(self.rate);
        let mut in_flight = VecDeque::new();
        let started = Instant::now();
        stats.borrow_mut().started = started;

        let await_oldest = async |in_flight: &mut VecDeque<(Instant, klamm_client::Delivery)>| {
            let (_, delivery) = &mut in_flight[0];
            delivery.await.map_err(|error| error.cause)?;
            if let Some((since, _)) = in_flight.pop_front()
                && header.is_none()
            {
                stats.borrow_mut().add(self.value_bytes as usize, Some(since));
            }
            anyhow::Ok(())
        };

        for (number, producer) in
            (0..self.size.records.unwrap_or(PRODUCE_RECORDS)).zip(producers.iter().cycle())
        {
            let mut next_send = std::pin::pin!(pacer.next());
            let scheduled = loop {
                let is_settled = in_flight
                    .front_mut()
                    .map(|(_, delivery): &mut (_, klamm_client::Delivery)| delivery.is_settled());
                tokio::select! {
                    biased;
                    scheduled = &mut next_send, if is_settled != Some(true) => break scheduled.unwrap_or_else(Instant::now),
                    settled = await_oldest(&mut in_flight), if is_settled.is_some() => settled?,
                }
            };

            let stamp = ((scheduled - started).as_micros() as u64).to_be_bytes();
            let headers = header.map(|name| (name.as_bytes(), Some(&stamp[..])));
            let record = Record::to(&self.size.topic).value(values.get(number)).headers(headers.as_slice());
            in_flight.push_back((scheduled, producer.enqueue(record).await?));
        }

        while !in_flight.is_empty() {
            await_oldest(&mut in_flight).await?;
        }
        Ok(())
    }

    async fn latency(mut self, properties: &Properties, stats: &RefCell<Stats>) -> Result<()> {
        let count = *self.size.records.get_or_insert(LATENCY_RECORDS);
        let header = format!("{HEADER}.{}", std::process::id());
        self.rate.get_or_insert(1_000.0);

        let producers = self.connect(properties).await?;
        let mut consumer = self.size.consumer(properties, |_| true).await?;
        for (topic_partition, end) in
            consumer.admin().offsets(consumer.assignment(), Position::End).await?.all()?
        {
            consumer.seek(&topic_partition, Position::Offset(end))?;
        }

        let read = async {
            while stats.borrow().records < count
                && let Some(records) = consumer.poll().await?
            {
                for stamp in records.iter().filter_map(|record| record.header(&header)?.try_into().ok()) {
                    let scheduled =
                        stats.borrow().started.checked_add(Duration::from_micros(u64::from_be_bytes(stamp)));
                    stats.borrow_mut().add(self.value_bytes as usize, scheduled);
                }
            }
            Ok(())
        };
        tokio::try_join!(self.produce(&producers, stats, Some(&header)), read).map(drop)
    }
}

impl BenchArgs {
    /// Creates a consumer that belongs to no group, because a benchmark must not move a group's offsets.
    async fn consumer(&self, properties: &Properties, includes: impl Fn(u64) -> bool) -> Result<Consumer> {
        let mut consumer = Consumer::builder(properties).group("").from_beginning().connect().await?;
        let topic = consumer.admin().describe_topics([&self.topic]).await?.one()?;
        consumer.assign(
            topic.topic_partitions().filter(|topic_partition| includes(topic_partition.partition as u64)),
        )?;
        Ok(consumer)
    }

    async fn consume(&self, properties: &Properties, stats: &RefCell<Stats>) -> Result<()> {
        let remaining = || self.records.unwrap_or(u64::MAX) - stats.borrow().records;
        let client = async |index| {
            let mut consumer =
                self.consumer(properties, |partition| partition % self.clients == index).await?;
            let mut unfinished: Partitions = consumer.assignment();
            for (topic_partition, end) in
                consumer.admin().offsets(unfinished.clone(), Position::End).await?.all()?
            {
                consumer.end_at(&topic_partition, end)?;
            }

            while !unfinished.is_empty() && remaining() > 0 {
                match consumer.next().await? {
                    Some(Event::Records(records)) => {
                        for record in records.iter().take(remaining() as usize) {
                            stats.borrow_mut().add(record.value().map_or(0, <[u8]>::len), None);
                        }
                    }
                    Some(Event::Ended(topic_partition)) => {
                        unfinished.remove(&topic_partition);
                    }
                    _ => {}
                }
            }
            Ok(())
        };

        try_all(usize::MAX, (0..self.clients).map(client)).await.map(drop)
    }
}
