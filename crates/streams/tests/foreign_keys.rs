//! Tests foreign-key joins whose values do not encode to the same bytes twice.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use klamm_client::Producer;
use klamm_streams::testing::TestDriver;
use klamm_streams::*;
use klamm_testing::Cluster;
use klamm_util::random::Rng;
use proptest::collection::vec;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use crate::support::*;

const SUBSCRIPTIONS: &str = "app-inner-subscription-registration-topic";

thread_local! {
    static RNG: RefCell<Rng> = const { RefCell::new(Rng::new(0)) };
}

fn random_below(limit: u64) -> i64 {
    RNG.with_borrow_mut(|rng| rng.below(limit)) as i64
}

/// A number, followed by three bytes in a random order. Two encodings are sometimes equal, as those of a small map are.
#[derive(Clone)]
struct Shuffled(i64);

impl Data for Shuffled {
    fn encode(&self, out: &mut Vec<u8>, _: &DataContext<'_>) -> Result<(), BoxError> {
        let mut members = *b"abc";
        members.sort_by_cached_key(|_| random_below(1_000));
        out.extend(self.0.to_be_bytes().into_iter().chain(members));
        Ok(())
    }

    fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError> {
        i64::decode(&bytes[..8], context).map(Self)
    }
}

#[derive(Clone, Copy, Debug)]
enum LeftTable {
    Stored,
    OwnTopicAsChangelog,
    Versioned,
    Filtered,
    Mapped,
    Joined,
    Suppressed,
}

const LEFT_TABLES: [LeftTable; 7] = [
    LeftTable::Stored,
    LeftTable::OwnTopicAsChangelog,
    LeftTable::Mapped,
    LeftTable::Joined,
    LeftTable::Filtered,
    LeftTable::Versioned,
    LeftTable::Suppressed,
];

fn referenced(number: i64) -> Option<i64> {
    Some(number % 4).filter(|key| *key != 3)
}

/// Joins `left` with `right` into the stores `inner` and `outer`. The left values are numbers in the type `V`.
fn joins<V: Data>(kind: LeftTable, number_of: fn(&V) -> i64) -> Topology {
    let builder = StreamsBuilder::new();
    let right = builder.table::<i64, Shuffled>("right");
    let left = builder.table::<i64, V>("left");
    let left = match kind {
        LeftTable::Stored | LeftTable::OwnTopicAsChangelog => left,
        LeftTable::Versioned => left.stored(Stored::named("versions").versioned(ms(3_600_000))),
        LeftTable::Filtered => left.filter(|_, _| true),
        LeftTable::Mapped => left.map_values(|value| value),
        LeftTable::Joined => left.left_join(&right, |value, _| value.clone()),
        LeftTable::Suppressed => left.suppress(Suppressed::until_time_limit(ms(0))),
    };

    let extractor = || {
        let call_count = AtomicU32::new(0);
        move |_: &i64, value: &V| {
            assert!(call_count.fetch_add(1, Relaxed) < 10_000, "subscriptions are circling");
            referenced(number_of(value))
        }
    };
    let pair =
        move |left: &V, right: Option<&Shuffled>| 100 * number_of(left) + right.map_or(99, |right| right.0);
    left.join_by_foreign_key(&right, extractor(), move |left, right| pair(left, Some(right)))
        .named("inner")
        .stored("inner");
    left.left_join_by_foreign_key(&right, extractor(), pair).named("outer").stored("outer");

    let optimization = if matches!(kind, LeftTable::OwnTopicAsChangelog) { "all" } else { "none" };
    builder.build_with(&Properties::new().set("topology.optimization", optimization)).unwrap()
}

/// The latest value of each topic and key.
#[derive(Default)]
struct Model(BTreeMap<(&'static str, i64), Option<i64>>);

impl Model {
    fn rows(&self, store: &str) -> Vec<(i64, i64)> {
        let join = |(&(topic, key), left): (&(&str, i64), &Option<i64>)| {
            let left = left.filter(|_| topic == "left")?;
            let right = referenced(left).and_then(|key| *self.0.get(&("right", key))?);
            Some((key, 100 * left + right.or((store == "outer").then_some(99))?))
        };
        self.0.iter().filter_map(join).collect()
    }

    async fn send(&mut self, producer: &Producer, topic: &'static str, key: i64, value: Option<i64>) {
        producer.enqueue(client::Record::to(topic).key(key).value(value)).await.unwrap();
        self.0.insert((topic, key), value);
    }

    /// Waits until the joins are right, and checks that they then come to rest.
    async fn check(&self, cluster: &Cluster) {
        let is_right = async |store: &str| {
            let records = read(cluster, &format!("app-{store}-changelog")).await;
            let rows: BTreeMap<i64, Option<i64>> = records
                .iter()
                .map(|record| (record.get().decode_key().unwrap(), record.decode().unwrap()))
                .collect();
            rows.into_iter().filter_map(|(key, value)| Some((key, value?))).eq(self.rows(store))
        };
        let subscription_count = async || read(cluster, "app-inner-subscription-store-changelog").await.len();

        for _ in 0..12 {
            let count = subscription_count().await;
            sleep(ms(5_000)).await;
            if is_right("inner").await && is_right("outer").await && subscription_count().await == count {
                return;
            }
        }
        panic!("the joins are wrong, or keep subscribing");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn a_join_equals_its_model_after_every_commit(
        steps in vec((0..8_u8, 0..3_i64, prop::option::weighted(0.8, 0..12_i64)), 0..40),
        kind in prop::sample::select(&LEFT_TABLES[..]),
        cache_bytes in prop::sample::select(&[0, 1 << 20][..]),
        seed in any::<u64>().no_shrink(),
    ) {
        RNG.set(Rng::new(seed));
        let builder = TestDriver::builder(&joins(kind, |value: &Shuffled| value.0)).partitions(3).commit_manually();
        let mut driver = builder.set("statestore.cache.max.bytes", cache_bytes).build().unwrap();
        let mut model = Model::default();

        for (action, key, value) in steps.into_iter().chain([(7, 0, None)]) {
            match action {
                0..=5 => {
                    let topic = if action < 4 { "left" } else { "right" };
                    driver.input(topic).send(key, value).unwrap();
                    model.0.insert((topic, key), value);
                }
                6 => driver.crash().unwrap(),
                _ => {
                    driver.commit().unwrap();
                    for store in ["inner", "outer"] {
                        prop_assert_eq!(driver.rows::<i64, i64>(store).unwrap(), model.rows(store));
                    }
                }
            }
        }
    }
}

/// Runs `test` with an exactly-once application and a producer.
fn simulate_joins(seed: u64, topology: Topology, test: impl AsyncFnOnce(Cluster, Application, Producer)) {
    log_if_requested();
    RNG.set(Rng::new(seed));
    Cluster::builder().simulate(seed, async |cluster| {
        create_topics(&cluster, &[("left", 2), ("right", 2)]).await;
        let application = Application::new(&cluster, topology)
            .with(EXACTLY_ONCE)
            .with("session.timeout.ms=6000 heartbeat.interval.ms=500 transaction.timeout.ms=4000");
        let producer = Producer::connect(&cluster).await.unwrap();
        test(cluster, application, producer).await;
    });
}

/// `cargo xtask test --seeds 100` runs more seeds.
#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn a_join_survives_kills_while_responses_are_under_way() {
    for seed in klamm_long_runs::seeds(1..3) {
        let topology = joins(LEFT_TABLES[seed as usize % LEFT_TABLES.len()], |value: &Shuffled| value.0);
        simulate_joins(seed, topology, async |cluster, mut application, producer| {
            let mut model = Model::default();
            for round in 0..4 {
                let instance = application.start().await;
                instance.running().await.unwrap();
                for _ in 0..25 {
                    let (topic, key_count) = if random_below(4) == 0 { ("right", 3) } else { ("left", 12) };
                    let value = Some(random_below(15)).filter(|value| *value < 12);
                    model.send(&producer, topic, random_below(key_count), value).await;
                    sleep(ms(random_below(40) as u64)).await;
                }

                instance.kill_after_operations(random_below(60) as u64, ms(1_000)).await;
                if round == 2 {
                    application.directory =
                        Application::new(&cluster, application.topology.clone()).directory;
                }
            }

            let _instance = application.start().await;
            model.check(&cluster).await;
        });
    }
}

/// A number whose encoding has gained a field.
#[derive(Clone)]
struct Extended(i64);

impl Data for Extended {
    fn encode(&self, out: &mut Vec<u8>, _: &DataContext<'_>) -> Result<(), BoxError> {
        out.extend(self.0.to_be_bytes().into_iter().chain([0]));
        Ok(())
    }

    fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError> {
        i64::decode(&bytes[..8], context).map(Self)
    }
}

#[test]
fn existing_rows_get_updates_after_a_release_adds_a_field() {
    for kind in [LeftTable::Stored, LeftTable::Mapped] {
        simulate_joins(1, joins(kind, |value: &i64| *value), async |cluster, mut application, producer| {
            let mut model = Model::default();
            let instance = application.start().await;
            for key in 0..8 {
                model.send(&producer, "left", key, Some(key)).await;
                model.send(&producer, "right", key, Some(1)).await;
            }
            model.check(&cluster).await;
            instance.close().await.unwrap();

            application.topology = joins(kind, |value: &Extended| value.0);
            let _instance = application.start().await;
            model.send(&producer, "right", 0, Some(2)).await;
            model.send(&producer, "right", 1, None).await;
            model.check(&cluster).await;
        });
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Order {
    articles: HashMap<String, i64>,
    tags: HashSet<i64>,
}

#[cfg(feature = "schema-registry")]
impl HasSchema for Order {
    fn schema(
        serializer: client::schema_registry::SerializerBuilder,
    ) -> client::schema_registry::SerializerBuilder {
        serializer.protobuf(r#"syntax = "proto3"; message Order { map<string, int64> articles = 1; repeated int64 tags = 2; }"#)
    }
}

fn check_stored_rows_subscribe_once<V: Data>(wrap: fn(Order) -> V) {
    let builder = TestDriver::builder(&joins(LeftTable::Stored, |_: &V| 0));
    #[cfg(feature = "schema-registry")]
    let builder = builder.set("schema.registry.url", "mock://");
    let mut driver = builder.build().unwrap();
    for key in 0..20_i64 {
        let articles = (0..10).map(|number| (number.to_string(), number)).collect();
        driver.input("left").send(key, wrap(Order { articles, tags: (0..10).collect() })).unwrap();
    }

    for (customer, row_count) in [(Some(1_i64), 20), (None, 0)] {
        driver.crash().unwrap();
        driver.input("right").send(0_i64, customer).unwrap();
        assert_eq!(driver.rows::<i64, i64>("inner").unwrap().len(), row_count);
    }
    assert_eq!(driver.values::<()>(SUBSCRIPTIONS).unwrap().len(), 20);
    assert_eq!(driver.dropped_records(), 0);
}

#[test]
fn stored_rows_with_hash_maps_subscribe_once() {
    check_stored_rows_subscribe_once(Json);
    #[cfg(feature = "schema-registry")]
    check_stored_rows_subscribe_once(Registered);
}

#[test]
fn a_subscription_with_another_programs_hash_is_replaced() {
    let mut driver = TestDriver::new(&joins(LeftTable::Stored, |value: &i64| *value)).unwrap();
    driver.input("left").send(5_i64, 0_i64).unwrap();
    let own = driver.values::<Vec<u8>>(SUBSCRIPTIONS).unwrap().remove(0);
    let mut foreign = own.clone();
    foreign[2..18].fill(7);
    driver.input(SUBSCRIPTIONS).send(0_i64, foreign).unwrap();

    for customer in [1_i64, 2] {
        driver.crash().unwrap();
        driver.input("right").send(0_i64, customer).unwrap();
        assert_eq!(driver.rows::<i64, i64>("inner").unwrap(), [(5, customer)]);
    }
    let [_, replacement] = &driver.values::<Vec<u8>>(SUBSCRIPTIONS).unwrap()[..] else {
        panic!("one is enough")
    };
    assert_eq!(replacement[2..], own[2..]);
}

#[test]
fn the_outdated_responses_of_a_busy_row_cause_no_subscriptions() {
    let builder = TestDriver::builder(&joins(LeftTable::Stored, |value: &i64| *value)).commit_manually();
    let mut driver = builder.set("statestore.cache.max.bytes", 0).build().unwrap();
    driver.input("right").send(0_i64, 1_i64).unwrap();
    for number in 0..50_i64 {
        driver.input("left").send(5_i64, 4 * number).unwrap();
    }
    driver.commit().unwrap();

    assert_eq!(driver.values::<()>(SUBSCRIPTIONS).unwrap().len(), 50);
    assert_eq!(driver.values::<i64>("app-inner-changelog").unwrap(), [19_601]);
}

/// Encodes as the name of its topic.
#[derive(Clone)]
struct TopicName;

impl Data for TopicName {
    fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError> {
        out.extend(context.topic.bytes());
        Ok(())
    }

    fn decode(_: &[u8], _: &DataContext<'_>) -> Result<Self, BoxError> {
        Ok(Self)
    }
}

#[test]
fn an_encoding_that_depends_on_its_topic_has_javas_hash() {
    let [ours, javas] =
        [joins(LeftTable::Stored, |_: &TopicName| 0), joins(LeftTable::Stored, |_: &String| 0)].map(
            |topology| {
                let mut driver = TestDriver::new(&topology).unwrap();
                driver.input("left").send(5_i64, format!("{SUBSCRIPTIONS}-vh")).unwrap();
                driver.crash().unwrap();
                driver.input("right").send(0_i64, 1_i64).unwrap();
                driver.values::<Vec<u8>>(SUBSCRIPTIONS).unwrap()
            },
        );
    assert_eq!(ours, javas);
}
