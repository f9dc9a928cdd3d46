//! Tests the rolling upgrade in `docs/operate/upgrading.md` while a producer, a consumer group and transactions are
//! running.
//!
//! `KLAMM_PREVIOUS_BIN` names the binary of the release to start from. Without it, the nodes are only
//! restarted.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use klamm_e2e::cluster::{Cluster, Links, NodeSpec};
use klamm_e2e::exactly_once::faults::FaultKinds;
use klamm_e2e::exactly_once::series::{SETTINGS, Series};
use klamm_e2e::node::Product;
use klamm_e2e::{binary, load, node, pages, process, wait};
use klamm_util::random::Rng;

fn is_synced(url: &str) -> bool {
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET /syncedz HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1) == Some("200")
}

/// Runs the page's `klamm cluster` command of this name, for the node with this ID.
fn follow_page(name: &str, node_id: usize, bootstrap: &str) {
    let commands = pages::blocks_in("docs/operate/upgrading.md", "Upgrade a cluster", "console");
    let line = commands.lines().find(|line| line.contains(&format!("klamm cluster {name} "))).unwrap();
    let line = line.replace(" 2 ", &format!(" {node_id} ")).replace("node-1:9092", bootstrap);

    let mut command = Command::new(binary::klamm());
    process::run(command.args(line.split_whitespace().skip(1)), b"", Duration::from_secs(120)).success();
}

#[test]
#[ignore = "slow"]
fn a_cluster_is_upgraded_node_by_node_under_load() {
    let launcher = std::env::var_os("KLAMM_PREVIOUS_BIN").into_iter().collect();
    let previous = NodeSpec { launcher, ..NodeSpec::local(Product::Klamm) };
    let folder = node::temp_dir();
    let mut cluster = Cluster::start_on(&vec![previous; 3], folder.path(), Links::Direct, SETTINGS);
    let bootstrap = cluster.bootstrap();
    let series = Series {
        product: Product::Klamm,
        seed: 1,
        rounds: 0..1,
        faults: 0,
        kinds: FaultKinds::Both,
        network_faults: false,
        java: None,
        uses_klamm_client: false,
    };

    let upgrade = |node: &usize| {
        let node_id = node + 1;
        follow_page("can-stop", node_id, &bootstrap);
        cluster.stop(*node);
        cluster.start_upgraded(*node);

        let url = cluster.node(*node).console();
        let synced =
            wait::until_by(Instant::now() + Duration::from_secs(60), || is_synced(&url).then_some(()));
        assert!(synced.is_some(), "node {node} did not catch up");
        follow_page("health", node_id, &bootstrap);

        if node_id == cluster.node_count() {
            follow_page("elect", node_id, &bootstrap);
        }
    };
    let plan = [(20, 0), (20, 1), (20, 2)];
    let result =
        load::during(&bootstrap, || series.run_round(0, Rng::new(1), bootstrap.clone(), &plan, upgrade));
    if let Err(failure) = result {
        panic!("{:#?}", failure.anomalies);
    }
}
