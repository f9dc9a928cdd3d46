//! Tests of several writers on three brokers, in virtual time. For more simulation runs, add
//! `--seeds 500` to `cargo xtask test`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all};
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_protocol::mirror_link::{LINK_SETTING, NOTES_SETTING};
use klamm_testing::Cluster;
use serde_json::json;

use super::writer::build_batch;
use super::{BlockingPool, Reader, Topic, View, Writer};
use crate::error::Result;
use crate::state::{Decision, SchemaCache, SchemaResolver, Submission};

fn registry(cluster: &Cluster) -> (Reader, Writer) {
    let name = "_schemas".to_owned();
    let group = "schema-registry".to_owned();
    let reader = Reader::start(
        Topic { name, group, cluster: cluster.into(), runtime: cluster.runtime() },
        BlockingPool::Inline,
    );
    (reader.clone(), Writer::new(reader))
}

fn schema_text(number: u32) -> String {
    format!(r#"{{"type":"fixed","name":"F","size":{number}}}"#)
}

/// Registers every schema in the same subject, so that the writers compete for the same key as well as the
/// same ID.
fn decide(view: &View, number: u32) -> Result<Decision> {
    let resolver =
        SchemaResolver { state: &view.state, cache: &SchemaCache::default(), is_abandoned: &|| false };
    let (records, version) = resolver.register(
        "s",
        &Submission::from_json(&json!({ "schema": schema_text(number) }))?,
        false,
        true,
    )?;
    Ok(Decision { records, response: version.id.into() })
}

async fn register((reader, writer): &(Reader, Writer), number: u32) -> Result<i32> {
    let view = reader.fresh().await?;
    let id = writer
        .write(view.clone(), decide(&view, number)?, |view| async move { decide(&view, number) })
        .await?;
    Ok(id.as_i64().unwrap() as i32)
}

#[test]
fn an_abandoned_write_that_arrives_late_has_no_effect() {
    Cluster::builder().simulate(1, async |cluster| {
        let instance = registry(&cluster);
        assert_eq!(register(&instance, 1).await, Ok(1));
        let view = instance.0.fresh().await.unwrap();
        let late = decide(&view, 99).unwrap().records;
        for number in 2..10 {
            assert_eq!(register(&instance, number).await, Ok(number as i32));
        }
        cluster.restart(1).await;
        for records in [late.clone(), [late.clone(), late].concat()] {
            let batch = build_batch(view.end, cluster.runtime().wall().0, &records);
            let _ = cluster.admin().append_batch(&instance.0.topic.partition(), batch).await;
        }
        assert_eq!(instance.0.fresh().await.unwrap().end, 9);
    });
}

#[test]
fn ids_jump_once_after_each_promotion_that_may_have_lost_schemas() {
    Cluster::builder().simulate(1, async |cluster| {
        let promote = async |epoch: i32, notes: &str| {
            let link = format!("promoted/{epoch}//AAAAAAAAAAAAAAAAAAAAAA/source");
            let settings = [(LINK_SETTING, link), (NOTES_SETTING, notes.to_owned())];
            let changes = settings.map(|(key, value)| (key.to_owned(), ConfigChange::Set(value)));
            let resource = ConfigResource::new(ConfigKind::Topic, "_schemas");
            cluster.admin().alter_configs([(resource, changes.into())].into()).await.unwrap().one().unwrap();
        };
        let instance = registry(&cluster);
        assert_eq!(register(&instance, 1).await, Ok(1));
        promote(1, "complete").await;
        assert_eq!(register(&instance, 2).await, Ok(2));

        promote(2, "begun").await;
        let id = register(&instance, 3).await.unwrap();
        assert!(id > 100_000 && instance.0.fresh().await.unwrap().state.highest_id(".lost") >= 100_000);
        assert_eq!(register(&registry(&cluster), 4).await, Ok(id + 1));

        promote(3, "begun").await;
        assert!(register(&instance, 5).await.unwrap() > id + 100_001);
    });
}

#[test]
fn the_ids_of_a_deleted_topic_are_not_assigned_again() {
    Cluster::builder().simulate(1, async |cluster| {
        let instance = registry(&cluster);
        assert_eq!(register(&instance, 1).await, Ok(1));
        cluster.admin().delete_topics(["_schemas"]).await.unwrap().all().unwrap();
        assert_eq!(register(&instance, 2).await, Ok(2));
        assert_eq!(register(&registry(&cluster), 3).await, Ok(3));

        cluster.admin().delete_topics(["_schemas"]).await.unwrap().all().unwrap();
        assert_eq!(register(&registry(&cluster), 4).await, Ok(100_004));
    });
}

#[test]
fn ids_jump_once_for_topics_that_have_come_without_their_schemas() {
    Cluster::builder().simulate(1, async |cluster| {
        let link = "promoted/1//AAAAAAAAAAAAAAAAAAAAAA/source";
        let topics = ["a", "b"].map(|name| klamm_client::NewTopic::new(name).config(LINK_SETTING, link));
        let mut ids = Vec::new();
        for (number, topic) in (1..).zip(topics) {
            cluster.admin().create_topics([topic]).await.unwrap().one().unwrap();
            ids.push(register(&registry(&cluster), number).await.unwrap());
        }
        assert!(ids[0] > 100_000 && ids[1] == ids[0] + 1, "{ids:?}");
    });
}

#[test]
fn ids_are_never_duplicated_or_lost_while_leaders_fail() {
    for seed in klamm_long_runs::seeds(0..1) {
        Cluster::builder().brokers(3).simulate(seed, async |cluster| run_simulation(seed, &cluster).await);
    }
}

async fn run_simulation(seed: u64, cluster: &Cluster) {
    let runtime = cluster.runtime();
    let registries = [(); 3].map(|()| registry(cluster));
    let random_below = |bound: u64| runtime.random() as u64 % bound;
    let pause = |ms| runtime.sleep_until(runtime.mono().plus_ms(ms));

    let next = Cell::new(2);
    let is_over = Cell::new(false);
    let acknowledged = RefCell::new(BTreeMap::from([(register(&registries[0], 1).await.unwrap(), 1)]));
    let writing = join_all(registries.iter().map(|instance| async {
        while !is_over.get() {
            // The writers start at the same time, so that they race. Some of them time out in the middle of a
            // write.
            pause(500 - runtime.mono().0 % 500).await;
            let number = next.replace(next.get() + 1);
            let timeout_ms = random_below([50, 1_000, 30_000][random_below(3) as usize]);
            if let Some(id) =
                runtime.timeout_at(runtime.mono().plus_ms(timeout_ms), register(instance, number)).await
            {
                assert_eq!(
                    acknowledged.borrow_mut().insert(id.unwrap(), number),
                    None,
                    "seed {seed}: an id was assigned twice"
                );
            }
        }
    }));

    let faults = async {
        for step in seed..seed + 4 {
            let topic = cluster.admin().describe_topics(["_schemas"]).await.unwrap().one().unwrap();
            let leader = topic.partitions[0].leader.unwrap_or(1);
            cluster.set_delay(Duration::from_millis(random_below(4)));
            pause(2_000 - runtime.mono().0 % 500 + random_below(40)).await;
            match step % 4 {
                0 => cluster.kill(leader),
                1 => cluster.cut_power(leader),
                2 => cluster.set_suspended(leader, true),
                _ => cluster.cut_connections(),
            }
            pause(random_below(15_000)).await;
            if step % 4 == 2 { cluster.set_suspended(leader, false) } else { cluster.restart(leader).await }
        }
        is_over.set(true);
    };

    join(writing, faults).await;
    assert!(acknowledged.borrow().len() > 10, "seed {seed}: too few schemas were registered");
    for (reader, _) in registries.iter().chain([&registry(cluster)]) {
        let view = reader.fresh().await.unwrap();
        assert_eq!(
            view.state.all().count() as i64,
            view.end,
            "seed {seed}: a record that lost a race is in the topic"
        );
        for (id, number) in acknowledged.borrow().iter() {
            let texts =
                Vec::from_iter(view.state.with_id(*id).map(|version| version.content().text.to_string()));
            assert_eq!(texts, [schema_text(*number)], "seed {seed}, id {id}");
        }
    }
}
