//! Tests the web console. The scenarios are the Python scripts in `console/`.

use std::process::Command;
use std::time::Duration;

use klamm_e2e::cluster::Cluster;
use klamm_e2e::node::{ConfigFile, Node, Product};
use klamm_e2e::{cache, process, python, skip, wait};

use crate::connect::{scenario, scenario_with};
use crate::shell::{AUTHORIZER, PLAIN, Shell};

pub(crate) const SELENIUM: &str = "selenium==4.51.0";
const AXE: &str = "axe-core@4.14.1";
const TIMEOUT: Duration = Duration::from_mins(15);

fn shell_with(programs: &[&str]) -> Option<Shell> {
    Shell::new().filter(|_| programs.iter().all(|program| skip::require("console", program).is_some()))
}

/// Runs a Python script from `console/`. `variables` holds environment assignments in shell syntax.
fn run(shell: &Shell, variables: &str, script: &str) {
    let Some(python) = python::require_with("console", &[SELENIUM]) else { return };
    let line = format!("PATH=$PWD:$PATH {variables} exec \"$0\" -B \"$1\"/tests/console/{script}");
    let mut bash = Command::new("bash");
    bash.current_dir(shell.folder.path()).args(["-c", &line]).arg(python).arg(env!("CARGO_MANIFEST_DIR"));
    process::run(&mut bash, b"", TIMEOUT).success();
}

#[test]
#[ignore = "interop: needs Java, Python and Chromium"]
fn a_first_session_works_by_keyboard_and_every_page_passes_axe() {
    let Some(shell) = shell_with(&["chromium", "chromedriver", "npm"]) else { return };
    shell.sh(&format!("tar xzf $(npm pack --silent --prefer-offline {AXE})"));
    run(&shell, "AXE=package/axe.min.js", "browser.py scripts");
}

#[test]
#[ignore = "interop: needs Java, Python and Chromium"]
fn the_console_works_against_kafka_without_javascript() {
    let Some(shell) = shell_with(&["chromium", "chromedriver"]) else { return };
    let settings = [("authorizer.class.name", AUTHORIZER), ("super.users", "User:ANONYMOUS")];
    let kafka = Node::start_in(Product::Kafka(&shell.tools), shell.folder.path(), None, &settings);
    run(&shell, &format!("B={0} KLAMM_BOOTSTRAP_SERVER={0}", kafka.bootstrap()), "browser.py");
}

#[test]
#[ignore = "interop: needs Python, Node.js, Chromium and nginx"]
fn records_are_followed_and_exported_behind_nginx() {
    browser_scenario("console/under_a_path.py", &["npm", "/usr/sbin/nginx", "openssl"]);
}

#[test]
#[ignore = "interop: needs Python and Chromium"]
fn an_open_overview_agrees_with_cluster_health_through_outages() {
    browser_scenario("console/outages.py", &[]);
}

fn browser_scenario(script: &str, programs: &[&str]) {
    scenario_with(script, &[SELENIUM], |name, command| {
        command.env("PYTHONPATH", python::module_path(&["e2e/tests/identity"]));
        command.env("npm_config_cache", cache::folder().join("npm"));
        let mut programs = ["chromium", "chromedriver"].iter().chain(programs);
        programs.try_for_each(|program| skip::require(name, program).map(drop))
    });
}

#[test]
#[ignore = "interop: needs Python"]
fn every_front_end_gives_the_same_reason_for_a_risky_change() {
    scenario("console/rules.py", |name, _| skip::require(name, "setsid").map(drop));
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn the_console_handles_edge_cases() {
    Shell::new().inspect(|shell| run(shell, "", "edges.py"));
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn the_embedded_console_enforces_acls() {
    Shell::new().inspect(|shell| check_acls(shell, Product::Klamm));
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn the_standalone_console_enforces_kafkas_acls() {
    Shell::new().inspect(|shell| check_acls(shell, Product::Kafka(&shell.tools)));
}

fn check_acls(shell: &Shell, product: Product<'_>) {
    let users = ["root", "nobody", "looker", "reader", "writer", "owner"]
        .map(|name| format!("user_{name}=\"secret\""))
        .join(" ");
    let settings = [
        ("authorizer.class.name", AUTHORIZER),
        ("super.users", "User:ANONYMOUS;User:root"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("listener.name.sasl_plaintext.plain.sasl.jaas.config", &format!("{PLAIN} required {users};")),
        ("klamm.lag.interval.ms", "300"),
    ];
    let config = ConfigFile::new(shell.folder.path(), &settings);
    let sasl_address = config.add_listener("SASL_PLAINTEXT");
    let running = config.first_start(product);
    let url = if let Product::Klamm = product { running.console() } else { String::new() };
    run(
        shell,
        &format!("URL={url} LOGINS={sasl_address} KLAMM_BOOTSTRAP_SERVER={}", config.bootstrap()),
        "rights.py",
    );
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn the_overview_headline_reflects_the_loss_of_a_node() {
    let Some(shell) = shell_with(&["curl"]) else { return };
    let mut cluster = Cluster::start(&[Product::Klamm; 3], shell.folder.path(), &[]);
    let klamm = format!("KLAMM_BOOTSTRAP_SERVER={} klamm", cluster.bootstrap());
    let url = cluster.node(0).console();
    let wait_for_text = |path: &str, text: &str| {
        wait::until(text, || {
            shell.sh(&format!("curl -s '{url}c/local/{path}?format=json'")).contains(text).then_some(())
        })
    };
    shell.sh(&format!("{klamm} topic create safe -p 2"));
    wait_for_text("", "The cluster is healthy");
    shell.sh(&format!(
        "{klamm} topic create lone --replica-assignment 1,2,3; for p in 0 1 2; do echo x | {klamm} produce lone -p $p; done"
    ));
    wait_for_text("", "1 topic with only one replica (lone)");
    cluster.kill_9(2);
    wait_for_text("", "The cluster is not healthy");
    wait_for_text("", "lone-2 has no leader");
    wait_for_text("", "partitions under-replicated");
    wait_for_text("topics/lone/messages", r#"has no leader.",["2 found"#);
    wait_for_text("brokers", r#""offline""#);
}
