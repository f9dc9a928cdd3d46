//! Checks a Connect worker's options, routes and metrics, and the settings of its connectors.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use klamm_compatibility::Snapshot;
use klamm_e2e::binary;
use klamm_e2e::node::{Node, reserve_port};
use klamm_e2e::process::Lines;
use serde_json::{Value, json};

use super::{TIMEOUT, address_of, check_metrics, check_routes, http, klamm};

const CONVERTERS: [&str; 6] = ["Json", "String", "ByteArray", "Avro", "Protobuf", "JsonSchema"];

pub(super) struct Worker {
    child: Child,
    pub(super) address: SocketAddr,
}

impl Worker {
    pub(super) fn start(broker: &Node) -> Self {
        let arguments = ["connect", "-b", &broker.bootstrap(), "--set", "listeners=http://127.0.0.1:0"];
        let mut child = Command::new(binary::klamm()).args(arguments).stdout(Stdio::piped()).spawn().unwrap();
        let output = Lines::read(child.stdout.take().unwrap());
        let address = output
            .wait_for(Instant::now() + TIMEOUT, |line| line.contains("http://").then(|| address_of(line)));
        Self { child, address: address.expect("the worker starts") }
    }

    fn call(&self, request: &str, body: &Value) -> Value {
        let head = format!("{request} HTTP/1.1\r\nContent-Type: application/json");
        serde_json::from_str(http(self.address, &head, &body.to_string()).split_once("\r\n\r\n").unwrap().1)
            .unwrap()
    }

    /// Validates a line of the form `CLASS KEY=VALUE…`, and returns the result for each setting. The configuration
    /// has an unknown key, so the connector contacts nothing.
    fn validate(&self, line: &str) -> Vec<Value> {
        let mut words = line.split(' ');
        let request = format!("PUT /connector-plugins/{}/config/validate", words.next().unwrap());
        let config =
            words.chain(["unknown"]).map(|word| word.split_once('=').unwrap_or((word, "1"))).collect();
        let response = self.call(&request, &config);
        response["configs"].as_array().into_iter().flatten().map(|setting| setting["value"].clone()).collect()
    }

    /// Checks that the last setting of a line is known, and that its value is valid if it has one.
    fn accept(&self, line: &str) -> Result<(), String> {
        let setting = line.rsplit(' ').next().unwrap();
        let key = setting.split('=').next().unwrap();
        let results = self.validate(line);
        let errors: String = results
            .iter()
            .filter(|result| result["name"] == key)
            .map(|result| result["errors"].to_string())
            .collect();

        let is_unknown = ["not a supported setting", "is obsolete"].iter().any(|text| errors.contains(text));
        let is_invalid = setting.contains('=') && errors.contains('"');
        match results.is_empty() {
            true => Err("there is no such connector".to_owned()),
            false if is_unknown || is_invalid => Err(errors),
            false => Ok(()),
        }
    }

    /// Returns a line for each setting and choice of each connector, converter, transform and predicate.
    fn settings(&self) -> BTreeSet<String> {
        let converter = |name| (format!("http-sink value.converter={name}Converter"), "value.converter.");
        let mut plugins = CONVERTERS.map(converter).to_vec();
        for plugin in self.call("GET /connector-plugins?connectorsOnly=false", &json!({})).as_array().unwrap()
        {
            let class = plugin["class"].as_str().unwrap();
            plugins.push(match plugin["type"].as_str().unwrap() {
                "transformation" => {
                    (format!("http-sink transforms=a transforms.a.type={class}"), "transforms.a.")
                }
                "predicate" => (format!("http-sink predicates=a predicates.a.type={class}"), "predicates.a."),
                _ => (class.to_owned(), ""),
            });
        }

        let mut lines = BTreeSet::new();
        for (plugin, prefix) in plugins {
            for setting in self.validate(&plugin) {
                let Some(key) = setting["name"].as_str().filter(|key| key.starts_with(prefix)) else {
                    continue;
                };
                let choices =
                    setting["recommended_values"].as_array().unwrap().iter().filter_map(Value::as_str);
                lines.extend(choices.map(|choice| format!("{plugin} {key}={choice}")));
                lines.insert(format!("{plugin} {key}"));
            }
            lines.insert(plugin);
        }
        lines
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "slow"]
fn a_worker_keeps_its_options_settings_routes_and_metrics() {
    let broker = Node::start();
    let help = klamm(&broker, "connect --help");
    let options =
        help.split([' ', ',', '\n']).filter(|word| word.starts_with('-')).map(str::to_owned).collect();
    Snapshot::load("commands/klamm-connect").assert_equals(&options);

    let worker = Worker::start(&broker);
    let snapshot = Snapshot::load("settings/connectors");
    assert!(worker.accept("http-sink misspelt").is_err());
    snapshot.assert_accepted(|line| worker.accept(line));
    let mut new = worker.settings();
    new.retain(|line| snapshot.entries().all(|entry| entry != line) && worker.accept(line).is_ok());
    snapshot.assert_contains(&new);

    check_routes("connect", worker.address, &["/unknown"]);

    let url = format!("http://127.0.0.1:{}/", reserve_port());
    let created = worker.call(
        "PUT /connectors/c/config",
        &json!({"connector.class": "http-sink", "topics": "t", "http.url": url}),
    );
    assert_eq!(created["name"], "c", "{created}");
    check_metrics("connect", || http(worker.address, "GET /metrics HTTP/1.1", ""));
}
