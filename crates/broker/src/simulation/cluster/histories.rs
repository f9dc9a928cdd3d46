//! Random simulation runs of a cluster under load and faults, checked against the guarantees given to its
//! clients.
//!
//! A seed determines a [`Plan`]: the cluster's topology, its clients and the faults that may occur. The
//! clients check every response as it arrives. At the end, each replica becomes the leader in turn and must
//! serve all of the data.
//!
//! `--seeds` chooses the runs. If there is only one, the nodes' logs are printed.

mod clients;
mod faults;
mod final_checks;
mod incidents;
mod ledger;
mod loads;
mod operator;
mod plan;
mod sickness;
mod transactions;

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};

use futures_util::future::join_all;
use klamm_host::sim;

use self::clients::Clients;
use self::operator::Operator;
use self::plan::Plan;
use super::{Cluster, run_in};
use crate::simulation::print_logs_of_a_single_seed;

/// The amount of work done in one or more simulation runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    runs: u64,
    simulated_ms: u64,
    records: u64,
    transactions: u64,
    offset_commits: u64,
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.runs += other.runs;
        self.simulated_ms += other.simulated_ms;
        self.records += other.records;
        self.transactions += other.transactions;
        self.offset_commits += other.offset_commits;
    }
}

async fn run_simulation(cluster: &mut Cluster, plan: &Plan) -> Totals {
    plan.configure(cluster);
    let clients = Clients::new(cluster);
    let mut operator = Operator::new(cluster, &clients, plan);
    operator.set_up().await;
    let loads = join_all(plan.loads.iter().map(|load| Box::pin(clients.run(*load))));
    let faults = async {
        operator.inject_faults().await;
        operator.expect_progress().await;
    };
    tokio::select! { biased;
        () = Box::pin(faults) => {}
        _ = loads => unreachable!("the clients never stop"),
    }
    if plan.has_balancer {
        Box::pin(operator.expect_balancer_to_rest()).await;
    }
    Box::pin(operator.check_every_replica()).await;
    Totals { runs: 1, simulated_ms: clients.host.mono().0, ..clients.ledger.borrow().totals() }
}

/// Returns the number of panics on this thread. Without this count, the runtime would hide panics in a node's
/// tasks.
fn panic_count() -> u64 {
    thread_local!(static PANICS: Cell<u64> = const { Cell::new(0) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.set(PANICS.get() + 1);
            previous(info);
        }));
    });
    PANICS.get()
}

fn run_seed(seed: u64, make_plan: fn(u64) -> Plan) -> Totals {
    let plan = make_plan(seed);
    tracing::warn!(?plan, "starting a simulation run");
    let panics_before = panic_count();
    let scenario = |world| run_in(world, &[], async |cluster| Box::pin(run_simulation(cluster, &plan)).await);
    let (totals, _) = sim::run_world(seed, scenario);
    assert_eq!(panic_count(), panics_before, "a task on one of the nodes panicked");
    totals
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn cluster_keeps_its_guarantees_under_random_faults() {
    run_seeds(Plan::from_seed, 9);
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn one_sick_node_neither_stops_writes_nor_changes_data() {
    run_seeds(Plan::with_sick_node, 5);
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn what_one_node_loses_stays_in_the_cluster() {
    run_seeds(Plan::with_losses, 3);
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn balancer_loses_nothing_and_comes_to_rest_under_random_faults() {
    run_seeds(Plan::with_balancer, 2);
}

/// Runs the seeds on all cores, and reports every one that fails.
fn run_seeds(make_plan: fn(u64) -> Plan, default_count: u64) {
    let seeds = klamm_long_runs::chosen_seeds().unwrap_or(0..default_count);
    let first_seed = seeds.start;
    print_logs_of_a_single_seed();

    let next_seed = AtomicU64::new(first_seed);
    let totals = Mutex::new(Totals::default());
    let failed = Mutex::new(Vec::new());
    let work = || {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            if let Ok(run_totals) = catch_unwind(AssertUnwindSafe(|| run_seed(seed, make_plan))) {
                totals.lock().unwrap().add(run_totals);
            } else {
                println!(
                    "seed {seed} failed; repeat it with --seeds {seed}..{}: {:?}",
                    seed + 1,
                    make_plan(seed)
                );
                failed.lock().unwrap().push(seed);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });

    let totals = totals.into_inner().unwrap();
    let failed = failed.into_inner().unwrap();
    println!(
        "{} runs from seed {first_seed} passed: {:.1} simulated hours, {} records, {} transactions, {} offset commits",
        totals.runs,
        totals.simulated_ms as f64 / 3.6e6,
        totals.records,
        totals.transactions,
        totals.offset_commits
    );
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    assert!(totals.records > 100, "only {} records were produced, which is too little load", totals.records);
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_the_same_run() {
    assert_eq!(run_seed(1, Plan::from_seed), run_seed(1, Plan::from_seed));
}
