//! Tests `klamm.idle.advance.ms`, with which windows close on a topic that has gone quiet.

use klamm_client::{Record as ClientRecord, TransactionalProducer};
use klamm_streams::testing::TestDriver;
use klamm_streams::*;

use crate::support::*;

#[test]
fn every_operator_that_waits_for_time_follows_the_clock() {
    let topology = topology(|b| {
        let input = b.stream::<String, i64>("in");
        let grouped = input.group_by_key();
        let windows = TimeWindows::of(ms(10_000));
        grouped.windowed_by(windows).emit_on_close().count().to_stream().to("closed");
        grouped
            .windowed_by(windows)
            .count()
            .suppress(Suppressed::until_window_closes())
            .to_stream()
            .to("suppressed");
        let sessions = grouped.windowed_by_sessions(SessionWindows::with_gap(ms(8_999)));
        sessions.emit_on_close().count().to_stream().to("sessions");
        input
            .left_join_stream(&b.stream::<String, i64>("other"), JoinWindows::within(ms(8_999)), |_, _| 1_i64)
            .to("unmatched");
        let table = b.table::<String, i64>("table").stored(Stored::named("rows").versioned(ms(60_000)));
        input.left_join_with_grace(&table, ms(9_000), |_, _| 1_i64).to("delayed");
    });

    let topics = ["closed", "suppressed", "sessions", "unmatched", "delayed"];
    let output = |driver: &mut TestDriver| topics.map(|topic| driver.values::<i64>(topic).unwrap().len());
    for (idle_ms, expected) in [(-1, 0), (2_000, 1)] {
        let mut driver = TestDriver::builder(&topology)
            .set("klamm.idle.advance.ms", idle_ms)
            .wall_clock(5_000_000)
            .build()
            .unwrap();
        driver.input("in").at(1_000).send("a", 1_i64).unwrap();
        driver.advance_wall_clock(ms(8_999)).unwrap();
        assert_eq!(output(&mut driver), [0; 5]);
        driver.advance_wall_clock(ms(1)).unwrap();
        assert_eq!(output(&mut driver), [expected; 5]);

        // The windows stay closed after a restart.
        driver.crash().unwrap();
        driver.input("in").at(2_000).send("a", 1_i64).unwrap();
        driver.advance_wall_clock(ms(60_000)).unwrap();
        assert_eq!(output(&mut driver)[..2], [0; 2]);
    }
}

#[test]
fn the_last_window_closes_but_not_while_the_broker_is_away() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, closing_sessions(false))
            .with("klamm.idle.advance.ms=5000 commit.interval.ms=100");
        let instance = application.start().await;
        instance.running().await.unwrap();
        send_keys(&cluster, 0..1).await;
        sleep(ms(10_000)).await;
        cluster.cut_power(1);
        sleep(ms(30_000)).await;
        cluster.restart(1).await;
        sleep(ms(10_000)).await;
        assert_eq!(read(&cluster, "out").await.len(), 0);
        sleep(ms(20_000)).await;
        assert_eq!(read(&cluster, "out").await.len(), 1);

        let commit_count = instance.metric("commit-total");
        sleep(ms(20_000)).await;
        assert_eq!(
            instance.metric("commit-total"),
            commit_count,
            "an idle task that emits nothing commits nothing"
        );
    });
}

fn closing_sessions(repartitions: bool) -> Topology {
    topology(|b| {
        let input = b.stream::<String, String>("in");
        let grouped = if repartitions { input.group_by(|key, _| key.clone()) } else { input.group_by_key() };
        let sessions = grouped.windowed_by_sessions(SessionWindows::with_gap(ms(30_000)));
        sessions.emit_on_close().count().to_stream().to("out");
    })
}

#[test]
#[ignore = "slow"]
fn a_topic_with_an_open_transaction_is_not_quiet() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, closing_sessions(false))
            .with("klamm.idle.advance.ms=5000 isolation.level=read_committed");
        let instance = application.start().await;
        instance.running().await.unwrap();
        send_keys(&cluster, 0..1).await;
        let mut producer = TransactionalProducer::connect(&cluster, "writer").await.unwrap();
        let transaction = producer.begin().await.unwrap();
        transaction.enqueue(ClientRecord::to("in").key("k0").value("x")).await.unwrap().await.unwrap();
        sleep(ms(45_000)).await;
        transaction.commit().await.unwrap();
        until("the session", async || !read(&cluster, "out").await.is_empty()).await;
        assert_eq!(read(&cluster, "out").await[0].decode::<i64>().unwrap(), 2);
    });
}

#[test]
fn a_repartition_topic_must_not_look_quiet_between_commits() {
    let builder = || TestDriver::builder(&closing_sessions(true)).set("klamm.idle.advance.ms", 5_000);
    assert!(builder().build().is_ok());
    let error = builder().set("commit.interval.ms", 30_000).build().err().unwrap().to_string();
    assert!(error.contains("must be more than commit.interval.ms, which is 30000"), "{error}");
}
