//! Tests of the parallel consumer.

use crate::fault_injection::{broker_count_for, connect_with_retry, inject_faults, random_below};
use crate::support::*;

/// The calls of a handler: each record's number and the time of the call.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<(i64, Instant)>>>);

impl Calls {
    /// Returns a handler that takes 10 ms and fails for the numbers that `fails` selects.
    fn handler(
        &self,
        fails: fn(i64) -> bool,
    ) -> impl Fn(OwnedRecord) -> runtime::BoxFuture<'static, Result<(), Failure>> + use<> {
        let this = self.clone();
        move |record| {
            let number = record.decode().unwrap();
            this.0.lock().unwrap().push((number, Instant::now()));
            Box::pin(async move {
                sleep(ms(10)).await;
                if fails(number) { Err("no stock".into()) } else { Ok(()) }
            })
        }
    }

    fn numbers(&self) -> Vec<i64> {
        self.0.lock().unwrap().iter().map(|call| call.0).collect()
    }

    fn times(&self, filter: impl Fn(i64) -> bool) -> Vec<u128> {
        let all = self.0.lock().unwrap();
        all.iter().filter(|call| filter(call.0)).map(|call| (call.1 - all[0].1).as_millis()).collect()
    }
}

async fn parallel_stopping_after(cluster: &Cluster, lifetime_ms: u64) -> Parallel {
    let consumer = connect_with_retry(|| {
        member(with(cluster, "max.poll.records=50 request.timeout.ms=3000"), "cooperative-sticky").connect()
    })
    .await;
    let handle = consumer.handle();
    tokio::spawn(async move {
        sleep(ms(lifetime_ms)).await;
        handle.stop();
    });
    Parallel::new(consumer)
}

#[test]
fn concurrency_is_as_high_as_the_order_allows() {
    for (order, at_a_time) in [(Order::None, 64), (Order::Key, 7), (Order::Partition, 1)] {
        simulate(1, async |cluster| {
            fill(&cluster, 0..448).await;
            let calls = Calls::default();
            parallel_stopping_after(&cluster, 9_000)
                .await
                .order(order)
                .concurrency(64)
                .run(calls.handler(|_| false))
                .await
                .unwrap();
            assert_eq!(
                (calls.times(|_| true).pop(), committed(&cluster).await),
                (Some(4_480 / at_a_time - 10), vec![448])
            );
        });
    }
}

#[test]
fn a_failing_record_goes_through_retries_retry_topics_and_the_dead_letter_topic_without_blocking_other_keys()
{
    simulate(1, async |cluster| {
        fill(&cluster, 0..14).await;
        let calls = Calls::default();
        let producer = Producer::connect(&cluster).await.unwrap();
        let parallel = parallel_stopping_after(&cluster, 100_000)
            .await
            .retry(Retry::exponential(3).backoff(ms(1_000), ms(9_000)));
        parallel
            .retry_topics(&producer, [ms(20_000), ms(60_000)])
            .dead_letter(&producer, "out")
            .run(calls.handler(|number| number == 3))
            .await
            .unwrap();

        let seconds =
            |wanted| Vec::from_iter(calls.times(|number| number == wanted).into_iter().map(|ms| ms / 1_000));
        assert_eq!([3, 10, 11].map(seconds), [vec![0, 1, 3, 23, 24, 26, 86, 87, 89], vec![3], vec![0]]);

        let [forwarded] = &read_topic(&cluster, "out").await[..] else {
            panic!("expected exactly one dead-letter record")
        };
        let headers: Vec<_> = forwarded
            .get()
            .headers()
            .filter(|(name, _)| name.starts_with(b"__dlq.errors."))
            .map(|(name, value)| format!("{}={}", name[13..].escape_ascii(), value.unwrap().escape_ascii()))
            .collect();
        assert_eq!(
            headers.join(" "),
            "topic=t partition=0 offset=3 group=g delivery.count=9 message=no stock"
        );
        assert_eq!(
            (forwarded.decode(), forwarded.get().decode_key(), committed(&cluster).await),
            (Ok(3_i64), Ok(3_i64), vec![14, 1, 1])
        );
    });
}

#[test]
fn completed_records_after_a_stuck_record_are_not_reprocessed_and_the_buffer_is_bounded() {
    for (metadata_bytes, reprocessed) in [(4_096, 0..1), (40, 300..500)] {
        Cluster::builder().set("offset.metadata.max.bytes", metadata_bytes).simulate(1, async |cluster| {
            fill(&cluster, 0..2_000).await;
            let calls = Calls::default();
            let retry = Retry::exponential(2).backoff(ms(20_000), ms(20_000));
            let stopped = parallel_stopping_after(&cluster, 90_000)
                .await
                .buffer_records(70)
                .retry(retry)
                .run(calls.handler(|number| number == 3))
                .await;
            assert_eq!(
                (stopped.unwrap_err().to_string(), committed(&cluster).await),
                ("t-0, offset 3: no stock".to_owned(), vec![3])
            );
            assert!((400..500).contains(&calls.numbers().len()));

            parallel_stopping_after(&cluster, 9_000)
                .await
                .skip()
                .run(calls.handler(|number| number == 3))
                .await
                .unwrap();
            assert!(
                reprocessed.contains(&(calls.numbers().len() - 2_002))
                    && BTreeSet::from_iter(calls.numbers()).len() == 2_000
            );
        });
    }
}

#[test]
fn a_batch_that_fails_midway_is_retried_from_the_failed_record() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..6).await;
        let (sender, receiver) = std::sync::mpsc::channel();
        let handler = move |records: Vec<OwnedRecord>| {
            let offsets: Vec<_> = records.iter().map(|record| record.get().offset()).collect();
            sender.send(offsets.clone()).unwrap();
            async move {
                offsets.iter().position(|offset| *offset == 1).map_or(Ok(()), |index| {
                    Err(BatchFailure::at(
                        index,
                        if index == 0 { Failure::reject("no") } else { "later".into() },
                    ))
                })
            }
        };

        parallel_stopping_after(&cluster, 9_000)
            .await
            .order(Order::Partition)
            .retry(Retry::exponential(9))
            .skip()
            .run_batches(4, handler)
            .await
            .unwrap();
        assert_eq!(Vec::from_iter(receiver.try_iter()), [[0, 1, 2, 3], [1, 2, 3, 4], [2, 3, 4, 5]]);
    });
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn each_record_is_handled_once_through_clean_stops_and_at_least_once_through_kills() {
    for seed in seeds(0..6) {
        simulate_seed(seed, broker_count_for(seed), 3, async |cluster| {
            fill(&cluster, 0..600).await;
            let has_faults = seed % 2 == 1;
            let handled = Arc::new(Mutex::new(Vec::<i64>::new()));
            let faults =
                has_faults.then(|| tokio::spawn(inject_faults(cluster.clone(), broker_count_for(seed))));

            let mut members = Vec::new();
            for is_last in [false, false, false, false, false, true] {
                let shared_handled = handled.clone();
                let rng_source = cluster.clone();
                let handler = move |record: OwnedRecord| {
                    let shared_handled = shared_handled.clone();
                    let pause = random_below(&rng_source, 1_000);
                    async move {
                        sleep(ms(pause)).await;
                        if pause <= 100 {
                            return Err("not yet".into());
                        }
                        shared_handled.lock().unwrap().push(record.decode().unwrap());
                        Ok(())
                    }
                };

                let parallel = parallel_stopping_after(
                    &cluster,
                    if is_last { 1 << 30 } else { random_below(&cluster, 15_000) },
                )
                .await;
                members
                    .push(tokio::spawn(parallel.concurrency(8).retry(Retry::exponential(99)).run(handler)));
                sleep(ms(random_below(&cluster, 8_000))).await;
                if has_faults && !is_last && random_below(&cluster, 2) == 0 {
                    members.last().unwrap().abort();
                }
            }

            while faults.as_ref().is_some_and(|faults| !faults.is_finished())
                || committed(&cluster).await != [200; 3]
            {
                sleep(ms(5_000)).await;
            }
            let handled = handled.lock().unwrap();
            assert!(
                BTreeSet::from_iter(&*handled).len() == 600 && (has_faults || handled.len() == 600),
                "{}",
                handled.len()
            );
        });
    }
}

#[test]
fn a_panic_in_a_batch_fails_only_the_record_that_caused_it() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..6).await;
        let parallel = parallel_stopping_after(&cluster, 9_000)
            .await
            .dead_letter(&Producer::connect(&cluster).await.unwrap(), "out");
        parallel
            .run_batches(6, async |records| {
                assert!(records.iter().all(|record| record.get().offset() != 4));
                Ok(())
            })
            .await
            .unwrap();
        assert_eq!(read_numbers(&cluster, "out").await, [4]);
    });
}

#[test]
fn retries_and_dead_letters_carry_the_time_of_writing_and_keep_the_original_in_a_header() {
    simulate(1, async |cluster| {
        let producer = Producer::connect(&cluster).await.unwrap();
        let start_ms = cluster.runtime().wall().0;
        producer.send(Record::to("t").value(0_i64).timestamp(start_ms - 1_000_000)).await.unwrap();
        let parallel = parallel_stopping_after(&cluster, 30_000).await.retry_topics(&producer, [ms(1_000)]);
        parallel.dead_letter(&producer, "out").run(Calls::default().handler(|_| true)).await.unwrap();
        let original = (start_ms - 1_000_000).to_string();
        for topic in ["t-retry-0", "out"] {
            let [forwarded] = &read_topic(&cluster, topic).await[..] else {
                panic!("expected exactly one record in {topic}")
            };
            assert!(forwarded.get().timestamp() >= start_ms);
            assert_eq!(forwarded.get().header("__klamm.original.timestamp"), Some(original.as_bytes()));
        }
    });
}

#[test]
fn cancelling_a_run_cancels_its_handlers_and_commits_completed_records() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let handled = Arc::new(Mutex::new(Vec::new()));
        let shared_handled = handled.clone();
        let consumer =
            member(with(&cluster, "auto.commit.interval.ms=999999"), "range").connect().await.unwrap();
        let running = Parallel::new(consumer).order(Order::Partition).run(move |record| {
            let shared_handled = shared_handled.clone();
            async move {
                sleep(ms(if record.get().offset() == 4 { 60_000 } else { 1 })).await;
                shared_handled.lock().unwrap().push(record.get().offset());
                Ok(())
            }
        });
        timeout(ms(30_000), running).await.unwrap_err();
        sleep(ms(60_000)).await;
        assert_eq!(*handled.lock().unwrap(), [0, 1, 2, 3]);
        assert_eq!(committed(&cluster).await, [4]);
    });
}
