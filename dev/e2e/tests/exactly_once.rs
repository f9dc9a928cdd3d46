//! Tests exactly-once semantics with real processes. Clients copy records in transactions while the broker is
//! killed and suspended, and the resulting history is checked. See `klamm_e2e::exactly_once` for the
//! requirements.
//!
//! Each seed of `--seeds` is one round. The `eos_check` binary has more options, and can run the same check against
//! Kafka.

use klamm_e2e::exactly_once::faults::FaultKinds;
use klamm_e2e::exactly_once::series::Series;
use klamm_e2e::java::Tools;
use klamm_e2e::node::{self, Product};
use klamm_e2e::skip;
use std::ops::Range;
use std::path::Path;

#[test]
#[ignore = "interop: needs Java"]
fn transactions_are_exactly_once_under_kills_and_suspensions() {
    run("transactions_are_exactly_once_under_kills_and_suspensions", Connections::Kept, 0..2);
}

#[test]
#[ignore = "interop: needs Java"]
fn transactions_are_exactly_once_with_dropped_connections() {
    run("transactions_are_exactly_once_with_dropped_connections", Connections::Dropped, 1..2);
}

#[test]
#[ignore = "slow"]
fn cluster_transactions_are_exactly_once_under_node_faults() {
    let series = Series {
        product: Product::Klamm,
        seed: 1,
        rounds: klamm_long_runs::chosen_seeds().unwrap_or(0..1),
        faults: 4,
        kinds: FaultKinds::Both,
        network_faults: true,
        java: None,
        uses_klamm_client: false,
    };
    if let Err(failure) = series.run_on_cluster(node::temp_dir().path(), &[]) {
        panic!("{:#?}", failure.anomalies);
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Connections {
    Kept,
    Dropped,
}

fn run(name: &str, connections: Connections, default_rounds: Range<u64>) {
    if node::external_address().is_some() {
        return skip::report(name, "cannot kill an external broker");
    }
    // Without Java, the test still runs, but without Kafka's `TransactionalMessageCopier`.
    let tools = Tools::require(name);
    let folder = node::temp_dir();
    let series = Series {
        product: Product::Klamm,
        seed: 1,
        rounds: klamm_long_runs::chosen_seeds().unwrap_or(default_rounds),
        faults: 4,
        kinds: FaultKinds::Both,
        network_faults: connections == Connections::Dropped,
        java: tools.as_ref(),
        uses_klamm_client: false,
    };
    if let Err(failure) = series.run(folder.path()) {
        let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.txt"));
        std::fs::write(&file, failure.history.to_string()).expect("write the history");
        panic!("round {}: {:#?}\nits history is in {}", failure.round, failure.anomalies, file.display());
    }
}
