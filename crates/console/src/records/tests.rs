//! Runs searches against a real broker in virtual time, and compares the results with what was produced.

use std::collections::BTreeMap;

use klamm_admin::format::Format;
use klamm_admin::records::{DataFormat, Decoder};
use klamm_client::{Bootstrap, NewTopic, Position, Producer, Record, TopicPartition, TransactionalProducer};
use klamm_http::Slots;
use klamm_registry::RegistryClient;
use klamm_testing::Cluster;
use proptest::collection::vec;
use proptest::prelude::*;

use super::display::pretty_json;
use super::export::Export;
use super::filter::Filter;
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
    #[ignore = "slow"]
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

/// Writes each item as a key and as a value, and returns a function that exports them.
async fn exporter(
    cluster: &Cluster,
    items: &[Vec<u8>],
) -> impl AsyncFn(Option<&str>, axum::Router) -> String {
    cluster.admin().create_topics([NewTopic::new("t").partitions(1)]).await.unwrap().all().unwrap();
    let producer = Producer::connect(Bootstrap::from(cluster)).await.unwrap();
    for item in items {
        producer.send(Record::to("t").key(item.clone()).value(item.clone())).await.unwrap();
    }

    async move |csv_format, registry| {
        let export = Export {
            admin: cluster.admin().clone(),
            registry: Some(RegistryClient::in_process(registry)),
            topic: "t".to_owned(),
            filter: Filter::default(),
            formats: [DataFormat::Auto, DataFormat::named(csv_format.unwrap_or_default())],
            reads_committed: true,
            is_csv: csv_format.is_some(),
            offsets: BTreeMap::from([(0, 0..items.len() as i64)]),
        };
        let body = export.start(Slots::new(1, 1).take("").await).await.unwrap();
        String::from_utf8(axum::body::to_bytes(body, usize::MAX).await.unwrap().into()).unwrap()
    }
}

/// A registry in which every ID is the schema `"long"` of `subject`.
fn registry_with(subject: &'static str) -> axum::Router {
    axum::Router::new().fallback(async move |uri: axum::http::Uri| match uri.path().ends_with("/subjects") {
        true => format!("[{subject:?}]"),
        false => r#"{"schema":"\"long\""}"#.to_owned(),
    })
}

#[test]
fn ambiguous_bytes_are_exported_as_bytes_or_in_the_chosen_format() {
    Cluster::builder().simulate(1, async |cluster| {
        let items = [&65_387_079_i64.to_be_bytes()[..], &19.99_f32.to_be_bytes(), b"K\xf6ln", b"09", b"0x09"];
        let items = items.map(<[u8]>::to_vec);
        let export = exporter(&cluster, &items).await;
        let values = async |format, subject| {
            let text = export(Some(format), registry_with(subject)).await;
            Vec::from_iter(text.lines().skip(1).map(|row| row.split(',').nth(5).unwrap().replace('"', "")))
        };

        let shown = ["0x0000000003e5ba47", "0x419feb85", "0x4bf66c6e", "'09", "'0x09"];
        assert_eq!(values("auto", "other-value").await, shown);
        for (format, subject, index, text) in [
            ("auto", "t-value", 0, "-585395"),
            ("schema", "other-value", 0, "-585395"),
            ("int64", "t-value", 0, "65387079"),
            ("float", "", 1, "'19.99"),
            ("latin-1", "", 2, "Köln"),
            ("int16", "", 3, "12345"),
        ] {
            assert_eq!(values(format, subject).await[index], text);
        }

        let text =
            export(Some("auto"), axum::Router::new().fallback(async || axum::http::StatusCode::FORBIDDEN))
                .await;
        assert!(
            text.contains("\nThis export is incomplete: 1 record could not be searched or decoded"),
            "{text}"
        );
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 128))]

    #[test]
    fn what_is_exported_and_read_again_has_the_same_bytes(
        items in vec(prop_oneof![vec(any::<u8>(), 0..12), vec(0..4_u8, 4..9), any::<String>().prop_map(String::into_bytes)], 60),
    ) {
        Cluster::builder().simulate(1, async |cluster| {
            let text = exporter(&cluster, &items).await(None, registry_with("t-value")).await;
            let mut rest = text.as_bytes();
            for item in &items {
                let (record, size) = Format::lines(None, true).read(rest, true).unwrap().unwrap();
                assert_eq!([record.key.as_deref(), record.value.as_deref()], [Some(&item[..]); 2]);
                rest = &rest[size..];
            }
            assert!(rest.is_empty());
        });
    }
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

proptest! {
    #[test]
    fn parsers_never_panic_and_pretty_printing_preserves_values(text in r#"[\[{$]([\[\]{},:.'"\\ ä1]|"a"){0,6}[\]}]?"#) {
        let _ = crate::page::input::parse_time_ms(&text);
        let value = |text: &str| text.parse::<serde_json::Value>().ok();
        assert_eq!(pretty_json(&text).and_then(|pretty| value(&pretty)), value(&text));
    }
}
