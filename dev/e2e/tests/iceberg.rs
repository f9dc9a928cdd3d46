//! Tests `iceberg-sink` with a real S3 server and real readers. The scenarios are the scripts in `iceberg/`. `--long` raises
//! the number of faults from 4 to 40.

use std::process::Command;

use klamm_e2e::java::Tools;
use klamm_e2e::{pages, python, skip};

use crate::connect::{require_postgres, scenario_with};

/// DuckDB would download its extensions from its own servers, which a test cannot rely on.
const PACKAGES: [&str; 6] = [
    "duckdb==2.0.0",
    "duckdb-extension-iceberg==2.0.0",
    "duckdb-extension-avro==2.0.0",
    "duckdb-extension-httpfs==2.0.0",
    "chdb==4.6.0",
    "pyiceberg[pyarrow]==0.12.0",
];
const GUIDE: &str = "docs/connectors/iceberg-sink.md";

fn scenario(script: &str, prepare: impl FnOnce(&str, &mut Command) -> Option<()>) {
    scenario_with(script, &PACKAGES, |name, command| {
        command.env("PYTHONPATH", python::module_path(&["e2e/tests/tiered"]));
        skip::require(name, "weed").and_then(|_| prepare(name, command))
    });
}

#[test]
#[ignore = "interop: needs Python, Java and SeaweedFS"]
fn four_engines_read_the_same_rows() {
    scenario("iceberg/readers.py", |name, command| {
        Tools::iceberg_libs(name).map(|libs| _ = command.env("ICEBERG_LIBS", libs))
    });
}

#[test]
#[ignore = "interop: needs Python and SeaweedFS"]
fn each_offset_appears_once_whichever_process_dies() {
    scenario("iceberg/kills.py", |_, _| Some(()));
}

#[test]
#[ignore = "interop: needs Python and SeaweedFS"]
fn a_catalog_takes_commits_beside_another_writer() {
    scenario("iceberg/catalog.py", |_, _| Some(()));
}

#[test]
#[ignore = "interop: needs Python, PostgreSQL and SeaweedFS"]
fn the_guides_view_equals_a_postgres_table_on_a_secure_cluster() {
    scenario("iceberg/database.py", |name, command| {
        command.env("GUIDE_VIEW", pages::blocks_in(GUIDE, "Follow a database", "sql"));
        command.env("GUIDE_ACLS", pages::blocks_in("docs/connectors/worker.md", "The worker's rights", "sh"));
        require_postgres(name)
    });
}
