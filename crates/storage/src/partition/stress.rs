//! Multi-threaded stress tests of one partition, which cover what the single-threaded simulation cannot.
//!
//! Each thread runs connections that append groups and collect the results. At the end, every batch has
//! exactly one result, the offsets have no gaps, and each connection's batches are in the order in which they
//! were sent.
#![allow(clippy::disallowed_methods, reason = "these tests need real threads")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use klamm_cluster::config::Durability;
use klamm_log::disk::MemoryDisk;
use klamm_log::{AppendOrigin, trusted_batch};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchBuilder, RecordIter, ScannedEntry, scan_batches};

use super::acks::AppendOwner;
use super::waker::ProduceWaker;
use super::{AppendGroup, AppendOutcome, Partition, Ticket};
use crate::log_dir::flusher::Urgency;
use crate::testing::{directory_on, partition_in, slow_down};
use klamm_host::Host;

const CONNECTIONS: u64 = 8;
const GROUPS: u64 = 300;
const BATCHES: u64 = 3;

fn batch(text: &str) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push(1, None, Some(text.as_bytes()), &[]);
    builder.build()
}

/// Appends groups without waiting in between, then collects the results of the batches that were queued or
/// parked.
async fn connection(host: Host, partition: Arc<Partition>, number: u64) -> Vec<Offset> {
    let waker = Arc::<ProduceWaker>::default();
    let owner: Arc<dyn AppendOwner> = waker.clone();
    let mut offsets = vec![None; (GROUPS * BATCHES) as usize];

    for group in 0..GROUPS {
        let slot_for = |index: u64| group * BATCHES + index;
        let group = AppendGroup {
            batches: &(0..BATCHES)
                .map(|index| trusted_batch(batch(&format!("{number} {}", slot_for(index)))).expect("a batch"))
                .collect::<Vec<_>>(),
            tickets: &(0..BATCHES)
                .map(|index| Ticket {
                    slot: slot_for(index),
                    response_index: (0, 0),
                    waits_for_commit: true,
                    deadline: Ticket::NO_DEADLINE,
                })
                .collect::<Vec<_>>(),
            origin: AppendOrigin::Client,
        };

        match partition.append(&host, group, &owner) {
            AppendOutcome::Queued => {}
            AppendOutcome::Done(results) => {
                let mut has_parked = false;
                for (ticket, result) in group.tickets.iter().zip(results) {
                    let Some(result) = result else {
                        has_parked = true;
                        continue;
                    };
                    let append_info = result.expect("the append succeeds");
                    assert_eq!(offsets[ticket.slot as usize].replace(append_info.base_offset), None);
                }
                if has_parked {
                    partition.request_commit(&host).commit(&host, Urgency::Waiter).await;
                }
            }
        }

        if number.is_multiple_of(2) {
            tokio::task::yield_now().await;
        }
    }

    loop {
        for completion in waker.take() {
            let append_info = completion.result.expect("the append succeeds");
            assert_eq!(offsets[completion.slot as usize].replace(append_info.base_offset), None);
        }
        if offsets.iter().all(Option::is_some) {
            return offsets.into_iter().flatten().collect();
        }
        tokio::time::timeout(Duration::from_secs(30), waker.woken())
            .await
            .expect("an acknowledgement was lost");
    }
}

#[test]
fn every_batch_is_acknowledged_once_and_in_order_under_contention() {
    contend(Durability::PageCache, false);
}

#[test]
fn a_slow_directory_loses_no_ack_and_keeps_the_order() {
    contend(Durability::PageCache, true);
    contend(Durability::Flushed, true);
}

#[test]
fn no_ack_that_waits_for_a_flush_is_lost_under_contention() {
    contend(Durability::Flushed, false);
}

#[test]
fn an_append_to_a_slow_directory_runs_on_its_work_queue() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("the runtime starts");
    runtime.block_on(async {
        let disk = MemoryDisk::new();
        let host = Host::real();
        let waker = Arc::<ProduceWaker>::default();
        let dir = directory_on(&disk);
        let partition = partition_in(&dir, &disk, 0, Durability::PageCache);
        slow_down(&dir, &host);

        let group = AppendGroup {
            batches: &[trusted_batch(batch("one")).expect("a batch")],
            tickets: &[Ticket {
                slot: 0,
                response_index: (0, 0),
                waits_for_commit: true,
                deadline: Ticket::NO_DEADLINE,
            }],
            origin: AppendOrigin::Client,
        };

        let owner: Arc<dyn AppendOwner> = waker.clone();
        assert!(matches!(partition.append(&host, group, &owner), AppendOutcome::Queued));
        tokio::time::timeout(Duration::from_secs(30), waker.woken())
            .await
            .expect("the work queue appends the batch");
        assert_eq!(
            waker.take().pop().expect("one completion").result.expect("the append succeeds").base_offset,
            Offset(0)
        );
    });
}

fn contend(durability: Durability, is_slow: bool) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .build()
        .expect("the runtime starts");

    runtime.block_on(async {
        let disk = MemoryDisk::new();
        let dir = directory_on(&disk);
        let partition = partition_in(&dir, &disk, 0, durability);
        let host = Host::real();
        if is_slow {
            slow_down(&dir, &host);
        }
        tokio::spawn(dir.run_flusher(host.clone()));

        let tasks: Vec<_> = (0..CONNECTIONS)
            .map(|number| tokio::spawn(connection(host.clone(), partition.clone(), number)))
            .collect();
        let mut all = BTreeSet::new();
        for task in tasks {
            let offsets = task.await.expect("no connection failed");
            assert!(offsets.is_sorted(), "a connection's batches keep their order");
            all.extend(offsets);
        }

        partition.assert_invariants();
        let expected = i64::try_from(CONNECTIONS * GROUPS * BATCHES).expect("the count fits in i64");
        assert_eq!(all.iter().copied().collect::<Vec<_>>(), (0..expected).map(Offset).collect::<Vec<_>>());
        let limits = partition.view.limits();
        assert_eq!(limits.high_watermark.offset, Offset(expected));

        let region = partition
            .view
            .read(Offset(0), limits.end, u32::MAX, true)
            .expect("readable")
            .expect("the log has records");
        let bytes = region.read().expect("readable");

        let mut next = [0u64; CONNECTIONS as usize];
        for scanned in scan_batches(&bytes) {
            let Ok(ScannedEntry::Batch(batch)) = scanned else { panic!("expected a complete batch") };
            let record = RecordIter::new(&batch.header, &batch.bytes[BATCH_HEADER_BYTES..])
                .next()
                .expect("one record");
            let value = record.expect("valid").value.expect("a value").to_vec();
            let text = String::from_utf8(value).expect("text");
            let (number, sequence) = text.split_once(' ').expect("two numbers");
            let number: usize = number.parse().expect("a number");
            assert_eq!(sequence.parse::<u64>().expect("a number"), next[number]);
            next[number] += 1;
        }
        assert_eq!(next, [GROUPS * BATCHES; CONNECTIONS as usize]);
    });
}
