//! The rates that clients get under each quota, measured in virtual time.
//!
//! The end-to-end test with Java's clients (`e2e/tests/tenants/rates.py`) must tolerate a busy machine. These
//! tests have no such noise, so they require the rate to within two percent.

use klamm_client::admin::QuotaEntity;

use crate::support::*;

const RECORD_BYTES: usize = 1_000;
/// A quota's windows hold 11 seconds of its rate, which a new client may use at once.
const WARM_UP_MS: u64 = 30_000;
const MEASURE_MS: u64 = 300_000;

/// Sets a quota for the client ID `limited`, and returns the settings of such a client.
async fn limit(cluster: &Cluster, key: &str, rate: f64) -> Bootstrap {
    let entity = QuotaEntity([("client-id".to_owned(), Some("limited".to_owned()))].into());
    let change = (entity, [(key.to_owned(), Some(rate))].into());
    cluster.admin().alter_quotas([change].into()).await.unwrap().all().unwrap();
    with(cluster, "client.id=limited compression.type=none batch.size=16384")
}

/// Repeats `step`, which returns how much it has done, and compares the amount per second with `quota`.
async fn assert_rate(quota: f64, mut step: impl AsyncFnMut() -> usize) {
    let mut measure = async |duration_ms| {
        let start = Instant::now();
        let mut amount = 0;
        while start.elapsed() < ms(duration_ms) {
            amount += step().await;
        }
        amount as f64 / start.elapsed().as_secs_f64()
    };
    measure(WARM_UP_MS).await;
    let rate = measure(MEASURE_MS).await;
    assert!((0.98..=1.02).contains(&(rate / quota)), "{rate} per second under a quota of {quota}");
}

/// Produces `count` records, and returns the size of their values.
async fn produce(producer: &Producer, count: usize) -> usize {
    let value = "x".repeat(RECORD_BYTES);
    for _ in 0..count {
        producer.enqueue(Record::to("t").value(&value)).await.unwrap();
    }
    producer.flush().await.unwrap();
    count * RECORD_BYTES
}

#[test]
fn a_producer_gets_its_byte_rate() {
    simulate(1, async |cluster| {
        let producer =
            Producer::connect(limit(&cluster, "producer_byte_rate", 20_000.0).await).await.unwrap();
        assert_rate(20_000.0, async || produce(&producer, 64).await).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_consumer_gets_its_byte_rate() {
    simulate(1, async |cluster| {
        let limited = limit(&cluster, "consumer_byte_rate", 20_000.0).await;
        let producer = Producer::connect(with(&limited, "client.id=free")).await.unwrap();
        produce(&producer, 8_000).await;
        // Each response then holds exactly one batch. A truncated batch at its end would count towards the quota.
        let builder = member(limited, "consumer").set("max.partition.fetch.bytes", 1);
        let mut consumer = builder.connect().await.unwrap();
        assert_rate(20_000.0, async || consumer.poll().await.unwrap().unwrap().iter().count() * RECORD_BYTES)
            .await;
    });
}

#[test]
#[ignore = "slow"]
fn an_admin_client_gets_its_rate_of_partition_mutations() {
    simulate(1, async |cluster| {
        let admin = Admin::connect(limit(&cluster, "controller_mutation_rate", 0.8).await).await.unwrap();
        let mut names = (0..).map(|number| format!("topic-{number}"));
        assert_rate(0.8, async || {
            let topic = NewTopic::new(names.next().unwrap()).partitions(2);
            admin.create_topics([topic]).await.unwrap().all().unwrap();
            2
        })
        .await;
    });
}
