//! Tests `klamm connect` with PostgreSQL, Java's Kafka Connect and Debezium. The scenarios are the Python scripts in
//! `connect/`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use klamm_e2e::java::Tools;
use klamm_e2e::process::run;
use klamm_e2e::{binary, node, python, skip};

const PYTHON_PACKAGES: [&str; 2] = ["confluent-kafka==2.16.2", "fastavro==1.16.0"];
/// Each wait in a script has a shorter limit. This one allows for a long run of `crashes.py` or `migrations.py`.
const TIMEOUT: Duration = Duration::from_secs(3_600);

/// Runs a script that uses `connect/harness.py`, in an empty directory. `prepare` returns `None` if the test is skipped.
pub fn scenario(script: &str, prepare: impl FnOnce(&str, &mut Command) -> Option<()>) {
    scenario_with(script, &[], prepare);
}

/// Like [`scenario`], with further Python packages.
pub fn scenario_with(
    script: &str,
    packages: &[&str],
    prepare: impl FnOnce(&str, &mut Command) -> Option<()>,
) {
    let Some(python) = python::require_with(script, &[&PYTHON_PACKAGES, packages].concat()) else { return };
    let folder = node::temp_dir();
    let mut command = python::script_command(&python, script);
    command.env("KLAMM", binary::klamm()).current_dir(folder.path());
    if prepare(script, &mut command).is_some() {
        print!("{}", run(&mut command, b"", TIMEOUT).success());
    }
}

/// Runs a script once for each seed, which is its argument.
fn seeded_scenario(script: &str, prepare: impl Fn(&str, &mut Command) -> Option<()>) {
    for seed in klamm_long_runs::seeds(1..2) {
        scenario(script, |name, command| prepare(name, command.arg(seed.to_string())));
    }
}

pub fn require_postgres(name: &str) -> Option<()> {
    // Debian keeps the server's programs off the `PATH`.
    if Path::new("/usr/lib/postgresql").exists() { Some(()) } else { skip::require(name, "initdb").map(drop) }
}

/// Lets a script start `Postgres(newest=True)` as well as the system's release. `.ci/install` creates the link.
fn require_newest_postgres(name: &str, command: &mut Command) -> Option<()> {
    command.env("NEWEST_POSTGRES", skip::require(name, "postgres-18")?);
    require_postgres(name)
}

#[test]
#[ignore = "interop: needs Python"]
fn a_webhook_receives_records() {
    scenario("connect/webhook.py", |_, _| Some(()));
}

#[test]
#[ignore = "interop: needs Python, PostgreSQL and OpenSSL"]
fn connections_follow_their_parameters() {
    scenario("connect/connections.py", require_newest_postgres);
}

#[test]
#[ignore = "interop: needs Python and PostgreSQL"]
fn uncommon_types_are_added_and_copied() {
    scenario("connect/uncommon_types.py", require_newest_postgres);
}

#[test]
#[ignore = "interop: needs Python, PostgreSQL and OpenSSL"]
fn tables_are_followed_and_copied() {
    let manual = std::fs::read_to_string(binary::workspace_root().join("docs/connectors/worker.md")).unwrap();
    let example = manual.split("```properties\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    scenario("connect/postgres.py", |name, command| {
        command.arg(example);
        require_postgres(name)
    });
}

#[test]
#[ignore = "interop: needs Python and PostgreSQL"]
fn converters_preserve_nulls_names_and_types() {
    scenario("connect/formats.py", |name, _| require_postgres(name));
}

#[test]
#[ignore = "interop: needs Python and PostgreSQL"]
fn a_copy_is_equal_or_its_sink_says_why_not() {
    scenario("connect/copies.py", |name, _| require_postgres(name));
}

#[test]
#[ignore = "interop: needs Python and PostgreSQL"]
fn each_change_arrives_once_despite_crashes() {
    seeded_scenario("connect/crashes.py", |name, _| require_postgres(name));
}

#[test]
#[ignore = "interop: needs Python and PostgreSQL"]
fn migrations_and_failovers_leave_each_table_equal_or_named() {
    seeded_scenario("connect/migrations.py", require_newest_postgres);
}

#[test]
#[ignore = "interop: needs Python, PostgreSQL and Java"]
fn records_and_responses_equal_those_of_java() {
    scenario("connect/beside_java.py", |name, command| {
        let tools = Tools::require(name)?;
        command.env("JAVA_LIBS", tools.libs()).env("JAVA_PLUGINS", tools.debezium_plugins(name)?);
        require_postgres(name)
    });
}

#[test]
#[ignore = "interop: needs Python and the newest PostgreSQL"]
fn a_source_spares_its_database_and_repairs_its_tables() {
    scenario("connect/repairs.py", require_newest_postgres);
}

#[test]
#[ignore = "interop: needs Python and the newest PostgreSQL"]
fn a_source_notices_failovers_restores_and_upgrades() {
    scenario("connect/gaps.py", require_newest_postgres);
}
