//! Runs random transactional producers with retried requests and power cuts. At the end, a `read_committed`
//! consumer must see every committed transaction completely, exactly once and in order, and no record of any
//! other transaction.
//!
//! Each seed determines one simulation run. The test deliberately does not cover other kinds of clients, slow
//! or misbehaving clients, or a producer with several connections.

use std::collections::BTreeMap;
use std::sync::Mutex;

use klamm_util::random::Rng;
use klamm_util::sync::Poison;

use super::transactional_client::{TransactionVersion, TransactionalClient, small_internal_topics};
use super::transactions::read_committed;
use super::*;

const PARTITIONS: u64 = 2;
const PRODUCERS: [&str; 3] = ["x", "y", "z"];
const INCARNATIONS: u64 = 3;
const SEEDS: u64 = 4;
/// Bounds on the time from startup to the power cut, which falls somewhere among the transactions.
const UPTIME_MS_MIN: u64 = 20;
const UPTIME_MS_MAX: u64 = 300;

/// The outcome of a transaction, as far as its producer knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The producer never requested a commit.
    NotCommitted,
    /// The producer requested a commit but received no response.
    Unknown,
    Committed,
}

struct RecordedTransaction {
    producer: usize,
    /// The values for each partition, in write order.
    values: BTreeMap<i32, Vec<String>>,
    outcome: Outcome,
}

/// The test state that is kept across power cuts.
struct Ledger {
    rng: Rng,
    transactions: Vec<RecordedTransaction>,
}

type SharedLedger = Arc<Mutex<Ledger>>;

/// Runs transactions until the power cut.
async fn produce(
    host: &SimHost,
    running: &RunningBroker,
    ledger: &SharedLedger,
    producer: usize,
    level: TransactionVersion,
) {
    let mut client = TransactionalClient::begin(host, running, PRODUCERS[producer], level).await;
    loop {
        let number = {
            let mut ledger = ledger.lock().unpoisoned();
            ledger.transactions.push(RecordedTransaction {
                producer,
                values: BTreeMap::new(),
                outcome: Outcome::NotCommitted,
            });
            ledger.transactions.len() - 1
        };

        let write_count = 1 + ledger.lock().unpoisoned().rng.below(4);
        for write in 0..write_count {
            // Simulated time does not advance while any task is runnable, so the producer has to sleep.
            let pause_ms = ledger.lock().unpoisoned().rng.below(3);
            host.sleep_until(host.mono().plus_ms(pause_ms)).await;
            let value = format!("{number} {write}");
            let (partition, is_repeated) = {
                let mut ledger = ledger.lock().unpoisoned();
                let partition = ledger.rng.below(PARTITIONS) as i32;
                let is_repeated = ledger.rng.below(3) == 0;
                let values = &mut ledger.transactions[number].values;
                values.entry(partition).or_default().push(value.clone());
                (partition, is_repeated)
            };
            client.write_with_retries("t", partition, &[&value], is_repeated).await;
        }

        let pause_ms = 1 + ledger.lock().unpoisoned().rng.below(3);
        host.sleep_until(host.mono().plus_ms(pause_ms)).await;
        if ledger.lock().unpoisoned().rng.below(3) == 0 {
            client.end(false).await;
        } else {
            ledger.lock().unpoisoned().transactions[number].outcome = Outcome::Unknown;
            client.end(true).await;
            ledger.lock().unpoisoned().transactions[number].outcome = Outcome::Committed;
        }
    }
}

async fn run_incarnation(host: SimHost, ledger: SharedLedger, level: TransactionVersion) {
    let running = start_with(&host, &small_internal_topics()).await.expect("starts");
    let mut admin = Client::connect(&host, &running);
    admin.create_topic_if_missing("t", PARTITIONS as i32).await;
    let uptime_ms = UPTIME_MS_MIN + ledger.lock().unpoisoned().rng.below(UPTIME_MS_MAX - UPTIME_MS_MIN);
    tokio::select! { biased;
        () = host.sleep_until(host.mono().plus_ms(uptime_ms)) => {}
        () = produce(&host, &running, &ledger, 0, level) => {}
        () = produce(&host, &running, &ledger, 1, level) => {}
        () = produce(&host, &running, &ledger, 2, level) => {}
    }
}

/// Returns, for each partition, the values that a `read_committed` consumer sees once no transaction is open.
async fn read_all_committed(host: SimHost, level: TransactionVersion) -> Vec<Vec<String>> {
    let running = start_with(&host, &small_internal_topics()).await.expect("starts");
    for id in PRODUCERS {
        // Initializing the producer ends any transaction that its previous instance left open.
        TransactionalClient::begin(&host, &running, id, level).await;
    }

    let mut reader = Client::connect(&host, &running);
    let mut seen = Vec::new();
    for partition in 0..PARTITIONS as i32 {
        let mut high_watermark = -1;
        for _ in 0..1_000 {
            let fetched = reader.call(&fetch_request("t", partition, 0, 0), 11).await;
            high_watermark = fetched.responses[0].partitions[0].high_watermark;
            let (values, last_stable_offset) = read_committed(&mut reader, "t", partition).await;
            if last_stable_offset == high_watermark {
                seen.push(values);
                break;
            }
            host.sleep_until(host.mono().plus_ms(10)).await;
        }
        assert_eq!(seen.len() as i32, partition + 1, "the last stable offset never reaches {high_watermark}");
    }
    seen
}

fn check(ledger: &Ledger, seen: &[Vec<String>]) {
    let number_of = |value: &String| {
        value
            .split(' ')
            .next()
            .and_then(|n| n.parse::<usize>().ok())
            .expect("the value starts with a transaction number")
    };

    for (number, transaction) in ledger.transactions.iter().enumerate() {
        let visible: BTreeMap<i32, Vec<String>> = (0..)
            .zip(seen)
            .map(|(partition, values)| {
                (partition, values.iter().filter(|v| number_of(v) == number).cloned().collect())
            })
            .filter(|(_, values): &(i32, Vec<String>)| !values.is_empty())
            .collect();

        let is_complete = visible == transaction.values;
        let is_valid = match transaction.outcome {
            Outcome::NotCommitted => visible.is_empty(),
            Outcome::Unknown => is_complete || visible.is_empty(),
            Outcome::Committed => is_complete,
        };
        assert!(
            is_valid,
            "{number}: {:?}, written {:?}, seen {visible:?}",
            transaction.outcome, transaction.values
        );
    }

    for values in seen {
        for producer in 0..PRODUCERS.len() {
            let own = values.iter().map(number_of).filter(|n| ledger.transactions[*n].producer == producer);
            assert!(own.is_sorted(), "a producer's transactions should appear in order");
        }
    }
}

#[test]
#[ignore = "slow"]
fn committed_transactions_are_seen_exactly_once_despite_retries_and_power_cuts() {
    let mut committed_count = 0;
    for seed in 0..SEEDS {
        for level in [TransactionVersion::V1, TransactionVersion::V2] {
            let ledger =
                SharedLedger::new(Mutex::new(Ledger { rng: Rng::new(seed), transactions: Vec::new() }));
            let mut disk = Arc::new(MemoryDisk::default());
            for number in 0..INCARNATIONS {
                let shared_ledger = ledger.clone();
                sim::run_on(seed * INCARNATIONS + number, disk.clone(), move |host| {
                    run_incarnation(host, shared_ledger, level)
                });
                disk = Arc::new(disk.after_power_cut(seed + number));
            }

            let (seen, _) = sim::run_on(seed, disk, move |host| read_all_committed(host, level));
            let ledger = ledger.lock().unpoisoned();
            check(&ledger, &seen);
            committed_count += ledger
                .transactions
                .iter()
                .filter(|transaction| transaction.outcome == Outcome::Committed)
                .count();
        }
    }

    assert!(
        committed_count as u64 > SEEDS * INCARNATIONS * 4,
        "only {committed_count} transactions committed, which is too few for a meaningful test"
    );
}
