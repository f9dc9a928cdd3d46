//! Compares the library with recordings of Kafka Streams 4.4.0: descriptions, outputs, changelogs, repartition
//! records, internal topics and commit metadata.

mod recording;
mod twins;

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use klamm_client::admin::{ConfigKind, ConfigResource, ConfigSource};
use klamm_client::streams::StreamsConsumer;
use klamm_client::{Bootstrap, Event, NewTopic};
use klamm_protocol::messages::streams_group_heartbeat as wire;
use klamm_streams::testing::{TestDriver, TestDriverBuilder};
use klamm_streams::{Properties, Topology};
use klamm_testing::Cluster;
use serde_json::Value;

use self::recording::{Action, Bytes, Run, Step, Written};
use crate::support::Application;

/// The number of topologies in the recording that comes with the tests.
const TOPOLOGY_COUNT: usize = 43;

fn runs() -> Vec<(Run, Topology)> {
    let runs = recording::runs().into_iter().map(|run| {
        let properties = run.properties().fold(Properties::new(), |all, (key, value)| all.set(key, value));
        let twin = twins::topology(&run.name, &properties);
        (run, twin)
    });
    let runs: Vec<_> = runs.collect();
    assert_eq!(BTreeMap::from_iter(runs.iter().map(|(run, _)| (&run.name, ()))).len(), TOPOLOGY_COUNT);
    runs
}

fn builder(run: &Run, topology: &Topology) -> TestDriverBuilder {
    let builder = TestDriver::builder(topology).single_task().set("statestore.cache.max.bytes", 0);
    run.properties().fold(builder, |builder, (key, value)| builder.set(key, value))
}

fn perform(driver: &mut TestDriver, step: &Step) {
    match &step.action {
        Action::AdvanceClock(ms) => driver.advance_wall_clock(Duration::from_millis(*ms)).unwrap(),
        Action::Send(topic, record) => {
            let mut input = driver.input(topic).at(record.timestamp.unwrap());
            for (name, value) in &record.headers {
                input = input.header(name, value.as_ref().unwrap());
            }
            input.send(record.key.clone(), record.value.clone()).unwrap();
        }
    }
}

/// Returns what the driver has written since the last call, by topic.
fn take_written(driver: &mut TestDriver, run: &Run) -> BTreeMap<String, Vec<Written>> {
    let mut topics = BTreeMap::new();
    for topic in driver.topics() {
        let records = driver.records::<Bytes, Bytes>(&topic).unwrap().into_iter().map(|record| {
            let headers = record
                .headers
                .iter()
                .map(|(name, value)| (name.escape_ascii().to_string(), value.map(Vec::from)));
            Written {
                headers: headers.collect(),
                key: record.key,
                value: record.value,
                timestamp: Some(record.timestamp),
            }
        });
        let records: Vec<Written> = records.collect();
        if !records.is_empty() && !run.header["inputs"].as_array().unwrap().contains(&topic.clone().into()) {
            topics.insert(topic, records);
        }
    }
    topics
}

/// Removes what is not meant to be equal.
fn comparable(mut topics: BTreeMap<String, Vec<Written>>, run: &Run) -> BTreeMap<String, Vec<Written>> {
    for (topic, records) in &mut topics {
        let is_buffer = topic.contains("SUPPRESS") || topic == "app-final-store-changelog";
        for record in records.iter_mut() {
            // A dead letter has the time of its writing, and the record's time in a header.
            if let Some((_, time)) = record.headers.pop_if(|(name, _)| name == "__streams.errors.timestamp") {
                record.timestamp = String::from_utf8(time.unwrap()).unwrap().parse().ok();
            }
            // These two headers hold the name of a Java class and a Java stack trace.
            for (name, value) in &mut record.headers {
                value.take_if(|_| name.ends_with(".exception") || name.ends_with(".stacktrace"));
            }
            record.timestamp.take_if(|_| is_buffer || topic.contains("-Buffer-"));
            // Without its cache, Java takes a count of 0 for the value that a new row had before.
            if is_buffer && run.name != "suppress-time-limit" && !run.is_cached() {
                record.value = record.value.as_deref().map(without_old_values);
            }
        }
        if is_buffer {
            records.sort();
        }
    }
    topics
}

/// Removes the writes that a versioned store has rejected. Java logs them all the same.
fn without_expired_versions(
    mut topics: BTreeMap<String, Vec<Written>>,
    store_times: &mut BTreeMap<String, i64>,
) -> BTreeMap<String, Vec<Written>> {
    for name in ["app-history-changelog", "app-left-changelog", "app-right-changelog"] {
        let time = store_times.entry(name.to_owned()).or_default();
        topics.get_mut(name).into_iter().for_each(|records| {
            records.retain(|record| {
                *time = record.timestamp.unwrap().max(*time);
                record.timestamp.unwrap() >= *time - 20_000
            });
        });
    }
    topics.retain(|_, records| !records.is_empty());
    topics
}

/// Removes the prior and the old value from the changelog record of a suppression.
fn without_old_values(value: &[u8]) -> Vec<u8> {
    let number = |at: usize| i32::from_be_bytes(value[at..at + 4].try_into().unwrap()).max(0) as usize;
    let after_sized = |at: usize| at + 4 + number(at);
    let header_count_at = after_sized(16) + 4;
    let context_end = (0..2 * number(header_count_at)).fold(header_count_at + 4, |at, _| after_sized(at));
    [&value[..context_end], &value[after_sized(after_sized(context_end))..]].concat()
}

/// Replays every run, calling `after_step` with each step's number.
fn replay(is_included: impl Fn(&Run) -> bool, after_step: impl Fn(&mut TestDriver, usize)) {
    // Java's cache still returns sessions that its store has expired, so its result depends on the size of the cache.
    let is_defined = |run: &Run| !(run.is_cached() && run.name.contains("session"));
    let mut differences = BTreeMap::new();
    for (run, topology) in runs().iter().filter(|(run, _)| is_defined(run) && is_included(run)) {
        if let Err(difference) = replay_run(run, topology, &after_step) {
            let about = format!("{}, seed {}, {}", run.name, run.header["seed"], run.header["config"]);
            differences.entry(run.name.clone()).or_insert(format!("{about}: {difference}"));
        }
    }
    assert!(differences.is_empty(), "{}", Vec::from_iter(differences.into_values()).join("\n"));
}

fn replay_run(
    run: &Run,
    topology: &Topology,
    after_step: impl Fn(&mut TestDriver, usize),
) -> Result<(), String> {
    let mut driver = builder(run, topology).build().unwrap();
    let mut store_times = BTreeMap::new();
    for (number, step) in run.steps.iter().enumerate() {
        perform(&mut driver, step);
        after_step(&mut driver, number);
        let written = comparable(take_written(&mut driver, run), run);
        let expected = without_expired_versions(step.written.clone(), &mut store_times);
        compare(&format!("step {number}"), written, comparable(expected, run))?;
    }
    compare("dropped records", Some(driver.dropped_records()), run.end["dropped"].as_u64())?;
    for (partition, committed) in driver.committed_offsets() {
        if let Some(expected) = run.end["commit_metadata"][&*partition.topic].as_str() {
            compare(
                &format!("metadata of {partition}"),
                javas_part(&committed.metadata),
                javas_part(expected),
            )?;
        }
    }
    Ok(())
}

fn compare<T: PartialEq + std::fmt::Debug>(what: &str, ours: T, javas: T) -> Result<(), String> {
    if ours == javas { Ok(()) } else { Err(format!("{what}\n  ours:   {ours:?}\n  Java's: {javas:?}")) }
}

/// Returns the version, the partition time and the entries of commit metadata, without the entries that Java lacks.
fn javas_part(metadata: &str) -> Vec<u8> {
    let bytes = base64::engine::general_purpose::STANDARD.decode(metadata).unwrap();
    let mut kept = bytes[..9].to_vec();
    let mut entries = bytes.get(13..).unwrap_or_default();
    while let Some(size) = entries.first_chunk() {
        let entry = entries.split_off(..4 + u32::from_be_bytes(*size) as usize + 8).unwrap();
        kept.extend(if entry[4..].starts_with(b"t:") { &[][..] } else { entry });
    }
    kept
}

#[test]
fn descriptions_equal_javas() {
    for (run, topology) in runs() {
        let mut expected = run.header["describe"].as_str().unwrap().to_owned();
        if let Some(start) = expected.find("extractor class: ") {
            expected.replace_range(
                start..start + expected[start..].find(')').unwrap(),
                "extractor class: closure",
            );
        }
        assert_eq!(topology.describe(), expected, "{}", run.name);
    }
}

#[test]
#[ignore = "slow"]
fn every_record_equals_javas() {
    replay(|_| true, |_, _| {});
}

#[test]
#[ignore = "slow"]
fn a_crash_after_any_step_changes_no_record() {
    // A restart resets a wall-clock schedule.
    replay(|run| run.name != "process-wall-clock", |driver, _| driver.crash().unwrap());
}

#[test]
fn caching_and_losing_uncommitted_work_change_no_final_table() {
    let is_table = |name: &str| {
        ["table-", "word-", "reduce-", "tumbling", "hopping", "suppress-w"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };

    for (run, topology) in runs().iter().filter(|(run, _)| run.is_cached() && is_table(&run.name)) {
        let mut driver = builder(run, topology).commit_manually().build().unwrap();
        let mut expected = BTreeMap::<String, Vec<Written>>::new();
        for (number, step) in run.steps.iter().enumerate() {
            perform(&mut driver, step);
            match number % 23 {
                11 => driver.crash().unwrap(),
                22 => driver.commit().unwrap(),
                _ => {}
            }
            step.written.iter().for_each(|(topic, records)| {
                expected.entry(topic.clone()).or_default().extend(records.clone())
            });
        }
        driver.commit().unwrap();

        // The keys of the first depend on the values, and the values of the second on the number of updates.
        let is_compared =
            |topic: &str| topic.starts_with("out") && !["out-stored", "out-sum"].contains(&topic);
        let final_tables = |topics: BTreeMap<String, Vec<Written>>| {
            let rows =
                topics.into_iter().filter(|(topic, _)| is_compared(topic)).flat_map(|(topic, records)| {
                    records.into_iter().map(move |record| ((topic.clone(), record.key), record.value))
                });
            let mut rows = BTreeMap::from_iter(rows);
            // A group whose only row came and went between two commits never gets its count of zero.
            rows.retain(|_, value| value.as_ref().is_some_and(|value| value != &[0; 8]));
            rows
        };
        assert_eq!(final_tables(take_written(&mut driver, run)), final_tables(expected), "{}", run.name);
    }
}

#[test]
#[ignore = "slow"]
fn internal_topics_and_heartbeats_equal_javas() {
    let runs =
        BTreeMap::from_iter(runs().into_iter().map(|(run, topology)| (run.name.clone(), (run, topology))));
    Cluster::builder().simulate(1, async |cluster| {
        let admin = cluster.admin();
        // Java cannot describe the topology of this cogroup.
        for (run, topology) in runs.values().filter(|(run, _)| run.name != "cogroup") {
            let inputs = run.header["inputs"].as_array().unwrap().iter();
            _ = admin
                .create_topics(inputs.map(|name| NewTopic::new(name.as_str().unwrap()).partitions(2)))
                .await
                .unwrap();
            let application = Application::new(&cluster, topology.clone()).with("group.protocol=streams");
            let instance = application.start().await;
            instance.running().await.unwrap();
            join_as_java(&cluster, run).await;
            instance.close().await.unwrap();
            admin.delete_groups(["app"]).await.unwrap().all().unwrap();

            let mut expected = BTreeMap::new();
            for subtopology in run.header["heartbeat"].as_array().unwrap() {
                let lists = ["state_changelog_topics", "repartition_source_topics"];
                for topic in lists.iter().flat_map(|list| subtopology[list].as_array().unwrap()) {
                    let partitions = topic["partitions"].as_u64().filter(|count| *count > 0).unwrap_or(2);
                    expected.insert(
                        topic["name"].as_str().unwrap().to_owned(),
                        (partitions, topic["configs"].clone()),
                    );
                }
            }
            // An optimized table has its own topic as its changelog.
            expected.remove("table");

            let mut created = BTreeMap::new();
            for (name, topic) in
                admin.list_topics().await.unwrap().into_iter().filter(|(name, _)| name.starts_with("app-"))
            {
                let configs =
                    admin.describe_configs([ConfigResource::new(ConfigKind::Topic, &name)]).await.unwrap();
                let own = configs
                    .one()
                    .unwrap()
                    .into_iter()
                    .filter(|(_, entry)| entry.source == ConfigSource::Topic);
                created.insert(
                    name,
                    (topic.partitions.len() as u64, own.map(|(key, entry)| (key, entry.value)).collect()),
                );
            }

            assert_eq!(created, expected, "{}", run.name);
            admin.delete_topics(created.keys()).await.unwrap().all().unwrap();
        }
    });
}

/// Joins the application's streams group with the topology of Java's heartbeat, which must equal the group's.
async fn join_as_java(cluster: &Cluster, run: &Run) {
    fn list<T>(items: &Value, convert: impl Fn(&Value) -> T) -> Vec<T> {
        items.as_array().unwrap().iter().map(convert).collect()
    }

    let text = |text: &Value| text.as_str().unwrap().to_owned().into();
    let index = |index: &Value| index.as_i64().unwrap() as i16;
    let topic = |topic: &Value| wire::TopicInfo {
        name: text(&topic["name"]),
        partitions: index(&topic["partitions"]).into(),
        replication_factor: index(&topic["replication_factor"]),
        topic_configs: Vec::from_iter(
            topic["configs"]
                .as_object()
                .unwrap()
                .iter()
                .map(|(key, value)| wire::KeyValue { key: key.clone().into(), value: text(value) }),
        ),
    };

    let subtopologies = list(&run.header["heartbeat"], |subtopology| wire::Subtopology {
        subtopology_id: text(&subtopology["id"]),
        source_topics: list(&subtopology["source_topics"], text),
        source_topic_regex: Vec::new(),
        state_changelog_topics: list(&subtopology["state_changelog_topics"], topic),
        repartition_sink_topics: list(&subtopology["repartition_sink_topics"], text),
        repartition_source_topics: list(&subtopology["repartition_source_topics"], topic),
        copartition_groups: list(&subtopology["copartition_groups"], |group| wire::CopartitionGroup {
            source_topics: list(&group["source_topics"], index),
            source_topic_regex: Vec::new(),
            repartition_source_topics: list(&group["repartition_source_topics"], index),
        }),
    });
    let identity = wire::StreamsGroupHeartbeatRequest {
        topology: Some(wire::Topology { epoch: 0, subtopologies }),
        process_id: Some("java".into()),
        ..Default::default()
    };

    let bootstrap = Bootstrap::from(cluster).set("group.id", "app");
    let mut consumer = StreamsConsumer::connect_to_streams_group(bootstrap, identity).await.unwrap();
    consumer.subscribe(list(&run.header["inputs"], |name| name.as_str().unwrap().to_owned())).unwrap();
    let event = consumer.next().await;
    assert!(matches!(event, Ok(Some(Event::Assigned(_)))), "{}: {event:?}", run.name);
    consumer.close().await.unwrap();
}
