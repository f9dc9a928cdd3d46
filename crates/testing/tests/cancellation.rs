//! Tests that drop futures at random await points and start sends concurrently. Records must stay in order,
//! and no record may be committed before it is handled.

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::fault_injection::{broker_count_for, connect_with_retry, inject_faults, random_below};
use crate::support::*;

/// Runs `work` until it has returned `Pending` a random number of times, up to `polls_max`, and then drops it.
async fn cancel_at_random<T>(cluster: &Cluster, polls_max: u64, work: impl Future<Output = T>) -> Option<T> {
    let mut polls_left = random_below(cluster, polls_max);
    let mut work = Box::pin(work);
    std::future::poll_fn(|context| match work.as_mut().poll(context) {
        std::task::Poll::Ready(output) => Some(output).into(),
        std::task::Poll::Pending if polls_left == 0 => None.into(),
        std::task::Poll::Pending => {
            polls_left -= 1;
            std::task::Poll::Pending
        }
    })
    .await
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn concurrent_sends_stay_in_order_when_some_are_cancelled() {
    for seed in seeds(0..4) {
        simulate_seed(seed, broker_count_for(seed), 3, async |cluster| {
            let to = with(&cluster, "batch.size=200 buffer.memory=2048 request.timeout.ms=2000");
            let producer =
                Producer::connect(with(to, "max.block.ms=600000 delivery.timeout.ms=600000")).await.unwrap();
            let faults = tokio::spawn(inject_faults(cluster.clone(), broker_count_for(seed)));
            let sends = stream::iter(0..3_000_i64).map(async |number| {
                // The keys differ in size, so a small record would fit in the buffer while a large one has to
                // wait.
                let key = vec![0_u8; 1 + number as usize % 7 * 100];
                let record = Record::to(["t", "out"][number as usize % 2]).key(key).value(number);
                let written = cancel_at_random(&cluster, 12, producer.send(record)).await;
                written.map(|written| written.map(|_| number).unwrap())
            });
            let acknowledged: Vec<_> =
                sends.buffered(1 + random_below(&cluster, 300) as usize).collect().await;
            faults.await.unwrap();
            producer.flush().await.unwrap();

            let mut last = BTreeMap::new();
            let mut written = BTreeSet::new();
            for record in [read_topic(&cluster, "t").await, read_topic(&cluster, "out").await].concat() {
                let number: i64 = record.decode().unwrap();
                let previous = last.insert(record.get().topic_partition().clone(), number);
                assert!(previous < Some(number), "{number} follows {previous:?}");
                written.insert(number);
            }
            assert!(acknowledged.iter().flatten().all(|number| written.contains(number)));
            assert!(acknowledged.contains(&None) && written.len() > 1_000);
        });
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn a_cancelled_consumer_commits_only_handled_records() {
    for seed in seeds(0..9) {
        simulate_seed(seed, 1, 3, async |cluster| {
            fill(with(&cluster, "batch.size=300"), 0..300).await;
            let handled = Mutex::new(BTreeSet::new());
            let handle = async |record: ConsumedRecord<'_>| {
                sleep(ms(1 + random_below(&cluster, 100))).await;
                handled.lock().unwrap().insert((record.topic_partition().clone(), record.offset()));
            };

            let to = with(&cluster, "max.poll.records=20 auto.commit.interval.ms=50");
            while committed(&cluster).await != [100; 3] {
                let mut consumer =
                    connect_with_retry(|| member(&to, GROUP_KINDS[seed as usize % 5]).connect()).await;
                match seed % 3 {
                    0 => {
                        let polling = async {
                            while let Some(records) = consumer.poll().await.unwrap() {
                                for record in &records {
                                    handle(record).await;
                                }
                            }
                        };
                        let _ = timeout(ms(20_000), cancel_at_random(&cluster, 100, polling)).await;
                        cancel_at_random(&cluster, 3, consumer.close()).await;
                    }
                    1 => {
                        let batches = consumer.into_stream().try_for_each_concurrent(4, async |records| {
                            for record in &records {
                                handle(record).await;
                            }
                            Ok(())
                        });
                        let _ = timeout(ms(20_000), cancel_at_random(&cluster, 200, batches)).await;
                    }
                    _ => {
                        let records =
                            consumer.into_record_stream().try_for_each_concurrent(8, async |record| {
                                handle(record.get()).await;
                                record.acknowledge();
                                Ok(())
                            });
                        let _ = timeout(ms(20_000), cancel_at_random(&cluster, 200, records)).await;
                    }
                }

                sleep(ms(1_000)).await;
                for (at, commit) in cluster.admin().group_offsets(["g"]).await.unwrap().one().unwrap() {
                    let unhandled = (0..commit.offset)
                        .find(|offset| !handled.lock().unwrap().contains(&(at.clone(), *offset)));
                    assert_eq!(unhandled, None, "{at} is committed at {}", commit.offset);
                }
            }
        });
    }
}

#[test]
fn close_commits_up_to_the_record_that_a_loop_was_working_on() {
    for (commits_first, expected) in [(false, 3), (true, 9)] {
        simulate(1, async |cluster| {
            fill(&cluster, 0..9).await;
            let mut consumer = member(&cluster, "range").connect().await.unwrap();
            let records = consumer.poll().await.unwrap().unwrap();
            assert!(records.iter().any(|record| record.offset() == 3));
            if commits_first {
                consumer.commit().await.unwrap();
            }
            consumer.close().await.unwrap();
            assert_eq!(committed(&cluster).await, [expected]);
        });
    }
}

#[test]
fn a_stopped_record_stream_waits_for_its_records_and_commits_up_to_the_first_gap() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let consumer = member(&cluster, "range").connect().await.unwrap();
        let handle = consumer.handle();
        let mut records = consumer.into_record_stream();
        let taken: Vec<_> = (&mut records).take(5).try_collect().await.unwrap();
        handle.stop();
        let handling = async {
            sleep(ms(5_000)).await;
            taken.into_iter().filter(|record| record.get().offset() != 3).for_each(StreamRecord::acknowledge);
        };
        assert!(tokio::join!(records.next(), handling).0.is_none());
        assert_eq!(committed(&cluster).await, [3]);
    });
}
