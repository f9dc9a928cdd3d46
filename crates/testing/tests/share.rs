//! Tests of the share consumer, both alone and with the parallel consumer.

use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};

use crate::fault_injection::{broker_count_for, connect_with_retry, inject_faults, random_below};
use crate::peer::set as put;
use crate::support::*;

const EXPLICIT: &str = "share.acknowledgement.mode=explicit share.acquire.mode=record_limit";

async fn set_group_config(cluster: &Cluster, key: &str, value: &str) {
    let change = (
        ConfigResource::new(ConfigKind::Group, "g"),
        [(key.to_owned(), ConfigChange::Set(value.to_owned()))].into(),
    );
    cluster.admin().alter_configs([change].into()).await.unwrap().all().unwrap();
}

/// Produces `count` records and makes the group start at the beginning.
async fn fill_queue(cluster: &Cluster, count: i64) {
    set_group_config(cluster, "share.auto.offset.reset", "earliest").await;
    fill(cluster, 0..count).await;
}

async fn worker(to: impl Into<Bootstrap>, properties: &str) -> ShareConsumer {
    let to = with(to, properties);
    connect_with_retry(|| ShareConsumer::builder(&to).group("g").subscribe(["t"]).connect()).await
}

/// Returns the records of the next poll, or no records after ten seconds.
async fn poll_records(consumer: &mut ShareConsumer) -> Records {
    timeout(ms(10_000), consumer.poll()).await.map_or(Records::default(), |polled| polled.unwrap().unwrap())
}

/// Polls, and returns each record's number with its delivery count.
async fn poll_deliveries(consumer: &mut ShareConsumer) -> Vec<(i64, u16)> {
    poll_records(consumer)
        .await
        .iter()
        .map(|record| (record.decode().unwrap(), record.delivery_count().unwrap()))
        .collect()
}

async fn lag(cluster: &Cluster) -> Option<i64> {
    cluster.admin().share_group_offsets(["g"]).await.ok()?.one().ok()?.values().map(|offset| offset.lag).sum()
}

#[test]
fn the_next_poll_accepts_and_closing_releases() {
    simulate(1, async |cluster| {
        fill_queue(&cluster, 4).await;
        let mut first = worker(&cluster, "max.poll.records=2 share.acquire.mode=record_limit").await;
        assert_eq!(
            [poll_deliveries(&mut first).await, poll_deliveries(&mut first).await],
            [[(0, 1), (1, 1)], [(2, 1), (3, 1)]]
        );
        first.close().await.unwrap();
        let mut second = worker(&cluster, "").await;
        assert_eq!(poll_deliveries(&mut second).await, [(2, 2), (3, 2)]);
        second.commit().await.unwrap();
        assert_eq!(lag(&cluster).await, Some(0));
        let group = cluster.admin().describe_groups(["g"]).await.unwrap().one().unwrap();
        assert_eq!(
            (&*group.group_type, &group.members[0].assignment, group.members.len()),
            ("share", &[at(0)].into(), 1)
        );
    });
}

#[test]
fn a_commit_fails_if_the_locks_of_its_records_have_expired() {
    simulate(1, async |cluster| {
        fill_queue(&cluster, 1).await;
        let mut consumer = worker(&cluster, "").await;
        poll_deliveries(&mut consumer).await;
        sleep(ms(31_000)).await;
        assert_error_contains(&consumer.commit().await.unwrap_err(), &["locks"]);
        assert_eq!((poll_deliveries(&mut consumer).await, consumer.commit().await), (vec![(0, 2)], Ok(())));
    });
}

#[test]
fn each_acknowledgement_type_has_its_effect() {
    simulate(1, async |cluster| {
        fill_queue(&cluster, 5).await;
        let mut consumer = worker(&cluster, EXPLICIT).await;
        let records = poll_records(&mut consumer).await;
        let [accepted, released, rejected, renewed, forgotten] = Vec::from_iter(&records)[..] else {
            panic!()
        };

        for (record, kind) in [
            (rejected, Acknowledge::Reject),
            (accepted, Acknowledge::Accept),
            (released, Acknowledge::Release),
        ] {
            consumer.acknowledge(&record, kind).unwrap();
        }
        assert_error_contains(
            &consumer.acknowledge(&accepted, Acknowledge::Release).unwrap_err(),
            &["t-0, offset 0", "already"],
        );

        assert_eq!(poll_deliveries(&mut consumer).await, [(1, 2)]);
        consumer.acknowledge(&released, Acknowledge::Accept).unwrap();
        sleep(ms(20_000)).await;
        consumer.acknowledge(&renewed, Acknowledge::Renew).unwrap();
        sleep(ms(20_000)).await;

        // If both were acknowledged in one request, the broker would reject both.
        assert!(consumer.acknowledge(&forgotten, Acknowledge::Accept).is_err());
        consumer.acknowledge(&renewed, Acknowledge::Accept).unwrap();
        consumer.commit().await.unwrap();
        assert_eq!((lag(&cluster).await, poll_deliveries(&mut consumer).await), (Some(1), vec![(4, 2)]));
        let counts =
            ["records-consumed-total", "acknowledgements-send-total", "acknowledgements-error-total"];
        assert_eq!(counts.map(|name| consumer.metrics()[name]), [7, 6, 0]);
    });
}

#[test]
fn a_commit_reports_failures_since_the_previous_commit_and_a_rejected_renewal_affects_nothing_else() {
    simulate(1, async |cluster| {
        fill_queue(&cluster, 2).await;
        set_group_config(&cluster, "share.renew.acknowledge.enable", "false").await;
        let mut consumer = worker(&cluster, EXPLICIT).await;
        let records = poll_records(&mut consumer).await;
        let [first, second] = Vec::from_iter(&records)[..] else { panic!() };
        consumer.acknowledge(&first, Acknowledge::Accept).unwrap();
        consumer.acknowledge(&second, Acknowledge::Renew).unwrap();
        assert_eq!(consumer.commit().await.unwrap_err().code(), Some(ErrorCode::INVALID_RECORD_STATE));
        assert_eq!((consumer.commit().await, lag(&cluster).await), (Ok(()), Some(1)));

        cluster.restart(1).await;
        consumer.acknowledge(&second, Acknowledge::Accept).unwrap();
        sleep(ms(5_000)).await;
        assert_eq!(consumer.commit().await.unwrap_err().class(), Class::Retriable);
        assert_eq!(poll_deliveries(&mut consumer).await, [(1, 1)]);
        assert_eq!(consumer.metrics()["acknowledgements-error-total"], 2);
    });
}

#[test]
#[ignore = "slow"]
fn records_are_acquired_only_during_a_poll_and_a_member_that_stops_polling_leaves() {
    simulate_seed(1, 3, 6, async |cluster| {
        fill_queue(&cluster, 60).await;
        let mut idle =
            worker(&cluster, &format!("{EXPLICIT} max.poll.records=1 max.poll.interval.ms=60000")).await;
        assert_eq!(poll_deliveries(&mut idle).await.len(), 1);
        sleep(ms(70_000)).await;
        assert_eq!(cluster.admin().describe_groups(["g"]).await.unwrap().one().unwrap().state, "Empty");
        let mut attempts = Vec::new();
        while attempts.len() < 60 {
            attempts.extend(poll_deliveries(&mut idle).await.iter().map(|(_, count)| *count));
        }
        assert_eq!(attempts.iter().sum::<u16>(), 61);
    });
}

#[test]
fn invalid_configurations_are_reported_with_advice() {
    simulate(1, async |cluster| {
        let builder = |properties| ShareConsumer::builder(with(&cluster, properties));
        let connect_error = async |properties| builder(properties).connect().await.err().unwrap();
        assert_error_contains(&connect_error("").await, &["group.id"]);
        assert_error_contains(
            &connect_error("group.id=g auto.offset.reset=earliest").await,
            &["share.auto.offset.reset"],
        );

        let mut missing_topic = builder("group.id=g allow.auto.create.topics=false")
            .subscribe(["absent"])
            .connect()
            .await
            .unwrap();
        assert_eq!(
            missing_topic.poll().await.unwrap_err().code(),
            Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)
        );

        cluster
            .admin()
            .alter_group_offsets("plain", [(at(0), 0.into())].into())
            .await
            .unwrap()
            .all()
            .unwrap();
        let mut wrong = builder("group.id=plain").subscribe(["t"]).connect().await.unwrap();
        assert_error_contains(&wrong.poll().await.unwrap_err(), &["plain", "not a share group"]);
    });
}

#[test]
#[ignore = "slow"]
fn every_error_code_is_reported_or_retried_and_loses_no_record() {
    let injectors: [fn(&Peer, i16); 4] = [
        |peer, code| {
            peer.on::<share_group_heartbeat::ShareGroupHeartbeatRequest>(1, move |response| {
                put(&mut response.error_code, code)
            })
        },
        |peer, code| {
            peer.on::<share_fetch::ShareFetchRequest>(1, move |response| put(&mut response.error_code, code))
        },
        |peer, code| {
            peer.on::<share_fetch::ShareFetchRequest>(1, move |response| {
                put(&mut response.responses.first_mut()?.partitions[0].error_code, code)
            })
        },
        |peer, code| {
            peer.on::<share_acknowledge::ShareAcknowledgeRequest>(1, move |response| {
                put(&mut response.error_code, code)
            })
        },
    ];

    for (index, inject) in injectors.into_iter().enumerate() {
        simulate(1, async |cluster| {
            fill_queue(&cluster, 0).await;
            // An error in a fetch's response hides its record until the lock expires, once for each code.
            set_group_config(&cluster, "share.record.lock.duration.ms", "15000").await;
            for code in ERROR_CODES.filter(|code| *code != 0 && (is_long() || *code as usize % 12 == index)) {
                let peer = Peer::new(&cluster);
                inject(&peer, code);
                fill(&cluster, 0..1).await;
                let mut consumer = worker(&peer, "").await;
                while consumer.poll().await.is_err() {}
                assert_eq!(consumer.commit().await.is_ok(), index < 3, "{code}");
                consumer.close().await.unwrap();
                assert_eq!(lag(&cluster).await, Some(0), "{code}");
            }
        });
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn committed_records_are_never_redelivered_and_all_others_are() {
    for seed in seeds(0..4) {
        simulate_seed(seed, broker_count_for(seed), 3, async |cluster| {
            fill_queue(&cluster, 300).await;
            set_group_config(&cluster, "share.delivery.count.limit", "10").await;
            let acknowledged = Mutex::new(BTreeSet::new());
            let confirmed = Mutex::new(BTreeSet::new());

            let work = async |mode: &str| {
                let properties =
                    format!("share.acquire.mode={mode} max.poll.records=7 request.timeout.ms=3000");
                let mut consumer = worker(&cluster, &properties).await;
                loop {
                    let records = consumer.poll().await.unwrap().unwrap();
                    let numbers =
                        Vec::from_iter(records.iter().map(|record| record.decode::<i64>().unwrap()));
                    assert!(
                        numbers.iter().all(|number| !confirmed.lock().unwrap().contains(number)),
                        "{numbers:?}"
                    );
                    sleep(ms(random_below(&cluster, 2_000))).await;

                    let mut accepted = Vec::new();
                    for (record, number) in records.iter().zip(numbers) {
                        let is_done = record.delivery_count() > Some(1) || random_below(&cluster, 3) > 0;
                        let kind = if is_done { Acknowledge::Accept } else { Acknowledge::Release };
                        accepted.extend(
                            (consumer.acknowledge(&record, kind).is_ok() && is_done).then_some(number),
                        );
                    }
                    acknowledged.lock().unwrap().extend(accepted.iter().copied());
                    if consumer.commit().await.is_ok() {
                        confirmed.lock().unwrap().extend(accepted);
                    }
                }
            };

            let watch = async {
                inject_faults(cluster.clone(), broker_count_for(seed)).await;
                while lag(&cluster).await != Some(0) {
                    sleep(ms(5_000)).await;
                }
            };
            tokio::select! { biased;
                () = Box::pin(watch) => assert_eq!(acknowledged.lock().unwrap().len(), 300),
                _ = futures_util::future::join_all(["record_limit", "record_limit", "batch_optimized"].map(work)) => {}
            }
        });
    }
}

#[test]
fn the_parallel_consumer_renews_releases_rejects_and_holds_no_more_than_it_needs() {
    simulate(1, async |cluster| {
        fill_queue(&cluster, 200).await;
        let peer = Peer::new(&cluster);
        let consumer = worker(&peer, "").await;
        let calls = Arc::new(Mutex::new(Vec::new()));
        let handle = consumer.handle();
        let shared_calls = calls.clone();
        let handler = move |record: OwnedRecord| {
            let number: i64 = record.decode().unwrap();
            shared_calls.lock().unwrap().push(number);
            async move {
                sleep(ms(if number == 0 { 100_000 } else { 1_000 })).await;
                match number {
                    1 => Err("not yet".into()),
                    2 => Err(Failure::reject("never")),
                    _ => Ok(()),
                }
            }
        };

        let running = tokio::spawn(Parallel::shared(consumer).concurrency(8).run(handler));
        sleep(ms(45_000)).await;
        assert_eq!(lag(&cluster).await, Some(1));
        sleep(ms(60_000)).await;
        handle.stop();
        assert_eq!((running.await.unwrap(), lag(&cluster).await), (Ok(()), Some(0)));

        let calls = calls.lock().unwrap();
        assert_eq!(
            ([0, 1, 2].map(|of| calls.iter().filter(|number| **number == of).count()), calls.len()),
            ([1, 5, 1], 204)
        );
        assert_eq!(
            peer.requests::<share_fetch::ShareFetchRequest>().iter().map(|request| request.max_records).max(),
            Some(16)
        );
    });
}

#[test]
#[ignore = "slow"]
fn records_that_wait_for_the_next_poll_keep_their_locks() {
    simulate_seed(1, 3, 3, async |cluster| {
        fill_queue(&cluster, 0).await;
        let mut consumer = worker(&cluster, "").await;
        assert_eq!(poll_deliveries(&mut consumer).await, []);
        // Every leader has a waiting fetch. One responds to this poll, and the other two respond after it.
        let producer = Producer::connect(&cluster).await.unwrap();
        let send = async |number: i64| {
            producer.send(Record::to("t").partition(number as i32).value(number)).await.unwrap()
        };
        assert_eq!(tokio::join!(poll_deliveries(&mut consumer), send(0)).0, [(0, 1)]);
        tokio::join!(send(1), send(2));
        consumer.commit().await.unwrap();
        sleep(ms(100_000)).await;
        let mut rest = poll_deliveries(&mut consumer).await;
        rest.sort_unstable();
        assert_eq!(rest, [(1, 1), (2, 1)]);
        consumer.commit().await.unwrap();
        assert_eq!(lag(&cluster).await, Some(0));
    });
}

#[test]
fn the_parallel_consumer_pauses_longer_before_each_release() {
    simulate(1, async |cluster| {
        fill_queue(&cluster, 1).await;
        let times = Arc::new(Mutex::new(Vec::new()));
        let shared_times = times.clone();
        let running = Parallel::shared(worker(&cluster, "").await).run(move |_| {
            shared_times.lock().unwrap().push(Instant::now());
            async { Err("the database is down".into()) }
        });
        timeout(ms(60_000), running).await.unwrap_err();
        let times = times.lock().unwrap();
        assert_eq!(Vec::from_iter(times.windows(2).map(|two| (two[1] - two[0]).as_secs())), [1, 2, 4, 8]);
    });
}

#[test]
fn records_that_keep_failing_do_not_slow_down_the_others() {
    simulate(1, async |cluster| {
        fill_queue(&cluster, 1_000).await;
        let handled = Arc::new(Mutex::new(0));
        let shared_handled = handled.clone();
        let running = Parallel::shared(worker(&cluster, "").await).run(move |record| {
            let is_bad = record.get().offset() % 10 == 0;
            *shared_handled.lock().unwrap() += usize::from(!is_bad);
            async move { if is_bad { Err("it is bad".into()) } else { Ok(()) } }
        });
        timeout(ms(15_000), running).await.unwrap_err();
        assert_eq!(*handled.lock().unwrap(), 900);
    });
}

/// The exact counterpart of `e2e/tests/queues/Workers.java`, which cannot tell most redeliveries from records that
/// waited in the client.
#[test]
#[ignore = "slow"]
fn only_released_records_are_delivered_again_in_every_mode_and_after_a_kill() {
    simulate(3, async |cluster| {
        // For each record, the delivery count and the acknowledgement of each delivery.
        let deliveries = Mutex::new(BTreeMap::<i64, Vec<(u16, Acknowledge)>>::new());
        let work = async |(mode, acquire_mode): (&str, &str)| {
            let properties = format!(
                "share.acknowledgement.mode={mode} share.acquire.mode={acquire_mode} max.poll.records=20"
            );
            let mut consumer = worker(&cluster, &properties).await;
            loop {
                let records = consumer.poll().await.unwrap().unwrap();
                for record in &records {
                    let number = record.decode::<i64>().unwrap();
                    let count = record.delivery_count().unwrap();
                    let is_released = mode == "explicit" && number % 5 == 0 && count == 1;
                    let kind = if is_released { Acknowledge::Release } else { Acknowledge::Accept };
                    if mode == "explicit" {
                        consumer.acknowledge(&record, kind).unwrap();
                    }
                    deliveries.lock().unwrap().entry(number).or_default().push((count, kind));
                }
                sleep(ms(100)).await;
                // The other acknowledgements are sent with the next fetch.
                if records.iter().count() % 2 == 1 {
                    consumer.commit().await.unwrap();
                }
            }
        };

        let produce = async {
            for round in 0..40 {
                fill(&cluster, round * 15..(round + 1) * 15).await;
                if round == 20 {
                    sleep(ms(10_000)).await;
                    assert_eq!(lag(&cluster).await, Some(0));
                    cluster.kill(1);
                    cluster.restart(1).await;
                    sleep(ms(10_000)).await;
                }
            }
            // Longer than a lock lasts, so that any unacknowledged record would be delivered again.
            sleep(ms(90_000)).await;
        };

        fill_queue(&cluster, 0).await;
        let modes = ["implicit", "explicit"]
            .into_iter()
            .flat_map(|mode| [(mode, "batch_optimized"), (mode, "record_limit")]);
        tokio::select! { biased;
            () = Box::pin(produce) => {}
            _ = futures_util::future::join_all(modes.map(work)) => {}
        }

        let deliveries = deliveries.into_inner().unwrap();
        assert!(deliveries.keys().copied().eq(0..600));
        let accepted = vec![(1, Acknowledge::Accept)];
        let released_once = vec![(1, Acknowledge::Release), (2, Acknowledge::Accept)];
        for (number, seen) in &deliveries {
            assert!(*seen == accepted || *seen == released_once, "record {number}: {seen:?}");
        }
        assert!(deliveries.values().any(|seen| *seen == released_once));
    });
}
