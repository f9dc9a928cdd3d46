//! Runs searches against a real broker in virtual time, and compares the results with what was produced.

use std::collections::BTreeMap;

use klamm_admin::records::Decoder;
use klamm_client::{Bootstrap, NewTopic, Position, Producer, Record, TopicPartition, TransactionalProducer};
use klamm_http::Slots;
use klamm_registry::RegistryClient;
use klamm_testing::Cluster;
use proptest::collection::vec;
use proptest::prelude::*;

use super::display::pretty_json;
use super::export::Export;
use super::filter::{Filter, json_pointer};
use super::search::Search;
use crate::page::input::Input;

/// Whether the transaction commits, and for each record its partition, whether it is a hit, and its size.
type Transaction = (bool, Vec<(i32, bool, usize)>);

/// Produces the transactions. Returns the timestamp, partition and offset of each hit, and whether it was
/// committed.
async fn produce(cluster: &Cluster, transactions: &[Transaction]) -> Vec<((i64, i32, i64), bool)> {
    cluster.admin().create_topics([NewTopic::new("t").partitions(3)]).await.unwrap().all().unwrap();
    let mut producer = TransactionalProducer::connect(Bootstrap::from(cluster), "x").await.unwrap();

    let mut hits = Vec::new();
    let mut time = cluster.runtime().wall().0;
    for (commits, records) in transactions {
        let transaction = producer.begin().await.unwrap();
        let mut sent = Vec::new();
        for &(partition, is_hit, bytes) in records {
            time += 1;
            let record = Record::to("t")
                .partition(partition)
                .timestamp(time)
                .key(is_hit.to_string())
                .value(vec![b'x'; bytes]);
            sent.push((transaction.enqueue(record).await.unwrap(), time, is_hit));
        }

        for (delivery, time, is_hit) in sent {
            let at = delivery.await.unwrap();
            hits.extend(is_hit.then_some(((time, at.partition, at.offset), *commits)));
        }
        assert!(if *commits {
            transaction.commit().await.is_ok()
        } else {
            transaction.abort().await.is_ok()
        });
    }

    // Wait, in virtual time, for the last transaction markers.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    hits
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 16))]

    #[test]
    fn consecutive_pages_return_each_hit_once_with_any_budget(
        transactions in vec((any::<bool>(), vec((0..3, any::<bool>(), prop_oneof![20 => Just(5), 1 => Just(70_000)]), 1..40)), 0..6),
        searches in vec((any::<[bool; 2]>(), proptest::option::of(0..3), 1..12_usize, prop_oneof![0..300_i64, Just(i64::MAX)]), 8),
    ) {
        Cluster::builder().simulate(1, async |cluster| {
            let written = produce(&cluster, &transactions).await;
            let admin = cluster.admin();
            let ends = admin.offsets((0..3).map(|index| TopicPartition::new("t", index)), Position::End).await.unwrap().all().unwrap();

            for &([goes_back, reads_committed], first, hits_max, bytes_max) in &searches {
                let filter = Filter::from_input(&Input::parse("key=true", &[])).unwrap();
                let deadline = tokio::time::Instant::now() + std::time::Duration::from_hours(1);
                let search = Search { admin, decoder: Decoder::default(), topic: "t", filter, is_backward: goes_back, reads_committed, first_partition: first, hits_max, bytes_max, deadline };

                let mut rest = BTreeMap::from_iter(ends.iter().map(|(at, end)| (at.partition, 0..*end)));
                let mut seen = Vec::new();
                while !rest.is_empty() {
                    let found = search.run(rest.clone()).await.unwrap();
                    assert!(found.remaining != rest && found.errors.is_empty() && found.hits.len() <= hits_max);
                    seen.extend(found.hits.iter().map(|hit| (hit.time, hit.partition, hit.offset)));
                    rest = found.remaining;
                }

                let visible = written.iter().filter(|(_, is_committed)| *is_committed || !reads_committed);
                let mut expected = Vec::from_iter(visible.map(|(hit, _)| *hit));
                expected.sort_by_key(|&(time, partition, _)| {
                    (Some(partition) != first, if goes_back { -time } else { time })
                });
                // Only a search with an unlimited budget keeps timestamp order across partitions.
                if bytes_max < i64::MAX {
                    seen.sort_by_key(|&(_, partition, _)| partition);
                    expected.sort_by_key(|&(_, partition, _)| partition);
                }
                assert_eq!(seen, expected);
            }
        });
    }
}

#[test]
fn a_batch_may_take_longer_to_arrive_than_other_responses() {
    Cluster::builder().simulate(1, async |cluster| {
        produce(&cluster, &[(true, vec![(0, true, 5)])]).await;
        let impatient =
            Bootstrap::from(&cluster).set("request.timeout.ms", 5_000).set("default.api.timeout.ms", 5_000);
        let admin = klamm_client::Admin::connect(impatient).await.unwrap();
        let search = Search {
            admin: &admin,
            decoder: Decoder::default(),
            topic: "t",
            filter: Filter::from_input(&Input::parse("", &[])).unwrap(),
            is_backward: false,
            reads_committed: false,
            first_partition: None,
            hits_max: 1,
            bytes_max: i64::MAX,
            deadline: tokio::time::Instant::now() + std::time::Duration::from_hours(1),
        };

        let range = BTreeMap::from([(0, 0..1)]);
        search.run(range.clone()).await.unwrap();
        cluster.set_delay(std::time::Duration::from_secs(6));
        assert_eq!(search.run(range).await.unwrap().hits.len(), 1);
    });
}

#[test]
fn an_export_says_if_only_the_registry_could_tell_a_number_from_a_schema_id() {
    Cluster::builder().simulate(1, async |cluster| {
        cluster.admin().create_topics([NewTopic::new("t").partitions(1)]).await.unwrap().all().unwrap();
        let producer = Producer::connect(Bootstrap::from(&cluster)).await.unwrap();
        for number in [7, 1_800_000_000_000_i64] {
            producer.send(Record::to("t").value(number.to_be_bytes().to_vec())).await.unwrap();
        }

        let refusing = axum::Router::new().fallback(async || axum::http::StatusCode::FORBIDDEN);
        let export = Export {
            admin: cluster.admin().clone(),
            registry: Some(RegistryClient::in_process(refusing)),
            topic: "t".to_owned(),
            filter: Filter::from_input(&Input::parse("", &[])).unwrap(),
            reads_committed: true,
            is_csv: true,
            offsets: BTreeMap::from([(0, 0..2)]),
        };
        let body = export.start(Slots::new(1, 1).take("").await).await.unwrap();
        let text = String::from_utf8(axum::body::to_bytes(body, usize::MAX).await.unwrap().into()).unwrap();

        assert_eq!(text.lines().count(), 4, "{text}");
        assert!(
            text.contains("\nThis export is incomplete: 1 record could not be searched or decoded"),
            "{text}"
        );
    });
}

#[test]
fn pretty_printing_preserves_key_order_numbers_and_strings() {
    let shown = pretty_json(r#" {"b": 1.50e400,"a":[ ], "\",{ ":[{},"\\"]}"#).unwrap();
    assert_eq!(
        shown.replace('\n', "|"),
        r#"{|  "b": 1.50e400,|  "a": [],|  "\",{ ": [|    {},|    "\\"|  ]|}"#
    );
    assert!(
        pretty_json("{]").is_none() && pretty_json(&("[".repeat(100_000) + &"]".repeat(100_000))).is_some()
    );
}

#[test]
fn a_path_selects_exactly_one_field() {
    assert_eq!(
        ["$.a[0].b", "ä.b", "$['a./'][\"b\"]", "$"].map(|path| json_pointer(path).unwrap()),
        ["/a/0/b", "/ä/b", "/a.~1/b", ""]
    );
    assert!(["$..a", "$.*", "$[?(@.a)]", "a['"].iter().all(|path| json_pointer(path).is_none()));
}

proptest! {
    #[test]
    fn parsers_never_panic_and_pretty_printing_preserves_values(text in r#"[\[{$]([\[\]{},:.'"\\ ä1]|"a"){0,6}[\]}]?"#) {
        let _ = (json_pointer(&text), crate::page::input::parse_time_ms(&text));
        let value = |text: &str| text.parse::<serde_json::Value>().ok();
        assert_eq!(pretty_json(&text).and_then(|pretty| value(&pretty)), value(&text));
    }
}
