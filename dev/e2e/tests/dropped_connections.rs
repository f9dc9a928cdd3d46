//! Tests an idempotent producer whose connections are dropped: during a request, after it, before its
//! response, during the response, or with the request still in flight so that it arrives late. Every record
//! must be stored exactly once, in order, at its acknowledged offset.
//!
//! `--seeds` selects where connections are dropped, and `--long` sends a million records instead of 20,000.

use klamm_e2e::clients::{self, Deliveries};
use klamm_e2e::dropping_proxy::{DropPoint, DroppingProxy, Plan};
use klamm_e2e::idempotent_produce;
use klamm_e2e::node::{self, Node, Product};
use klamm_e2e::skip;
use klamm_e2e::wait;
use rdkafka::consumer::Consumer;
use rdkafka::producer::{BaseRecord, Producer, ThreadedProducer};

#[test]
#[ignore = "slow"]
fn idempotent_produce_is_exactly_once_with_flushed_acknowledgements() {
    produce_with_dropped_connections(
        "idempotent_produce_is_exactly_once_with_flushed_acknowledgements",
        "flushed",
    );
}

#[test]
#[ignore = "slow"]
fn idempotent_produce_is_exactly_once_from_the_page_cache() {
    produce_with_dropped_connections("idempotent_produce_is_exactly_once_from_the_page_cache", "page_cache");
}

fn produce_with_dropped_connections(name: &str, durability: &str) {
    if node::external_address().is_some() {
        return skip::report(name, "an external broker does not advertise the proxy");
    }

    let count = if klamm_long_runs::is_long() { 1_000_000 } else { 20_000 };
    for seed in klamm_long_runs::seeds(1..2) {
        let folder = node::temp_dir();
        let settings = [("klamm.durability", durability)];
        let (tally, drop_counts) =
            idempotent_produce::run(Product::Klamm, folder.path(), &settings, count, seed);
        eprintln!("{durability}, seed {seed}: {tally:?}, {drop_counts:?}");
        assert!(tally.is_exactly(count), "{count} sent, seed {seed}: {tally:?}");
        for point in DropPoint::ALL {
            assert!(
                drop_counts.contains_key(&point),
                "no connection was dropped at {point:?}: {drop_counts:?}"
            );
        }
    }
}

/// The API key of Produce.
const PRODUCE: &[i16] = &[0];

#[test]
#[ignore = "slow"]
fn a_batch_that_arrives_after_the_abort_does_not_begin_a_transaction() {
    let name = "a_batch_that_arrives_after_the_abort_does_not_begin_a_transaction";
    if node::external_address().is_some() {
        return skip::report(name, "an external broker does not advertise the proxy");
    }

    let folder = node::temp_dir();
    let proxy_port = node::reserve_port();
    let server = Node::start_in(Product::Klamm, folder.path(), Some(proxy_port), &[]);
    let proxy = DroppingProxy::start(proxy_port, server.address(), Plan::only(DropPoint::Late, PRODUCE));
    proxy.hold_late(true);

    let bootstrap = server.bootstrap();
    let topic = clients::unique_topic("late");
    clients::create_topic(&bootstrap, &topic, 1, &[]);
    let producer: ThreadedProducer<Deliveries> = clients::config(&bootstrap)
        .set("transactional.id", &topic)
        // The backoff is long enough that the producer does not retry during the test.
        .set("retry.backoff.ms", "20000")
        .set("retry.backoff.max.ms", "20000")
        // A new bootstrap would close the coordinator's connection too, and the abort would wait for that backoff.
        .set("metadata.recovery.strategy", "none")
        .create_with_context(Deliveries::default())
        .expect("create a producer");
    producer.init_transactions(clients::TIMEOUT).expect("init");

    producer.begin_transaction().expect("begin");
    let record =
        BaseRecord::<[u8], [u8], _>::with_opaque_to(&topic, Box::new(0)).partition(0).payload(b"late");
    producer.send(record).map_err(|(error, _)| error).expect("send");
    wait::until("a late batch", || proxy.drop_counts().get(&DropPoint::Late).copied());

    producer.abort_transaction(clients::TIMEOUT).expect("abort");
    proxy.hold_late(false);
    wait::until("the response to the late batch", || (proxy.late_responses() > 0).then_some(()));

    for isolation in ["read_committed", "read_uncommitted"] {
        let consumer = clients::consumer(&bootstrap, &[("isolation.level", isolation)]);
        let (_, end) = consumer.fetch_watermarks(&topic, 0, clients::TIMEOUT).expect("watermarks");
        // The log contains only the abort marker.
        assert_eq!(end, 1, "{isolation}");
    }
}
