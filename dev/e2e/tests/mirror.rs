//! Tests `klamm mirror`. The scenarios are in `mirror/`.

use klamm_e2e::java::Tools;
use klamm_e2e::skip;

use crate::connect::scenario;

#[test]
#[ignore = "interop: needs Python and Java"]
fn kafka_is_copied_with_equal_offsets_despite_crashes() {
    scenario("mirror/scenario.py", |name, command| {
        command.env("JAVA_LIBS", Tools::require(name)?.libs());
        Some(())
    });
}

#[test]
#[ignore = "interop: needs Python, Java, Go and Node.js"]
fn clients_read_the_same_records_from_the_copy() {
    if klamm_long_runs::require_long() {
        scenario("mirror/clients.py", |name, command| {
            command.env("JAVA_LIBS", Tools::require(name)?.libs());
            skip::require(name, "go").and(skip::require(name, "npm")).map(drop)
        });
    }
}

#[test]
#[ignore = "interop: needs Python"]
fn the_disaster_drill_of_the_manual_works() {
    scenario("mirror/drill.py", |_, _| Some(()));
}

#[test]
#[ignore = "interop: needs Python"]
fn finish_refuses_incomplete_copies_and_repair_mends_them() {
    scenario("mirror/losses.py", |_, _| Some(()));
}

#[test]
#[ignore = "interop: needs Python"]
fn options_acls_and_health_hold_while_brokers_are_down() {
    scenario("mirror/choices.py", |_, _| Some(()));
}

#[test]
#[ignore = "interop: needs Python"]
fn a_cluster_in_use_is_spared_and_a_restored_source_is_reversed() {
    scenario("mirror/mistakes.py", |_, _| Some(()));
}
