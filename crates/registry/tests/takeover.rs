//! Tests that take over topics written by other registries. Each topic is read, changed, compacted by the
//! broker, and read again.

use klamm_client::{NewTopic, Producer, Record, TopicPartition};
use klamm_registry::InMemoryRegistry;
use klamm_testing::Cluster;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::routes::{Line, expand_schemas, schema};
use crate::served::{eventually, registry, run_transcript};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Release {
    Confluent,
    /// Writes `"subject":null` in global keys.
    OldConfluent,
    /// Writes the fields of a key in a different order, with spaces.
    OldKarapace,
}

const RELEASES: [Release; 3] = [Release::Confluent, Release::OldConfluent, Release::OldKarapace];

fn key(release: Release, keytype: &str, subject: Option<&str>, version: Option<i32>) -> String {
    let subject = (subject.is_some() || release != Release::Confluent)
        .then(|| format!(r#""subject":{}"#, json!(subject)));
    let magic = Some(format!(r#""magic":{}"#, i32::from(version.is_some())));
    let mut parts = vec![format!(r#""keytype":"{keytype}""#)];
    parts.extend(
        [subject, version.map(|version| format!(r#""version":{version}"#)), magic].into_iter().flatten(),
    );
    if release == Release::OldKarapace {
        parts.rotate_left(1);
    }
    format!("{{{}}}", parts.join(if release == Release::OldKarapace { ", " } else { "," }))
}

/// Returns the records of a topic that one release started and another continued.
fn fixture(first: Release, second: Release) -> Vec<(String, Option<String>)> {
    let version = |release, subject, number, id: i32, rest: &str| {
        let value = format!(
            r#"{{"subject":"{subject}","version":{number},"id":{id},"schema":{}}}"#,
            expand_schemas(rest)
        );
        (key(release, "SCHEMA", Some(subject), Some(number)), Some(value))
    };
    let other = |release, keytype, subject, value: &str| {
        (key(release, keytype, subject, None), Some(value.to_owned()))
    };

    vec![
        (key(first, "NOOP", None, None), None),
        other(first, "CONFIG", None, r#"{"compatibilityLevel":"NONE"}"#),
        other(second, "CONFIG", None, r#"{"compatibilityLevel":"FORWARD"}"#),
        other(first, "CONFIG", Some("a"), r#"{"compatibilityLevel":"NONE","aliasForDeks":"kept"}"#),
        other(first, "CONFIG", Some("old-name"), r#"{"alias":"a"}"#),
        version(first, "a", 1, 21, r#"<A_SORTED>,"guid":"00000000-0000-0000-0000-000000000021""#),
        version(first, "a", 2, 22, r#"<B>,"deleted":false,"novelty":"kept""#),
        version(first, "split-brain", 1, 22, "<C>"),
        version(first, "b", 1, 41, "<C>"),
        version(second, "b", 1, 41, r#"<C>,"deleted":true"#),
        other(first, "DELETE_SUBJECT", Some("c"), r#"{"subject":"c","version":1}"#),
        version(second, "c", 2, 23, "<D>"),
        version(first, "d", 1, 24, r#""\"int\"""#),
        other(first, "DELETE_SUBJECT", Some("d"), r#"{"subject":"d","version":1}"#),
        other(first, "CLEAR_SUBJECT", Some("d"), r#"{"subject":"d"}"#),
        version(second, "d", 2, 25, r#""a plug-in's","schemaType":"XML""#),
        version(first, "gone", 1, 26, r#""\"long\"""#),
        (key(first, "SCHEMA", Some("gone"), Some(1)), None),
        other(
            second,
            "ASSOC",
            Some("a"),
            r#"{"subject":"a","resourceName":"t","associationType":"value","tenant":"default"}"#,
        ),
        other(second, "NOVELTY", None, r#"{"is":"kept"}"#),
        other(second, "MODE", Some("a"), r#"{"damaged, and "kept""#),
        ("no JSON".to_owned(), Some(r#""kept""#.to_owned())),
    ]
}

const READ_AND_CHANGED: &str = r#"
    GET /subjects?deleted=true => ["a","b","c","d"]
    GET /subjects => ["a","c","d"]
    GET /subjects/d/versions?deleted=true => [2]
    GET /config => {"compatibilityLevel":"FORWARD"}
    GET /schemas/ids/25 => {"schema":"a plug-in's","schemaType":"XML"}
    GET /associations/resources/-/t?associationType=value => [{"subject":"a","resourceName":"t","associationType":"value"}]
    GET /associations/resources/-/t?associationType=key => []
    POST /subjects/a/versions {"schema":<A>} => {"id":21}
    POST /subjects/e/versions {"schema":<A>} => {"id":21}
    DELETE /subjects/a/versions/2 => 2
    DELETE /subjects/b?permanent=true => [1]
    DELETE /subjects/d => [2]
    DELETE /config => {"compatibilityLevel":"FORWARD"}
    PUT /config/a {"compatibility":"FULL"} => {"compatibility":"FULL"}
"#;

const READ_AGAIN: &str = r#"
    GET /subjects?deleted=true => ["a","c","d","e"]
    GET /subjects/a/versions?deletedOnly=true => [2]
    GET /subjects/d/versions?deleted=true => [2]
    GET /schemas/ids/22 => {"schema":<B>}
    GET /schemas/guids/00000000-0000-0000-0000-000000000021 => {"schema":<A_SORTED>}
    GET /config => {"compatibilityLevel":"BACKWARD"}
    GET /config/a => {"compatibilityLevel":"FULL","aliasForDeks":"kept"}
    GET /subjects/old-name/versions => [1]
    POST /subjects/f/versions {"schema":"\"float\""} => {"id":42}
    DELETE /subjects/f => [1]
"#;

fn registry_with_fixture(first: Release, second: Release) -> InMemoryRegistry {
    let mut registry = InMemoryRegistry::default();
    for (key, value) in fixture(first, second) {
        registry.append(key.as_bytes(), value.as_deref().map(str::as_bytes));
    }
    registry
}

#[test]
fn every_key_format_is_taken_over_with_and_without_compaction() {
    for uncompacted in
        RELEASES.into_iter().flat_map(|first| RELEASES.map(|second| registry_with_fixture(first, second)))
    {
        for mut registry in [uncompacted.compacted(), uncompacted] {
            Line::all(READ_AND_CHANGED).for_each(|line| line.run_on(&mut registry));
            registry = registry.compacted();
            Line::all(READ_AGAIN).for_each(|line| line.run_on(&mut registry));
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_topic_compacted_by_the_broker_is_reread_and_can_be_handed_back() {
    for first in RELEASES {
        let cluster = Cluster::builder().set("log.cleaner.backoff.ms", 10).start().await;
        let settings = [
            ("cleanup.policy", "compact"),
            ("segment.ms", "20"),
            ("delete.retention.ms", "0"),
            ("min.cleanable.dirty.ratio", "0"),
        ];
        let topic = settings
            .into_iter()
            .fold(NewTopic::new("_schemas"), |topic, (key, value)| topic.config(key, value));
        cluster.admin().create_topics([topic]).await.unwrap().one().unwrap();
        let producer = Producer::connect(&cluster).await.unwrap();
        for (key, value) in fixture(first, Release::Confluent) {
            producer.send(Record::to("_schemas").key(key).value(value)).await.unwrap();
        }

        // This registry gets no further requests until the tombstones have been written and removed.
        let idle = registry(&cluster).router();
        run_transcript(&idle, "GET /schemas/ids/41 => {\"schema\":<C>}").await;
        run_transcript(&registry(&cluster).router(), READ_AND_CHANGED).await;
        eventually(async || {
            producer.send(Record::to("_schemas").key(r#"{"keytype":"NOOP"}"#).value("{}")).await.unwrap();
            records(&cluster).await.iter().all(|(_, value)| value.is_some())
        })
        .await;

        for router in [idle, registry(&cluster).router()] {
            run_transcript(&router, READ_AGAIN.split("POST").next().unwrap()).await;
        }
        run_transcript(&registry(&cluster).router(), READ_AGAIN).await;

        let remaining = records(&cluster).await;
        let value_of = |key: String| {
            let (_, value) = remaining.iter().rfind(|(stored, _)| *stored == key)?;
            value.as_ref()?.parse::<Value>().ok()
        };
        assert_eq!(
            remaining.iter().flat_map(|(_, value)| value).filter(|value| value.contains("\"kept\"")).count(),
            5,
            "{remaining:#?}"
        );

        for (key, expected) in [
            (
                key(first, "SCHEMA", Some("a"), Some(2)),
                json!({ "subject": "a", "version": 2, "id": 22, "schema": schema("B"), "deleted": true, "novelty": "kept" }),
            ),
            (
                key(Release::Confluent, "SCHEMA", Some("f"), Some(1)),
                json!({ "subject": "f", "version": 1, "id": 42, "schema": "\"float\"", "deleted": false }),
            ),
            (
                key(Release::Confluent, "DELETE_SUBJECT", Some("f"), None),
                json!({ "subject": "f", "version": 1 }),
            ),
        ] {
            assert_eq!(value_of(key), Some(expected));
        }
    }
}

async fn records(cluster: &Cluster) -> Vec<(String, Option<String>)> {
    let mut all = Vec::new();
    let mut offset = 0;
    loop {
        let (records, next) =
            cluster.admin().read_batches(&TopicPartition::new("_schemas", 0), offset).await.unwrap();
        all.extend(records.iter().map(|record| (record.decode_key().unwrap(), record.decode().unwrap())));
        if std::mem::replace(&mut offset, next) == next {
            return all;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "slow"]
    fn compaction_does_not_change_any_response(first in 0..3_usize, steps in prop::collection::vec((0..10, 0..4_usize, 1..4_usize), 1..40)) {
        let mut steady = registry_with_fixture(RELEASES[first], Release::Confluent);
        let mut restarted = steady.compacted();
        for (kind, subject, number) in steps {
            let subject = ["a", "b", "d", ":.c:a"][subject];
            let schema = schema(["A", "B", "C"][number - 1]);
            let (method, target, body) = match kind {
                0..3 => ("POST", format!("/subjects/{subject}/versions?force"), json!({ "schema": schema })),
                3..5 => ("DELETE", format!("/subjects/{subject}?permanent={}", kind - 3), Value::Null),
                5..7 => ("DELETE", format!("/subjects/{subject}/versions/{number}?permanent={}", kind - 5), Value::Null),
                7 => ("PUT", format!("/mode/{subject}?force"), json!({ "mode": "IMPORT" })),
                8 => ("POST", format!("/subjects/{subject}/versions"), json!({ "schema": schema, "id": 20 + number, "version": number })),
                _ => ("DELETE", format!("/mode/{subject}"), Value::Null),
            };
            for (method, target) in [(method, &*target), ("GET", "/schemas?deleted")] {
                prop_assert_eq!(steady.call(method, target, body.clone(), true), restarted.call(method, target, body.clone(), true));
                restarted = restarted.compacted();
            }
        }
    }
}
