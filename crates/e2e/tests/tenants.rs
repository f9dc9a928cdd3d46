//! A cluster that many share: quotas, the company's logins, and what an operator sees. The steps stand in `tenants/`.
//!
//! `KLAMM_TENANTS_LONG=1` adds franz-go, and measures each quota for a minute beside Kafka.

use std::process::Command;
use std::time::Duration;

use klamm_e2e::{process, python, skip};

use crate::desk::Desk;

const PACKAGES: [&str; 2] = ["confluent-kafka==2.16.2", "cryptography==51.0.1"];

/// A script under `tests/` that stands on `tenants/house.py`.
pub fn run(script: &str) {
    let Some((desk, python)) = Desk::new().zip(python::need_with(script, &PACKAGES)) else { return };
    desk.write("run-class", &desk.tools.script(""));
    let line =
        format!("PATH=$PWD:$PATH PYTHONPATH=\"$1\"/tests/tenants exec \"$0\" -B \"$1\"/tests/{script}");
    let mut bash = Command::new("bash");
    bash.current_dir(desk.folder.path()).args(["-c", &line]).arg(python).arg(env!("CARGO_MANIFEST_DIR"));
    print!("{}", process::run(&mut bash, b"", Duration::from_mins(20)).success());
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn kafkas_tools_and_admin_client_are_told_the_same_as_by_kafka() {
    run("tenants/transcript.py");
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn clients_log_in_by_tokens_again_and_again_whatever_the_key_server_does() {
    run("tenants/logins.py");
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn an_operator_limits_a_user_sees_it_on_the_dashboard_and_sends_a_bundle() {
    skip::need("insight.py", "prometheus").inspect(|_| run("tenants/insight.py"));
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn clients_over_each_quota_get_their_rate() {
    run("tenants/rates.py");
}
