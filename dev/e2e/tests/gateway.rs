//! Tests `klamm gateway` with the vendors' own libraries and a browser. The scenarios are the scripts in `gateway/`.
//! `--long` raises the number of kills from 4 to 40.

use klamm_e2e::java::Tools;
use klamm_e2e::{pages, python, skip};

use crate::connect::scenario_with;
use crate::console::SELENIUM;

const PACKAGES: [&str; 5] = [
    SELENIUM,
    "stripe==17.2.0",
    "standardwebhooks==1.4.2",
    "pyjwt==2.16.0",
    "confluent-kafka[avro,json,protobuf]",
];
const GUIDE: &str = "docs/applications/gateway.md";

#[test]
#[ignore = "interop: needs Python and OpenSSL"]
fn signed_requests_are_stored_and_forged_ones_are_not() {
    scenario_with("gateway/senders.py", &PACKAGES, |name, _| skip::require(name, "openssl").map(drop));
}

#[test]
#[ignore = "interop: needs Python"]
fn each_limit_is_refused_quickly_and_holds_up_no_other_endpoint() {
    scenario_with("gateway/limits.py", &PACKAGES, |_, _| Some(()));
}

#[test]
#[ignore = "interop: needs Python, Java and OpenSSL"]
fn the_guide_works_against_kafka() {
    scenario_with("gateway/guide.py", &PACKAGES, |name, command| {
        command.env("JAVA_LIBS", Tools::require(name)?.libs());
        command.env("GUIDE_FILE", pages::blocks_in(GUIDE, "Receive a signed webhook", "toml"));
        command.env("GUIDE_REQUEST", pages::blocks_in(GUIDE, "Receive a signed webhook", "sh"));
        skip::require(name, "openssl").and(skip::require(name, "curl")).map(drop)
    });
}

#[test]
#[ignore = "interop: needs Python and Chromium"]
fn senders_and_a_browser_lose_nothing_while_gateways_and_brokers_are_killed() {
    scenario_with("gateway/kills.py", &PACKAGES, |name, command| {
        command.env("PYTHONPATH", python::module_path(&["e2e/tests/identity"]));
        skip::require(name, "chromium").and(skip::require(name, "chromedriver")).map(drop)
    });
}
