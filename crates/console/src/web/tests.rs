//! Checks the verdict and the previews against real brokers, in virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use klamm_admin::cluster::health::{Findings, Level};
use klamm_admin::cluster::nodes::Nodes;
use klamm_admin::groups::{fetch_progress, set_positions};
use klamm_admin::offsets::{fetch_bounds, plan_reset};
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{Acknowledge, NewTopic, Producer, Record, ShareConsumer, TopicPartition};
use klamm_testing::Cluster;
use proptest::collection::vec;
use proptest::prelude::*;
use tokio::time::{Instant, timeout};

use super::pages::health::NODE_TIME_MS_MAX;

#[test]
fn any_paused_node_is_named_within_two_waits_and_so_is_a_lost_quorum() {
    Cluster::builder().brokers(3).simulate(1, async |cluster| {
        let admin = cluster.admin().with_time_limit(NODE_TIME_MS_MAX);
        let problems = async || {
            let started_at = Instant::now();
            let findings = Findings::of_nodes(&Nodes::fetch(&admin).await);
            assert!(started_at.elapsed().as_millis() < u128::from(2 * NODE_TIME_MS_MAX + 200));
            let problems = findings.all().iter().filter(|finding| finding.level == Level::Problem);
            Vec::from_iter(problems.map(|finding| finding.text.clone())).join("|")
        };

        for id in 1..=3 {
            assert_eq!(problems().await, "");
            cluster.set_suspended(id, true);
            let found = problems().await;
            assert!(found.contains(&format!("broker {id} does not respond")), "{found}");
            cluster.set_suspended(id, false);
            tokio::time::sleep(Duration::from_secs(10)).await;
        }

        cluster.kill(2);
        cluster.kill(3);
        tokio::time::sleep(Duration::from_secs(3)).await;
        for _ in 0..4 {
            let expected = "the quorum has no leader, or cannot be reached|broker 2 does not respond|broker 3 does not respond";
            assert_eq!(problems().await, expected);
        }
    });
}

/// Takes all available jobs, finishes those that `succeeds` accepts, and returns the offsets of all.
async fn work(cluster: &Cluster, succeeds: &[bool]) -> Vec<i64> {
    let builder =
        ShareConsumer::builder(cluster).set("group.id", "g").set("share.acknowledgement.mode", "explicit");
    let mut consumer = builder.subscribe(["t"]).connect().await.unwrap();
    let mut offsets = Vec::new();
    while let Ok(records) = timeout(Duration::from_secs(8), consumer.poll()).await {
        for record in &records.unwrap().unwrap() {
            let is_done = succeeds.get(record.offset() as usize) != Some(&false);
            consumer
                .acknowledge(&record, if is_done { Acknowledge::Accept } else { Acknowledge::Release })
                .unwrap();
            offsets.push(record.offset());
        }
    }
    consumer.close().await.unwrap();
    offsets
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 64))]

    /// Each step writes jobs, works, writes more, deletes the oldest ones, and resets the queue.
    #[test]
    fn a_reset_skips_and_repeats_exactly_the_jobs_that_its_preview_counts(
        steps in vec((vec(any::<bool>(), 0..8), 0..3_usize, 0..3_i64, any::<prop::sample::Index>()), 1..4),
    ) {
        Cluster::builder().simulate(1, async |cluster| {
            let admin = cluster.admin();
            let partition = TopicPartition::new("t", 0);
            admin.create_topics([NewTopic::new("t")]).await.unwrap().all().unwrap();
            let backoff = [("klamm.share.retry.backoff.ms".to_owned(), ConfigChange::Set("3600000".to_owned()))];
            admin.alter_configs([(ConfigResource::new(ConfigKind::Group, "g"), backoff.into())].into()).await.unwrap().all().unwrap();
            let producer = Producer::connect(&cluster).await.unwrap();

            let (mut succeeds, mut start, mut position) = (Vec::new(), 0, 0);
            set_positions(admin, "g", true, [(partition.clone(), 0)].into()).await.unwrap().all().unwrap();
            for (jobs, late_count, deleted_count, target) in &steps {
                for _ in jobs {
                    producer.send(Record::to("t")).await.unwrap();
                }
                succeeds.extend(jobs);
                let worked_end = succeeds.len() as i64;
                assert_eq!(work(&cluster, &succeeds).await, Vec::from_iter(position..worked_end));
                for _ in 0..*late_count {
                    producer.send(Record::to("t")).await.unwrap();
                    succeeds.push(true);
                }
                let end = succeeds.len() as i64;
                start = end.min(start + deleted_count);
                admin.delete_records([(partition.clone(), start)].into()).await.unwrap().all().unwrap();

                let bounds = fetch_bounds(admin, &[partition.clone()].into()).await.unwrap();
                let progress = fetch_progress(admin, vec!["g".to_owned()], true).await.unwrap().one().unwrap();
                let new = start + target.index((end - start + 1) as usize) as i64;
                let offsets = BTreeMap::from([(partition.clone(), new)]);
                let effect = plan_reset(&bounds, &progress, &offsets).0[0].1.effect;

                let is_finished = |offset: &i64| *offset < position || *offset < worked_end && succeeds[*offset as usize];
                let skipped = (start..new).filter(|offset| !is_finished(offset)).count() as i64;
                let repeated = (new..end).filter(is_finished).count() as i64;
                assert_eq!((effect.skipped, effect.repeated, effect.is_bound), (skipped, repeated, false));
                set_positions(admin, "g", true, offsets).await.unwrap().all().unwrap();
                position = new;
            }
            assert_eq!(work(&cluster, &[]).await, Vec::from_iter(position..succeeds.len() as i64));
        });
    }
}
