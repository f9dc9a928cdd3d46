//! Seeded simulation runs. Clients work while connections are closed and delayed, and while brokers are
//! killed, suspended or lose power.

use crate::support::*;

pub fn random_below(cluster: &Cluster, bound: u64) -> u64 {
    cluster.runtime().random() as u64 % bound
}

pub fn broker_count_for(seed: u64) -> i32 {
    if seed % 4 == 3 { 3 } else { 1 }
}

/// Injects random faults, one at a time. The cluster is healthy again when this returns.
pub async fn inject_faults(cluster: Cluster, brokers: i32) {
    for _ in 0..12 {
        cluster.set_delay(ms(random_below(&cluster, 60)));
        sleep(ms(random_below(&cluster, 2_000))).await;
        let id = 1 + random_below(&cluster, brokers as u64) as i32;
        let fault = random_below(&cluster, 7);
        match fault {
            0 | 1 => cluster.kill(id),
            2 => cluster.cut_power(id),
            3 => cluster.set_suspended(id, true),
            _ => cluster.cut_connections(),
        }
        sleep(ms(random_below(&cluster, if fault <= 3 { 5_000 } else { 100 }))).await;
        if fault < 3 { cluster.restart(id).await } else { cluster.set_suspended(id, false) }
    }
    cluster.set_delay(ms(0));
}

/// Retries `connect` until it succeeds, because a broker may be down when the client is created.
pub async fn connect_with_retry<T, F: Future<Output = Result<T, Error>>>(
    mut connect: impl FnMut() -> F,
) -> T {
    loop {
        match connect().await {
            Ok(client) => return client,
            Err(error) => assert_eq!(error.class(), Class::Retriable, "{error}"),
        }
        sleep(ms(500)).await;
    }
}

fn simulate_producer(seed: u64) -> Vec<String> {
    simulate_seed(seed, broker_count_for(seed), 3, async |cluster| {
        let codec = ["none", "lz4", "zstd"][random_below(&cluster, 3) as usize];
        let limit_ms = [2_500, 600_000][random_below(&cluster, 2) as usize];
        let to =
            with(&cluster, "batch.size=200 buffer.memory=16384 request.timeout.ms=2000 max.block.ms=600000");
        let producer =
            Producer::connect(to.set("compression.type", codec).set("delivery.timeout.ms", limit_ms))
                .await
                .unwrap();

        let faults = tokio::spawn(inject_faults(cluster.clone(), broker_count_for(seed)));
        let mut deliveries = Vec::new();
        while !faults.is_finished() {
            for _ in 0..random_below(&cluster, 40) {
                deliveries
                    .push(producer.enqueue(Record::to("t").value(deliveries.len() as i64)).await.unwrap());
            }
            sleep(ms(random_below(&cluster, 600))).await;
        }
        let results = futures_util::future::join_all(deliveries).await;

        let mut locations = BTreeMap::new();
        let mut last = [-1; 3];
        for record in read_topic(&cluster, "t").await {
            let number = record.decode::<i64>().unwrap();
            let record = record.get();
            assert!(
                std::mem::replace(&mut last[record.partition() as usize], number) < number,
                "{number} is out of order or duplicated"
            );
            locations.insert(number as usize, (record.partition(), record.offset()));
        }

        for (number, result) in results.iter().enumerate() {
            match result {
                Ok(written) => assert_eq!(locations.get(&number), Some(&(written.partition, written.offset))),
                Err(error) => assert!(
                    limit_ms < 10_000 && (error.may_be_written || !locations.contains_key(&number)),
                    "{number}: {error}"
                ),
            }
        }
        assert_eq!((producer.flush().await, producer.metrics()["buffer-available-bytes"]), (Ok(()), 16_384));
    })
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn each_record_completes_once_and_in_order() {
    seeds(0..4).for_each(|seed| drop(simulate_producer(seed)));
}

#[test]
#[ignore = "slow"]
fn the_same_seed_produces_the_same_trace() {
    assert!(simulate_producer(1) == simulate_producer(1) && simulate_producer(1) != simulate_producer(2));
}

#[derive(Default)]
struct GroupState {
    /// The member that was last assigned each partition.
    owners: BTreeMap<TopicPartition, usize>,
    handled: BTreeSet<i64>,
}

async fn run_member(
    to: Peer,
    kind: &str,
    member_index: usize,
    group_state: Arc<Mutex<GroupState>>,
    until: Instant,
) {
    let to = with(&to, "max.poll.records=4 auto.commit.interval.ms=300 request.timeout.ms=3000");
    let mut consumer = connect_with_retry(|| member(&to, kind).connect()).await;

    while Instant::now() < until
        && let Ok(event) = tokio::time::timeout_at(until, consumer.next()).await
    {
        match event.unwrap().unwrap() {
            Event::Assigned(new) => {
                group_state.lock().unwrap().owners.extend(new.into_iter().map(|at| (at, member_index)))
            }
            Event::Records(records) => {
                assert!(
                    records
                        .iter()
                        .all(|record| group_state.lock().unwrap().owners[record.topic_partition()]
                            == member_index),
                    "two members are reading the same partition"
                );
                sleep(ms(400)).await;
                group_state
                    .lock()
                    .unwrap()
                    .handled
                    .extend(records.iter().map(|record| record.decode::<i64>().unwrap()));
            }
            _ => {}
        }
    }

    let _ = consumer.close().await;
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn under_membership_changes_each_partition_has_one_reader_and_only_handled_records_are_committed() {
    for seed in seeds(0..5) {
        simulate_seed(seed, broker_count_for(seed), 5, async |cluster| {
            fill(with(&cluster, "batch.size=300"), 0..600).await;
            let kind = GROUP_KINDS[seed as usize % 5];
            let group_state = Arc::<Mutex<GroupState>>::default();
            let faults = tokio::spawn(inject_faults(cluster.clone(), broker_count_for(seed)));

            let mut members = Vec::new();
            for member_index in 0..8 {
                let peer = Peer::new(&cluster);
                let lifetime = ms(if member_index == 7 { 1 << 30 } else { random_below(&cluster, 30_000) });
                members.push((
                    peer.clone(),
                    tokio::spawn(run_member(
                        peer,
                        kind,
                        member_index,
                        group_state.clone(),
                        Instant::now() + lifetime,
                    )),
                ));
                sleep(ms(random_below(&cluster, 8_000))).await;
                if let Some((peer, task)) = members[..member_index].get(random_below(&cluster, 16) as usize) {
                    peer.set_unresponsive(random_below(&cluster, 3) == 0);
                    task.abort();
                }
            }

            faults.await.unwrap();
            while !members[7].1.is_finished() && committed(&cluster).await != [120; 5] {
                sleep(ms(5_000)).await;
            }
            for (_, task) in members {
                task.abort();
                assert!(!task.await.is_err_and(|error| error.is_panic()));
            }
            assert_eq!(group_state.lock().unwrap().handled.len(), 600);
        });
    }
}

async fn run_copier(cluster: Cluster, to: Peer, kind: &str, id: String) {
    let to = with(
        &to,
        "max.poll.records=5 enable.auto.commit=false request.timeout.ms=2000 delivery.timeout.ms=3000 max.block.ms=4000",
    );
    let mut consumer = connect_with_retry(|| member(&to, kind).connect()).await;

    'producer: loop {
        let mut producer = connect_with_retry(|| {
            Producer::builder(&to).set("transaction.timeout.ms", 8_000).connect_transactional(&id)
        })
        .await;
        while let Some(records) = consumer.poll().await.unwrap() {
            let Ok(transaction) = producer.begin_with(&consumer).await else { continue 'producer };
            for record in &records {
                let _ = transaction.enqueue(Record::to("out").key(record.key()).value(record.value())).await;
                sleep(ms(random_below(&cluster, 200))).await;
            }

            let mut result =
                if random_below(&cluster, 6) == 0 { continue } else { transaction.commit().await };
            while let Err(CommitError::PendingCommit(undecided)) = result {
                result = if random_below(&cluster, 2) == 0 { break } else { undecided.retry().await };
            }
        }
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn copiers_in_a_group_copy_each_record_exactly_once() {
    for seed in seeds(0..5) {
        simulate_seed(seed, broker_count_for(seed), 3, async |cluster| {
            fill(&cluster, 0..240).await;
            let start = |id| {
                let peer = Peer::new(&cluster).with_transactions_v1(seed % 3 == 0);
                tokio::spawn(run_copier(
                    cluster.clone(),
                    peer,
                    GROUP_KINDS[seed as usize % 5],
                    format!("copier-{id}"),
                ))
            };

            let faults = tokio::spawn(inject_faults(cluster.clone(), broker_count_for(seed)));
            let mut copiers = [start(0), start(1)];
            while !faults.is_finished() || committed(&cluster).await != [80; 3] {
                sleep(ms(random_below(&cluster, 15_000))).await;
                assert!(copiers.iter().all(|copier| !copier.is_finished()));
                if let id @ 0..2 = random_below(&cluster, 4) as usize
                    && !faults.is_finished()
                {
                    std::mem::replace(&mut copiers[id], start(id)).abort();
                }
            }

            let mut copied = read_numbers(&cluster, "out").await;
            copied.sort_unstable();
            assert_eq!(copied, Vec::from_iter(0..240));
        });
    }
}
