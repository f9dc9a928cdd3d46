//! Tests of several writers on three brokers, in virtual time. Set `KLAMM_REGISTRY_SEEDS=500` for more
//! simulation runs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all};
use klamm_testing::Cluster;
use serde_json::json;

use super::writer::batch;
use super::{Aside, Reader, Topic, View, Writer};
use crate::error::Result;
use crate::state::{Decision, Desk, Parsed, Submission};

fn registry(cluster: &Cluster) -> (Reader, Writer) {
    let name = "_schemas".to_owned();
    let group = "schema-registry".to_owned();
    let reader = Reader::start(
        Topic { name, group, cluster: cluster.into(), runtime: cluster.runtime() },
        Aside::Here,
    );
    (reader.clone(), Writer::new(reader))
}

fn text(number: u32) -> String {
    format!(r#"{{"type":"fixed","name":"F","size":{number}}}"#)
}

/// Registers every schema in the same subject, so that the writers compete for the same key as well as the
/// same id.
fn decide(view: &View, number: u32) -> Result<Decision> {
    let desk = Desk { state: &view.state, parsed: &Parsed::default(), is_abandoned: &|| false };
    let (records, version) =
        desk.register("s", &Submission::of(&json!({ "schema": text(number) }))?, false, true)?;
    Ok(Decision { records, answer: version.id.into() })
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
        let own = registry(&cluster);
        assert_eq!(register(&own, 1).await, Ok(1));
        let view = own.0.fresh().await.unwrap();
        let late = decide(&view, 99).unwrap().records;
        for number in 2..10 {
            assert_eq!(register(&own, number).await, Ok(number as i32));
        }
        cluster.restart(1).await;
        for records in [late.clone(), [late.clone(), late].concat()] {
            let batch = batch(view.end, cluster.runtime().wall().0, &records);
            let _ = cluster.admin().append_batch(&own.0.topic.partition(), batch).await;
        }
        assert_eq!(own.0.fresh().await.unwrap().end, 9);
    });
}

#[test]
fn ids_are_never_duplicated_or_lost_while_leaders_fail() {
    for seed in 0..std::env::var("KLAMM_REGISTRY_SEEDS").map_or(3, |count| count.parse().unwrap()) {
        Cluster::builder().brokers(3).simulate(seed, async |cluster| history(seed, &cluster).await);
    }
}

async fn history(seed: u64, cluster: &Cluster) {
    let runtime = cluster.runtime();
    let registries = [(); 3].map(|()| registry(cluster));
    let below = |bound: u64| runtime.random() as u64 % bound;
    let pause = |ms| runtime.sleep_until(runtime.mono().plus_ms(ms));
    let next = Cell::new(2);
    let is_over = Cell::new(false);
    let acknowledged = RefCell::new(BTreeMap::from([(register(&registries[0], 1).await.unwrap(), 1)]));
    let writing = join_all(registries.iter().map(|own| async {
        while !is_over.get() {
            // The writers start at the same time, so that they race. Some of them time out in the middle of a
            // write.
            pause(500 - runtime.mono().0 % 500).await;
            let number = next.replace(next.get() + 1);
            let patience_ms = below([50, 1_000, 30_000][below(3) as usize]);
            if let Some(id) = runtime.until(runtime.mono().plus_ms(patience_ms), register(own, number)).await
            {
                assert_eq!(
                    acknowledged.borrow_mut().insert(id.unwrap(), number),
                    None,
                    "seed {seed}: an id was assigned twice"
                );
            }
        }
    }));
    let harming = async {
        for turn in seed..seed + 4 {
            let topic = cluster.admin().describe_topics(["_schemas"]).await.unwrap().one().unwrap();
            let leader = topic.partitions[0].leader.unwrap_or(1);
            cluster.set_delay(Duration::from_millis(below(4)));
            pause(2_000 - runtime.mono().0 % 500 + below(40)).await;
            match turn % 4 {
                0 => cluster.kill(leader),
                1 => cluster.cut_power(leader),
                2 => cluster.set_suspended(leader, true),
                _ => cluster.cut_connections(),
            }
            pause(below(15_000)).await;
            if turn % 4 == 2 { cluster.set_suspended(leader, false) } else { cluster.restart(leader).await }
        }
        is_over.set(true);
    };
    join(writing, harming).await;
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
            assert_eq!(texts, [text(*number)], "seed {seed}, id {id}");
        }
    }
}
