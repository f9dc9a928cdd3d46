//! Tests input and output topics that are deleted and created again while an application runs.

use klamm_streams::Topology;
use klamm_testing::Cluster;

use crate::support::*;

fn copying() -> Topology {
    topology(|b| _ = b.stream::<String, String>("in").to("out"))
}

async fn new_record_count(cluster: &Cluster) -> usize {
    read(cluster, "out").await.iter().filter(|record| record.get().value() == Some(b"new")).count()
}

#[test]
#[ignore = "slow"]
fn a_new_input_topic_is_read_from_its_beginning() {
    for guarantee in ["", EXACTLY_ONCE] {
        for (protocol, gap_ms) in [("classic", 0), ("streams", 2_500), ("streams", 8_000)] {
            simulate(1, async |cluster| {
                let application = Application::new(&cluster, copying())
                    .with(guarantee)
                    .with(&format!("commit.interval.ms=3000 group.protocol={protocol}"));
                send_keys(&cluster, 0..10).await;
                let instance = application.start().await;
                until("the commit", async || instance.metric("commit-total") >= 2).await;
                cluster.set_delay(ms(2));
                send_keys(&cluster, 0..1).await;

                cluster.admin().delete_topics(["in"]).await.unwrap().all().unwrap();
                sleep(ms(gap_ms)).await;
                create_topics(&cluster, &[("in", 1)]).await;
                send(&cluster, "in", [("k", "new"); 30]).await;
                if timeout(ms(25_000), instance.stopped()).await.is_ok() {
                    let _restarted = application.start().await;
                    sleep(ms(20_000)).await;
                }
                assert_eq!(new_record_count(&cluster).await, 30, "{guarantee} {protocol} {gap_ms}");
            });
        }
    }
}

#[test]
fn records_are_skipped_only_while_their_topic_is_missing() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, copying())
            .with(EXACTLY_ONCE)
            .with("production.exception.handler=continue");
        let instance = application.start().await;
        cluster.admin().delete_topics(["out"]).await.unwrap().all().unwrap();
        send_keys(&cluster, 0..1).await;
        until("the skipped record", async || instance.metric("dropped-records-total") == 1).await;

        create_topics(&cluster, &[("out", 1)]).await;
        sleep(ms(100)).await;
        send(&cluster, "in", [("k", "new"); 5]).await;
        sleep(ms(5_000)).await;
        assert_eq!(new_record_count(&cluster).await, 5);
    });
}
