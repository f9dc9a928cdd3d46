//! Checks running processes against the snapshots in `dev/compatibility`: their API versions, metrics and routes,
//! and the actions of Kafka's tools.

mod connect;
mod metrics_page;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use klamm_compatibility::{Snapshot, is_recording};
use klamm_e2e::node::{self, Node, Options, reserve_port};
use klamm_e2e::{binary, process, raw, wait};
use klamm_protocol::messages::api_versions::ApiVersionsRequest;

use crate::limits::defaults::{address_of, http, status};
use crate::monitoring::start_node;

const TIMEOUT: Duration = Duration::from_secs(60);

fn klamm(broker: &Node, line: &str) -> String {
    let mut command = Command::new(binary::klamm());
    command.args(line.split(' ')).env("KLAMM_BOOTSTRAP_SERVER", broker.bootstrap());
    process::run(&mut command, b"record\n", TIMEOUT).success()
}

/// Starts a broker with the features that have metrics or commands of their own.
fn start_broker(folder: &Path) -> Node {
    let remote = folder.join("remote");
    std::fs::create_dir(&remote).unwrap();
    Options::new(&folder.join("data"))
        .set("klamm.remote.storage.url", format!("file://{}", remote.display()))
        .set("authorizer.class.name", crate::shell::AUTHORIZER)
        .set("super.users", "User:ANONYMOUS")
        .set("group.initial.rebalance.delay.ms", 0)
        .set("klamm.lag.interval.ms", 1_000)
        .start()
}

fn check_api_versions(name: &str, address: SocketAddr) {
    let request = ApiVersionsRequest {
        client_software_name: "test".into(),
        client_software_version: "1".into(),
        ..Default::default()
    };
    let response = raw::send_request(&mut raw::connect(address), &request, 4).unwrap();

    let mut current = BTreeSet::new();
    for api in &response.api_keys {
        let versions = api.min_version..=api.max_version;
        current.extend(versions.map(|version| format!("API {:02} version {version:02}", api.api_key)));
    }
    for feature in &response.supported_features {
        let levels = feature.min_version..=feature.max_version;
        current.extend(levels.map(|level| format!("feature {} level {level:02}", feature.name)));
    }
    Snapshot::load(&format!("protocol/{name}")).assert_equals(&current);
}

/// Returns `FAMILY TYPE` for each metric family, and `SERIES{LABEL}` for each label of a series.
fn metric_entries(exposition: &str) -> BTreeSet<String> {
    let mut entries = BTreeSet::new();
    for line in exposition.lines() {
        entries.extend(line.strip_prefix("# TYPE ").map(str::to_owned));
        if let Some((series, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let names = labels.split("\",").filter_map(|label| label.split_once('=')).map(|(name, _)| name);
            entries.extend(names.map(|name| format!("{series}{{{name}}}")));
        }
    }
    entries
}

fn check_metrics(name: &str, scrape: impl Fn() -> String) {
    let snapshot = Snapshot::load(&format!("metrics/{name}"));
    let mut seen = BTreeSet::new();
    wait::until_by(Instant::now() + TIMEOUT, || {
        seen.extend(metric_entries(&scrape()));
        snapshot.entries().all(|entry| seen.contains(entry)).then_some(())
    });
    snapshot.assert_accepted(|entry| if seen.contains(entry) { Ok(()) } else { Err("it is not exported") });

    // Some series come and go, so only a new family has to be recorded.
    seen.retain(|entry| is_recording() || !entry.contains('{'));
    snapshot.assert_contains(&seen);
}

/// Sends each request of a snapshot. A route may refuse its request, but not as it refuses an unknown route.
fn check_routes(name: &str, address: SocketAddr, unknown_paths: &[&str]) {
    const UNKNOWN: [&str; 4] =
        ["no such route", "no such page", "invalid request type", "HTTP 404 Not Found"];
    let accept = |request: &str| {
        let response = http(address, &format!("{request} HTTP/1.1\r\nContent-Type: application/json"), "{}");
        let is_unknown = response.ends_with("\r\n\r\n") || UNKNOWN.iter().any(|text| response.contains(text));
        match status(&response) {
            "404" if is_unknown => Err("there is no such route"),
            "405" => Err("the route does not have this method"),
            "" => Err("there is no response"),
            _ => Ok(()),
        }
    };

    for path in unknown_paths {
        wait::until("an unknown route to be reported as such", || accept(&format!("GET {path}")).err());
    }
    Snapshot::load(&format!("routes/{name}")).assert_accepted(accept);
}

#[test]
#[ignore = "slow"]
fn a_single_node_keeps_its_api_versions_metrics_and_routes() {
    let folder = node::temp_dir();
    let broker = start_broker(folder.path());
    check_api_versions("single-node", broker.address());

    klamm(&broker, "topic create t -c remote.storage.enable=true");
    // The second request fails, which adds the series that count errors.
    klamm(&broker, "topic create t --if-not-exists");
    klamm(&broker, "produce t");
    klamm(&broker, "consume t --group g --from-beginning --exit");
    wait::until("the group's lag", || broker.http_get("/metrics/lag").find("group=\"g\""));
    check_metrics("broker", || broker.http_get("/metrics"));
    check_metrics("lag", || broker.http_get("/metrics/lag"));

    let unknown_paths = ["/unknown", "/c/local/unknown", "/v3/kafka/local/unknown"];
    check_routes("broker", address_of(&broker.console()), &unknown_paths);
    check_routes("registry", address_of(&broker.registry()), &["/unknown"]);
}

#[test]
fn a_cluster_keeps_its_api_versions_metrics_and_routes() {
    let folder = node::temp_dir();
    let address = node::reserve_address();
    let start = |node, role, listener| start_node(folder.path(), address.port(), node, role, listener);
    let controller = start(9, "controller", format!("CONTROLLER://{address}"));
    let broker = start(1, "broker", format!("PLAINTEXT://127.0.0.1:{}", reserve_port()));

    check_api_versions("broker", broker.address());
    check_api_versions("controller", address);
    check_metrics("controller", || controller.http_get("/metrics"));
    check_routes("controller", address_of(&controller.line_with(&["http", "/metrics"])), &["/unknown"]);
}

/// The tools check many combinations of options only when they run, so parsing their command lines is not enough.
#[test]
#[ignore = "slow"]
fn kafkas_tools_keep_their_actions() {
    let folder = node::temp_dir();
    let broker = start_broker(folder.path());
    process::run(Command::new(binary::klamm()).arg("links").arg(folder.path()), b"", TIMEOUT).success();
    for (name, json) in [
        ("offsets.json", r#"{"version":1,"partitions":[{"topic":"t","partition":0,"offset":0}]}"#),
        ("topics.json", r#"{"version":1,"topics":[{"topic":"t"}]}"#),
        ("plan.json", r#"{"version":1,"partitions":[{"topic":"t","partition":0,"replicas":[1]}]}"#),
    ] {
        std::fs::write(folder.path().join(name), json).unwrap();
    }

    Snapshot::load("commands/kafka-tool-actions").assert_accepted(|entry| {
        let (line, expected_error) =
            entry.split_once(" fails with ").map_or((entry, None), |(line, error)| (line, Some(error)));
        let (tool, arguments) = line.split_once(' ').unwrap_or((line, ""));
        let mut command = Command::new(folder.path().join(tool));
        command.args(["--bootstrap-server", &broker.bootstrap()]).args(arguments.split_whitespace());

        let finished = process::run(command.current_dir(folder.path()), b"record\n", TIMEOUT);
        let is_expected =
            expected_error.map_or(finished.status.success(), |error| finished.stderr.contains(error));
        if is_expected { Ok(()) } else { Err(format!("{finished:?}")) }
    });
}
