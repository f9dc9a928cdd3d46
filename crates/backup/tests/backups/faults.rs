//! Backs up, prunes and restores while transactions run, brokers and the store fail, and the commands are killed.

use std::cell::Cell;
use std::sync::atomic::Ordering;

use klamm_backup::BackupError;
use klamm_client::{Bootstrap, Error, Record, TransactionalProducer};
use klamm_util::random::Rng;

use crate::fixture::{Fixture, everything, named, simulate_with};

/// Writes transactions for ever, and keeps each partition's last committed offset in `committed`.
async fn write_transactions(fixture: &Fixture, committed: &[Cell<i64>; 2], mut rng: Rng) {
    let mut write = async || -> Result<(), Box<dyn std::error::Error>> {
        let bootstrap = Bootstrap::from(&fixture.cluster)
            .set("transaction.timeout.ms", 10_000)
            .set("compression.type", "none");
        let mut producer = TransactionalProducer::connect(bootstrap, "writer").await?;
        loop {
            let transaction = producer.begin().await?;
            let mut offsets = Vec::new();
            let value = format!("{:2000}", rng.next_u64());
            for partition in 0..2 {
                let record = Record::to("t").partition(partition).value(value.clone());
                offsets.push(transaction.enqueue(record).await?.await?.offset);
                fixture.sleep(rng.below(300)).await;
            }

            if rng.percent(30) {
                transaction.abort().await?;
            } else {
                transaction.commit().await.map_err(Error::from)?;
                committed.iter().zip(offsets).for_each(|(last, offset)| last.set(offset));
            }
        }
    };
    while write().await.is_err() {
        fixture.sleep(200).await;
    }
}

async fn break_brokers(fixture: &Fixture, is_done: &Cell<bool>, mut rng: Rng) {
    while !is_done.get() {
        fixture.sleep(rng.between(2_000..=8_000)).await;
        let id = rng.between(1..=3) as i32;
        if rng.percent(50) {
            fixture.cluster.kill(id)
        } else {
            fixture.cluster.cut_power(id)
        }
        fixture.sleep(rng.below(3_000)).await;
        fixture.cluster.restart(id).await;
        fixture.cluster.cut_connections();
    }
}

/// Repeats a command until it succeeds, and kills it later and later.
async fn persist<T>(
    fixture: &Fixture,
    rng: &mut Rng,
    command: impl AsyncFn() -> Result<T, BackupError>,
) -> T {
    for attempt in 0..40 {
        match fixture.kill_after(rng.below(500 << attempt.min(10)), command()).await {
            Some(Ok(value)) => return value,
            // A command does not retry its first requests.
            None | Some(Err(BackupError::Store { .. } | BackupError::Cluster(Error::Network { .. }))) => {}
            Some(Err(error)) => panic!("{error}"),
        }
    }
    panic!("the command never finished");
}

#[test]
#[ignore = "slow"]
fn a_restore_has_everything_that_was_committed_before_its_backup() {
    for seed in klamm_long_runs::seeds(0..1) {
        simulate_with(seed, 3, async |fixture| {
            let mut rng = Rng::new(seed);
            let committed = [Cell::new(-1), Cell::new(-1)];
            let is_done = Cell::new(false);
            let writing = Box::pin(write_transactions(fixture, &committed, rng.fork(1)));
            let breaking = break_brokers(fixture, &is_done, rng.fork(2));
            fixture.store.failure_percent.store(3, Ordering::Relaxed);

            let operating = Box::pin(async {
                let mut promised = [0; 2];
                let backing_up = async {
                    for _ in 0..10 {
                        fixture.sleep(rng.below(3_000)).await;
                        promised = committed.each_ref().map(Cell::get);
                        persist(fixture, &mut rng, async || {
                            fixture.back_up_with(fixture.slow_job(), everything()).await
                        })
                        .await;
                    }
                };
                tokio::select! { biased;
                    () = backing_up => {}
                    () = writing => unreachable!(),
                }

                // This stands for the minutes in which the leases of the killed runs end.
                fixture.store.objects().retain(|key, _| !key.starts_with("leases/"));
                persist(fixture, &mut rng, async || fixture.prune(3).await).await;
                persist(fixture, &mut rng, async || {
                    fixture.restore_with(fixture.slow_job(), named("copy")).await
                })
                .await;
                is_done.set(true);
                promised
            });
            let (promised, ()) = tokio::join!(operating, breaking);

            fixture.store.failure_percent.store(0, Ordering::Relaxed);
            assert_eq!(fixture.faults().await, [""; 0]);
            let mut halves = Vec::new();
            for (index, last) in (0..).zip(promised) {
                let copy = fixture.read("copy", index).await;
                let mut original = fixture.read("t", index).await.records;
                original.retain(|(offset, ..)| copy.offsets.contains(offset));
                assert!(
                    copy.offsets.start == 0 && copy.offsets.contains(&last),
                    "{:?} lacks {last}",
                    copy.offsets
                );
                // The last transaction may have been committed after the backup.
                assert!(original.starts_with(&copy.records) && original.len() <= copy.records.len() + 1);
                assert!(last < 0 || copy.records.iter().any(|(offset, ..)| *offset == last));
                halves.push(Vec::from_iter(copy.records.into_iter().map(|(.., value)| value)));
            }
            assert_eq!(halves[0], halves[1], "seed {seed}");
        });
    }
}
