//! Tests `klamm backup`, `klamm apply` and `klamm export`. The scenarios are in `backup/`.

use std::process::Command;

use klamm_e2e::java::Tools;
use klamm_e2e::{python, skip};

use crate::connect::scenario;

pub(crate) fn with_java(name: &str, command: &mut Command) -> Option<()> {
    command.env("JAVA_LIBS", Tools::require(name)?.libs());
    command.env("PYTHONPATH", python::module_path(&["e2e/tests/mirror", "e2e/tests/tiered"]));
    Some(())
}

#[test]
#[ignore = "interop: needs Python, Java and SeaweedFS"]
fn a_destroyed_cluster_is_restored_as_the_manual_says() {
    scenario("backup/drill.py", |name, command| skip::require(name, "weed").and(with_java(name, command)));
}

#[test]
#[ignore = "interop: needs Python and Java"]
fn kafka_is_declared_exported_and_backed_up() {
    scenario("backup/from_kafka.py", with_java);
}

#[test]
#[ignore = "interop: needs Python"]
fn a_secured_node_applies_its_file_and_reveals_no_secret() {
    scenario("backup/secured.py", |_, _| Some(()));
}
