//! Tests that local state which is kept across a reset of the application does not affect its results.

use klamm_client::{Offsets, TopicPartition};
use klamm_streams::{Properties, Stored, StreamsBuilder, Topology};
use klamm_testing::Cluster;

use crate::support::*;

/// Counts the input in `counts`, which has no changelog, and in the store `logged`, which has one.
fn counting_locally(is_regrouped: bool, logged: Option<&str>) -> Topology {
    topology(|b| {
        let input = b.stream::<String, String>("in");
        let grouped = if is_regrouped { input.group_by(|key, _| key.clone()) } else { input.group_by_key() };
        grouped.count().stored(Stored::named("counts").without_changelog());
        if let Some(name) = logged {
            grouped.count().stored(name);
        }
    })
}

async fn set_offset(cluster: &Cluster, offset: i64) {
    let offsets = Offsets::from([(TopicPartition::new("in", 0), offset.into())]);
    cluster.admin().alter_group_offsets("app", offsets).await.unwrap().all().unwrap();
}

/// Does what `klamm streams reset` does.
async fn reset(cluster: &Cluster, offset: i64) {
    let topics = cluster.admin().list_topics().await.unwrap();
    let internal = topics.keys().filter(|name| name.starts_with("app-"));
    cluster.admin().delete_topics(internal).await.unwrap().all().unwrap();
    sleep(ms(1_000)).await;
    set_offset(cluster, offset).await;
}

/// Sends one record, runs an instance, and returns its count.
async fn count_one_more(cluster: &Cluster, application: &Application) -> Option<i64> {
    send(cluster, "in", [("k", "x")]).await;
    let instance = application.start().await;
    instance.running().await.unwrap();
    sleep(ms(3_000)).await;
    let count = instance.key_value_store::<String, i64>("counts").unwrap().get("k").await.unwrap();
    instance.close().await.unwrap();
    count
}

#[test]
#[ignore = "slow"]
fn a_reset_empties_a_store_without_a_changelog() {
    for (is_regrouped, before, after, offset) in [
        (false, None, None, 0),
        (false, None, Some("new"), 2),
        (true, None, None, 0),
        (false, Some("old"), Some("old"), 5),
        (false, Some("old"), Some("new"), 0),
    ] {
        simulate(1, async |cluster| {
            let mut application =
                Application::new(&cluster, counting_locally(is_regrouped, before)).with(EXACTLY_ONCE);
            send(&cluster, "in", [("k", "x"); 4]).await;
            assert_eq!(count_one_more(&cluster, &application).await, Some(5));

            reset(&cluster, offset).await;
            application.topology = counting_locally(is_regrouped, after);
            assert_eq!(count_one_more(&cluster, &application).await, Some(6 - offset));
            assert_eq!(count_one_more(&cluster, &application).await, Some(7 - offset));
        });
    }
}

#[test]
fn a_reset_is_noticed_after_another_instance_has_run_the_task() {
    simulate(1, async |cluster| {
        let [one, other] = [(); 2].map(|()| Application::new(&cluster, counting_locally(true, None)));
        count_one_more(&cluster, &one).await;
        reset(&cluster, 0).await;
        count_one_more(&cluster, &other).await;
        assert_eq!(count_one_more(&cluster, &one).await, Some(1));
    });
}

#[test]
fn moving_an_offset_or_renaming_another_store_is_no_reset() {
    simulate(1, async |cluster| {
        let mut application = Application::new(&cluster, counting_locally(false, None));
        count_one_more(&cluster, &application).await;
        send(&cluster, "in", [("k", "skipped")]).await;
        set_offset(&cluster, 2).await;
        assert_eq!(count_one_more(&cluster, &application).await, Some(2));

        for (name, expected) in [("old", 3), ("new", 4)] {
            application.topology = counting_locally(false, Some(name));
            assert_eq!(count_one_more(&cluster, &application).await, Some(expected));
        }
        set_offset(&cluster, 4).await;
        assert_eq!(count_one_more(&cluster, &application).await, Some(6));
    });
}

#[test]
fn a_reset_empties_a_table_whose_own_topic_is_its_changelog() {
    for start_offset in [0, 1] {
        simulate(1, async |cluster| {
            let builder = StreamsBuilder::new();
            let table = builder.table::<String, String>("in");
            table.group_by(|_, _| ("k".to_owned(), 1_i64)).count().stored("counts");
            let topology = builder.build_with(&Properties::new().set("topology.optimization", "all"));
            let application = Application::new(&cluster, topology.unwrap()).with(EXACTLY_ONCE);
            count_one_more(&cluster, &application).await;

            let starts = std::collections::BTreeMap::from([(TopicPartition::new("in", 0), start_offset)]);
            cluster.admin().delete_records(starts).await.unwrap().all().unwrap();
            reset(&cluster, start_offset).await;
            send(&cluster, "in", [("other", "x")]).await;
            assert_eq!(count_one_more(&cluster, &application).await, Some(2), "from {start_offset}");
        });
    }
}
