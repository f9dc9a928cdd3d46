//! Tests of which records count as handled when a consumer closes, and in the two kinds of stream.

use futures_util::{StreamExt, TryStreamExt};

use crate::support::*;

#[test]
fn a_program_that_takes_one_record_in_each_run_advances() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let mut seen = Vec::new();
        for _ in 0..3 {
            let mut consumer = member(with(&cluster, "max.poll.records=1"), "range").connect().await.unwrap();
            let records = consumer.poll().await.unwrap().unwrap();
            seen.push(records.iter().next().unwrap().offset());
            consumer.close().await.unwrap();
        }
        assert_eq!(seen, [0, 1, 2]);
    });
}

#[test]
fn the_poll_after_a_stop_marks_the_last_one_as_handled() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let mut consumer = member(&cluster, "range").connect().await.unwrap();
        while let Some(records) = consumer.poll().await.unwrap() {
            assert_eq!(records.len(), 9);
            consumer.stop();
        }
        consumer.close().await.unwrap();
        assert_eq!(committed(&cluster).await, [9]);
    });
}

#[test]
fn an_offset_beyond_the_end_does_not_commit_what_follows_a_break() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..400).await;
        cluster
            .admin()
            .alter_group_offsets("g", [(at(0), 1_000.into())].into())
            .await
            .unwrap()
            .all()
            .unwrap();
        let mut consumer = member(&cluster, "consumer").connect().await.unwrap();
        let records = consumer.poll().await.unwrap().unwrap();
        for record in &records {
            if record.offset() == 10 {
                break;
            }
        }
        consumer.close().await.unwrap();
        assert_eq!(committed(&cluster).await, [10]);
    });
}

#[test]
fn a_replay_that_is_left_early_commits_only_what_it_has_handled() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..400).await;
        let mut consumer = member(&cluster, "consumer").connect().await.unwrap();
        while !poll_numbers(&mut consumer).await.is_empty() {}
        assert_eq!(committed(&cluster).await, [400]);
        consumer.seek(&at(0), Position::Offset(0)).unwrap();
        let records = consumer.poll().await.unwrap().unwrap();
        for record in &records {
            if record.offset() == 10 {
                break;
            }
        }
        consumer.close().await.unwrap();
        assert_eq!(committed(&cluster).await, [10]);
    });
}

#[test]
fn an_earlier_pass_over_a_poll_does_not_count() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..400).await;
        let mut consumer = member(&cluster, "range").connect().await.unwrap();
        let records = consumer.poll().await.unwrap().unwrap();
        assert_eq!(records.iter().last().unwrap().offset(), 399);
        for record in &records {
            if record.offset() == 0 {
                break;
            }
        }
        consumer.close().await.unwrap();
        assert_eq!(committed(&cluster).await, [0]);
    });
}

#[test]
fn close_does_not_undo_a_manual_commit() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let mut consumer = member(&cluster, "range").connect().await.unwrap();
        let records = consumer.poll().await.unwrap().unwrap();
        for record in &records {
            drop(consumer.commit_offsets([(at(0), (record.offset() + 1).into())].into()));
            if record.offset() == 8 {
                break;
            }
        }
        consumer.close().await.unwrap();
        assert_eq!(committed(&cluster).await, [9]);
    });
}

#[test]
fn a_stopped_stream_commits_a_batch_that_was_dropped() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let consumer = member(&cluster, "range").connect().await.unwrap();
        let handle = consumer.handle();
        consumer
            .into_stream()
            .try_for_each(async |records| {
                assert_eq!(records.len(), 9);
                handle.stop();
                Ok(())
            })
            .await
            .unwrap();
        assert_eq!(committed(&cluster).await, [9]);
    });
}

#[test]
fn a_stopped_stream_waits_for_its_batches() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..40).await;
        let consumer = member(with(&cluster, "max.poll.records=10"), "range").connect().await.unwrap();
        let handle = consumer.handle();
        let done = Mutex::new(0);
        consumer
            .into_stream()
            .try_for_each_concurrent(8, async |records| {
                for _ in &records {
                    sleep(ms(100)).await;
                    *done.lock().unwrap() += 1;
                    handle.stop();
                }
                Ok(())
            })
            .await
            .unwrap();
        assert_eq!(*done.lock().unwrap(), 40);
        assert_eq!(committed(&cluster).await, [40]);
    });
}

#[test]
fn a_batch_is_not_committed_while_it_is_held() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let consumer = member(&cluster, "range").connect().await.unwrap();
        let run = consumer.into_stream().try_for_each_concurrent(4, async |records| {
            futures_util::future::join_all(records.iter().map(async |_| sleep(ms(600_000)).await)).await;
            Ok(())
        });
        let check = async {
            sleep(ms(30_000)).await;
            committed(&cluster).await
        };
        tokio::select! { _ = run => panic!("the stream ended unexpectedly"), got = check => assert_eq!(got, [0]) }
    });
}

#[test]
#[ignore = "slow"]
fn a_slow_record_stream_stays_in_its_group() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..500).await;
        let seen = Mutex::new(Vec::new());
        let run = async |after: u64| {
            sleep(ms(after)).await;
            let consumer = member(&cluster, "consumer").connect().await.unwrap();
            let mut records = consumer.into_record_stream();
            while let Some(Ok(record)) = records.next().await {
                sleep(ms(1_000)).await;
                seen.lock().unwrap().push(record.get().offset());
                record.acknowledge();
            }
        };
        let _ = timeout(ms(1_000_000), async { tokio::join!(run(0), run(20_000)) }).await;
        let mut seen = seen.into_inner().unwrap();
        seen.sort_unstable();
        assert_eq!(seen, Vec::from_iter(0..500));
    });
}

#[test]
#[ignore = "slow"]
fn a_record_stream_hands_over_a_partition_without_duplicates() {
    simulate(2, async |cluster| {
        fill(&cluster, 0..400).await;
        let seen = Mutex::new(Vec::new());
        let run = async |after: u64| {
            sleep(ms(after)).await;
            let consumer = member(with(&cluster, "max.poll.records=10"), "range").connect().await.unwrap();
            consumer
                .into_record_stream()
                .try_for_each_concurrent(16, async |record| {
                    sleep(ms(2_000)).await;
                    seen.lock().unwrap().push(record.decode::<i64>().unwrap());
                    record.acknowledge();
                    Ok(())
                })
                .await
        };
        let _ = timeout(ms(300_000), async { tokio::join!(run(0), run(10_000)) }).await;
        let mut seen = seen.into_inner().unwrap();
        seen.sort_unstable();
        assert_eq!(seen, Vec::from_iter(0..400));
    });
}

#[test]
fn a_pause_stops_a_record_stream_at_once() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..400).await;
        let consumer = member(&cluster, "range").connect().await.unwrap();
        let handle = consumer.handle();
        let mut records = consumer.into_record_stream();
        records.next().await.unwrap().unwrap().acknowledge();
        handle.pause(&at(0)).unwrap();
        let mut count = 0;
        while let Ok(Some(Ok(record))) = timeout(ms(5_000), records.next()).await {
            count += 1;
            record.acknowledge();
        }
        assert_eq!(count, 0);
    });
}
