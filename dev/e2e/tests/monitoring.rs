//! Tests the alert rules and the dashboard in `packaging/` against the metrics of running nodes.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use klamm_e2e::node::{self, CLUSTER_ID, Node, Options, reserve_port};
use klamm_e2e::{binary, process, skip, wait};

const RULES: &str = include_str!("../../../packaging/prometheus-alerts.yml");
const DASHBOARD: &str = include_str!("../../../packaging/grafana-dashboard.json");
const RULE_TESTS: &str = include_str!("monitoring/alerts.yml");
const METRICS_PAGE: &str = include_str!("../../../docs/reference/metrics.md");
const GATEWAY_MANUAL: &str = include_str!("../../../docs/applications/gateway.md");
const MIRROR_MANUAL: &str = include_str!("../../../docs/migrate/mirror.md");

/// Returns the names of the series that a node can export, including those that have no sample yet.
fn exported_names(node: &Node) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for line in node.http_get("/metrics").lines() {
        let Some((family, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) else {
            continue;
        };
        let suffixes: &[&str] = match kind {
            "counter" => &["_total"],
            "summary" => &["_count", "_sum"],
            "histogram" => &["_bucket", "_count", "_sum"],
            _ => &[""],
        };
        for suffix in suffixes {
            assert!(names.insert(format!("{family}{suffix}")), "{family} is exported twice");
        }
    }
    names
}

#[test]
fn a_broker_or_a_mirror_exports_every_metric_that_the_rules_and_the_dashboard_use() {
    let folder = node::temp_dir();
    let store = node::temp_dir();
    let url = format!("file://{}", store.path().display());
    let mut exported =
        exported_names(&Options::new(folder.path()).set("klamm.remote.storage.url", url).start());
    let mirror = klamm_mirror::Metrics::default().to_string();
    for name in mirror.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(MIRROR_MANUAL.contains(&format!("| `{name}` |")), "{name} is not in the manual");
        exported.insert(name.to_owned());
    }
    // Other tests compare these pages with a running worker and a running gateway.
    for (page, prefix) in [(METRICS_PAGE, "klamm_connect_"), (GATEWAY_MANUAL, "klamm_gateway_")] {
        exported.extend(page.split('`').filter(|word| word.starts_with(prefix)).map(str::to_owned));
    }

    for text in [RULES, DASHBOARD] {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: BTreeSet<_> = words.filter(|word| word.starts_with("klamm_")).collect();
        let missing: Vec<_> = used.iter().filter(|name| !exported.contains(**name)).collect();
        assert!(used.len() > 10 && missing.is_empty(), "{missing:?} of {used:?} are not exported");
    }
}

/// Starts a node of a cluster whose only voter is node 9.
pub fn start_node(folder: &Path, controller_port: u16, node: i32, role: &str, listener: String) -> Node {
    let path = folder.join(format!("node-{node}.properties"));
    let text = format!(
        "node.id={node}\nprocess.roles={role}\nlisteners={listener}\nlog.dirs={}\n\
         controller.listener.names=CONTROLLER\ncontroller.quorum.voters=9@127.0.0.1:{controller_port}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\n",
        folder.join(format!("node-{node}")).display()
    );
    std::fs::write(&path, text).expect("write the properties");
    Options::from_file(&path).argument("--cluster-id").argument(CLUSTER_ID).start()
}

#[test]
fn a_dedicated_controller_reports_its_disk_and_a_fenced_broker() {
    let folder = node::temp_dir();
    let controller_port = reserve_port();
    let start = |node, role, listener| start_node(folder.path(), controller_port, node, role, listener);
    let controller = start(9, "controller", format!("CONTROLLER://127.0.0.1:{controller_port}"));
    let broker = start(1, "broker", format!("PLAINTEXT://127.0.0.1:{}", reserve_port()));
    let wait_for_lines = |lines: &[&str]| {
        wait::until(lines[0], || {
            let metrics = controller.http_get("/metrics");
            lines.iter().all(|line| metrics.contains(&format!("\n{line}"))).then_some(())
        })
    };
    wait_for_lines(&[
        "klamm_broker_fenced{broker=\"1\"} 0",
        "klamm_quorum_has_leader 1",
        "klamm_offline_partitions 0",
        "klamm_log_directory_free_bytes{",
    ]);
    assert!(exported_names(&controller).is_subset(&exported_names(&broker)));
    broker.kill_9();
    wait_for_lines(&["klamm_broker_fenced{broker=\"1\"} 1", "klamm_fenced_brokers 1"]);
}

#[test]
fn the_command_the_console_and_the_metrics_agree_on_a_dedicated_controllers_lost_metadata() {
    let folder = node::temp_dir();
    let controller_port = reserve_port();
    let start = |node, role, listener| start_node(folder.path(), controller_port, node, role, listener);
    let controller = start(9, "controller", format!("CONTROLLER://127.0.0.1:{controller_port}"));
    let broker = start(1, "broker", format!("PLAINTEXT://127.0.0.1:{}", reserve_port()));
    let health = || {
        let mut command = Command::new(binary::klamm());
        process::run(command.args(["cluster", "health", "-b", &broker.bootstrap()]), b"", wait::DEADLINE)
    };
    let is_counted = || controller.http_get("/metrics").contains("klamm_conditions{kind=\"lost_records\"} 1");
    wait::until("the controller to be checked", || {
        (!health().success().contains("controller 9")).then_some(())
    });

    let stray = |number: u128| folder.path().join(format!("node-9/__cluster_metadata-0.{number:032x}-stray"));
    (1..=3).for_each(|number| std::fs::create_dir(stray(number)).unwrap());
    (1..=2).for_each(|number| std::fs::write(stray(number).join("klamm-committed-records"), "").unwrap());
    let finding = "controller 9: __cluster_metadata-0 has records that the cluster lacks";
    let failed = health();
    assert!(!failed.status.success() && failed.stdout.contains(finding) && is_counted(), "{failed:?}");
    wait::until("the console", || broker.http_get("/").contains(finding).then_some(()));

    assert!(failed.stdout.contains("node-9/*-stray/klamm-stray-record | while read"), "{failed:?}");
    (1..=2).for_each(|number| std::fs::remove_dir_all(stray(number)).unwrap());
    health().success();
    assert!(!is_counted());
}

#[test]
#[ignore = "interop: needs promtool"]
fn every_alert_rule_passes_its_promtool_test() {
    for alert in RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(RULE_TESTS.contains(&format!("- alertname: {alert}\n")), "{alert} has no test");
    }
    let Some(promtool) = skip::require("every_alert_rule_passes_its_promtool_test", "promtool") else {
        return;
    };
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/monitoring/alerts.yml");
    process::run(Command::new(promtool).args(["test", "rules", tests]), b"", Duration::from_secs(120))
        .success();
}
