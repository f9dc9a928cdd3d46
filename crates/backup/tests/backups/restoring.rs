//! What a restore does to the target.

use klamm_backup::{CreateOptions, RestoreOptions};
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{NewTopic, Record, TopicPartition};
use klamm_protocol::mirror_link::NOTES_SETTING;

use crate::fixture::{Fixture, assert_fails, everything, named, names, simulate};

#[test]
fn only_a_topic_that_has_never_had_records_is_filled() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.produce(1, 0..1).await;
        fixture.back_up().await;
        assert_fails(fixture.restore(named("t")).await, "t is not empty");

        fixture.create_topic(NewTopic::new("wide").partitions(3)).await;
        assert_fails(fixture.restore(named("wide")).await, "wide has more partitions");
        assert_fails(
            fixture.restore(RestoreOptions { replication_factor: Some(3), ..named("copy") }).await,
            "needs 3 brokers",
        );

        fixture.create_topic(NewTopic::new("copy").partitions(1)).await;
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn a_topic_is_read_only_until_its_restore_has_finished_and_is_left_alone_afterwards() {
    simulate(async |fixture| {
        fixture.produce(0, 0..10).await;
        fixture.commit("g", 4).await;
        let id = fixture.back_up().await.summary.id;
        let original = fixture.read("t", 0).await;
        fixture.delete_topic("t").await;

        assert!(
            fixture.kill_after(4_000, fixture.restore_with(fixture.slow_job(), named("t"))).await.is_none()
        );
        assert_fails(fixture.producer.send(Record::to("t").partition(1)).await, "is being restored");
        assert_fails(fixture.back_up_with(fixture.job(), everything()).await, "t is only partly restored");
        assert_fails(
            fixture.restore(RestoreOptions { until_ms: Some(5), ..named("t") }).await,
            &format!("continue with --backup {id}"),
        );

        fixture.restore(named("t")).await.unwrap();
        assert_eq!((fixture.read("t", 0).await, fixture.committed("g", "t").await), (original, 4));

        fixture.produce(0, 10..11).await;
        fixture.commit("g", 11).await;
        fixture.restore(named("t")).await.unwrap();
        assert_eq!(fixture.committed("g", "t").await, 11);

        fixture.delete_before(5).await;
        assert_fails(
            fixture.restore(RestoreOptions { names_groups: false, ..named("t") }).await,
            "have been deleted since",
        );
    });
}

#[test]
fn groups_and_queues_stay_within_a_shortened_log() {
    simulate(async |fixture| {
        fixture.produce(0, 0..10).await;
        for (group, offset) in [("behind", 1), ("within", 4), ("ahead", 9)] {
            fixture.commit(group, offset).await;
        }
        fixture
            .admin
            .alter_share_group_offsets("queue", [(TopicPartition::new("t", 0), 8)].into())
            .await
            .unwrap()
            .one()
            .unwrap();
        fixture.delete_before(3).await;
        fixture.back_up().await;

        let copy = TopicPartition::new("copy", 0);
        let options = RestoreOptions { until_ms: Some(5_000), ..named("copy") };
        assert_fails(
            fixture.restore(options.clone()).await,
            "no backup has the groups' positions from before",
        );
        let restored = fixture.restore(RestoreOptions { accepts_missing: true, ..options }).await.unwrap();
        assert_eq!(restored.cuts, [(copy.clone(), 6..10)].into());
        assert_eq!(fixture.read("copy", 0).await.offsets, 3..6);
        for (group, offset) in [("behind", 3), ("within", 4), ("ahead", 6)] {
            assert_eq!(fixture.committed(group, "copy").await, offset);
        }
        assert_eq!(
            fixture.admin.share_group_offsets(["queue"]).await.unwrap().one().unwrap()[&copy].start_offset,
            Some(6)
        );
    });
}

#[test]
fn a_topic_gets_its_settings_back_but_not_its_retention() {
    simulate(async |fixture| {
        fixture.delete_topic("t").await;
        fixture
            .create_topic(NewTopic::new("t").config("retention.ms", 5).config("max.message.bytes", 77))
            .await;
        fixture.back_up().await;

        assert_eq!(fixture.restore(named("copy")).await.unwrap().lifted_limits["copy"], ["retention.ms=5"]);
        let settings = fixture
            .admin
            .describe_configs([ConfigResource::new(ConfigKind::Topic, "copy")])
            .await
            .unwrap()
            .one()
            .unwrap();
        assert_eq!(
            ["retention.ms", "max.message.bytes"].map(|key| settings[key].value.clone().unwrap()),
            ["-1", "77"]
        );
    });
}

#[test]
fn a_group_that_was_left_out_can_be_restored_later() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.commit("g", 2).await;
        fixture.back_up().await;

        assert_eq!(
            fixture
                .restore(RestoreOptions { groups: names("other"), ..named("copy") })
                .await
                .unwrap()
                .group_count,
            0
        );
        fixture.restore(named("copy")).await.unwrap();
        assert_eq!(fixture.committed("g", "copy").await, 2);
    });
}

#[test]
fn a_time_limit_takes_the_positions_from_before_it_and_notices_a_deletion_after_it() {
    simulate(async |fixture| {
        let until_now = async |name| {
            let until_ms = Some(fixture.cluster.runtime().wall().0);
            fixture.sleep(10).await;
            RestoreOptions { until_ms, ..named(name) }
        };
        fixture.produce(0, 0..3).await;
        for (group, offset) in [("g", 1), ("reset", 3), ("deleted", 2)] {
            fixture.commit(group, offset).await;
        }
        fixture.back_up().await;
        fixture.produce(0, 3..5).await;
        fixture.commit("reset", 0).await;

        let before_the_work = until_now("copy").await;
        fixture.commit("g", 5).await;
        fixture.admin.delete_groups(["deleted"]).await.unwrap().one().unwrap();
        let id = fixture.back_up().await.summary.id;
        fixture.restore(before_the_work).await.unwrap();
        assert_eq!(fixture.read("copy", 0).await.offsets, 0..5);
        for (group, offset) in [("g", 1), ("reset", 0), ("deleted", 2)] {
            assert_eq!(fixture.committed(group, "copy").await, offset);
        }

        let before_the_mistake = until_now("rescued").await;
        fixture.delete_before(5).await;
        fixture.back_up().await;
        assert_fails(
            fixture.restore(before_the_mistake).await,
            &format!("--backup {id}, which has its records"),
        );
    });
}

#[test]
fn a_partition_can_begin_at_any_offset() {
    const START: i64 = 50_000_000_000;
    simulate(async |fixture| {
        let mut manifest = fixture.back_up().await;
        let partition = &mut manifest.topics.get_mut("t").unwrap().partitions[0];
        partition.start = START;
        partition.end = START;
        fixture.store.edit(&fixture.store.keys("backups/")[0], |bytes| *bytes = manifest.encode());

        fixture.restore(named("t")).await.unwrap();
        fixture.produce(0, 0..2).await;
        assert_eq!(fixture.read("t", 0).await.offsets, START..START + 2);
        fixture.store.objects().clear();
        fixture.back_up().await;
        fixture.assert_restores_equally().await;
    });
}

/// Creates what `klamm remote restore` makes of an archive of `t` that has this many records in each partition.
async fn restore_archive(fixture: &Fixture, name: &str, counts: [usize; 2]) {
    let id = &fixture.admin.list_topics().await.unwrap()["t"].id;
    let note = format!("restored:{id}:{}:{}", counts[0], counts[1]);
    fixture.create_topic(NewTopic::new(name).partitions(2).config(NOTES_SETTING, note)).await;
    for (index, count) in (0..).zip(counts) {
        for (_, time_ms, value) in fixture.read("t", index).await.records.into_iter().take(count) {
            fixture
                .producer
                .send(Record::to(name).partition(index).timestamp(time_ms).value(value))
                .await
                .unwrap();
        }
    }
}

#[test]
fn each_partition_gets_the_later_end_of_the_archive_and_the_backup() {
    simulate(async |fixture| {
        // The archive ends within this batch.
        for value in ["a", "b", "c", "d"] {
            drop(fixture.producer.enqueue(Record::to("t").partition(0).value(value)).await.unwrap());
        }
        fixture.produce(0, 4..5).await;
        fixture.commit("g", 3).await;
        fixture.back_up().await;
        fixture.produce(1, 0..2).await;

        restore_archive(fixture, "copy", [2, 2]).await;
        fixture.assert_restores_equally().await;
        assert_eq!(fixture.committed("g", "copy").await, 3);

        restore_archive(fixture, "used", [2, 2]).await;
        fixture.producer.send(Record::to("used").partition(0)).await.unwrap();
        assert_fails(fixture.restore(named("used")).await, "their offsets have been used since");
    });
}

#[test]
fn a_topic_that_only_the_archive_has_gets_its_positions() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.commit("within", 1).await;
        fixture.commit("ahead", 3).await;
        let manifest = fixture
            .back_up_with(fixture.job(), CreateOptions { topics: names("u"), ..everything() })
            .await
            .unwrap();

        fixture.delete_topic("t").await;
        let note = format!("restored:{}:2", manifest.topic_id("t").unwrap());
        fixture.create_topic(NewTopic::new("t").config(NOTES_SETTING, note)).await;
        fixture.restore(RestoreOptions { renames: [].into(), ..named("t") }).await.unwrap();
        assert_eq!([fixture.committed("within", "t").await, fixture.committed("ahead", "t").await], [1, 2]);
    });
}

#[test]
fn a_time_limit_is_refused_for_a_group_with_a_changelog() {
    simulate(async |fixture| {
        fixture.create_topic(NewTopic::new("g-counts-changelog")).await;
        fixture.commit("g", 0).await;
        fixture
            .back_up_with(fixture.job(), CreateOptions { topics: names(".*"), ..everything() })
            .await
            .unwrap();

        let options = RestoreOptions { until_ms: Some(5), ..named("copy") };
        assert_fails(fixture.restore(options.clone()).await, "would falsify the aggregates");
        fixture.restore(RestoreOptions { names_groups: false, ..options }).await.unwrap();
    });
}

#[test]
fn a_changelog_belongs_only_to_the_group_with_the_longest_matching_name() {
    simulate(async |fixture| {
        fixture.create_topic(NewTopic::new("g-stats-counts-changelog")).await;
        fixture.commit("g", 0).await;
        fixture.commit("g-stats", 0).await;
        fixture
            .back_up_with(fixture.job(), CreateOptions { topics: names(".*"), ..everything() })
            .await
            .unwrap();

        let options = RestoreOptions { until_ms: Some(5), ..named("copy") };
        assert_fails(fixture.restore(options.clone()).await, "the aggregates of \"g-stats\"");
        fixture
            .restore(RestoreOptions { groups: names("g"), accepts_missing: true, ..options })
            .await
            .unwrap();
    });
}

#[test]
fn groups_start_at_the_beginning_of_a_partition_that_only_the_archive_has() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.commit("g", 1).await;
        let id = fixture.back_up().await.topic_id("t").unwrap();

        // In the first topic the backup has later records, and in the second it has none.
        for (name, first_end) in [("behind", 0), ("level", 3)] {
            let note = format!("restored:{id}:{first_end}:0:1");
            fixture.create_topic(NewTopic::new(name).partitions(3).config(NOTES_SETTING, note)).await;
            fixture.producer.send(Record::to(name).partition(2)).await.unwrap();
            fixture.restore(named(name)).await.unwrap();

            let offsets = fixture.admin.group_offsets(["g"]).await.unwrap().one().unwrap();
            let position = |index| offsets.get(&TopicPartition::new(name, index)).map(|commit| commit.offset);
            assert_eq!([0, 1, 2].map(position), [Some(1), None, Some(0)], "{name}");
        }
    });
}

#[test]
fn a_topic_brings_its_schemas_and_avoids_a_registry_that_has_given_their_ids_away() {
    simulate(async |fixture| {
        let register = async |schema: &str| {
            fixture.create_topic(NewTopic::new("_schemas")).await;
            let value = format!(r#"{{"subject":"s","id":1,"schema":"{schema}"}}"#);
            fixture.producer.send(Record::to("_schemas").value(value)).await.unwrap();
        };
        register("own").await;
        fixture
            .back_up_with(fixture.job(), CreateOptions { topics: names(".*"), ..everything() })
            .await
            .unwrap();
        let schemas = fixture.read("_schemas", 0).await;

        fixture.delete_topic("_schemas").await;
        fixture.restore(named("first")).await.unwrap();
        assert_eq!(fixture.read("_schemas", 0).await, schemas);
        fixture.restore(named("second")).await.unwrap();

        fixture.delete_topic("_schemas").await;
        register("other").await;
        assert_fails(fixture.restore(named("third")).await, "the schema ID 1");
        fixture.restore(RestoreOptions { checks_schemas: false, ..named("third") }).await.unwrap();
    });
}
