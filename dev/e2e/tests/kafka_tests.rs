//! Runs Apache Kafka's own integration tests of some requests, through `dev/kafka-tests`.
//!
//! The others need an optimised binary and an idle machine, so they are a stage of `cargo xtask qualify`.

use std::process::Command;

use klamm_e2e::{binary, cache, skip};

/// These are quick, and do not depend on the machine's speed.
const SHORT_RUN: [&str; 5] = [
    "--release=4.4.0",
    "--jobs=1",
    "--at-least=50",
    r"\.AuthorizerIntegrationTest#testAuthorization",
    r"\.(AlterUserScramCredentials|CreateTopics|DeleteGroups|Fetch|ListOffsets|OffsetCommit|OffsetFetch|Produce)RequestTest#",
];

#[test]
#[ignore = "interop: needs Python, Java, Maven and namespaces"]
fn only_the_expected_ones_fail() {
    let is_missing = |program: &str| skip::require("only_the_expected_ones_fail", program).is_none();
    if ["python3", "javac", "mvn", "unshare", "ip"].into_iter().any(is_missing) {
        return;
    }

    let mut command = Command::new("python3");
    command.arg("-B").arg(binary::workspace_root().join("dev/kafka-tests"));
    command.arg("--klamm").arg(binary::klamm()).arg("--cache").arg(cache::folder());
    command.args(SHORT_RUN);
    assert!(command.status().expect("start Python").success());
}
