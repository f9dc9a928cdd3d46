//! Tests the container images, the Compose files and the Helm chart. The scripts in `containers/` unpack the images and run them in
//! namespaces, so no container engine is needed.

use std::time::Duration;

use klamm_e2e::{binary, process, python, skip};

const PACKAGES: [&str; 2] = ["confluent-kafka==2.16.2", "pyyaml==6.0.5"];
const TIMEOUT: Duration = Duration::from_secs(1_200);

/// Runs one of the scripts, unless a program that it needs is missing.
fn run(script: &str, programs: &[&str]) {
    let is_installed = |program: &&str| skip::require(script, program).is_some();
    if !["unshare", "openssl", "bash-static", "busybox"].iter().chain(programs).all(is_installed) {
        return;
    }
    let Some(python) = python::require_with(script, &PACKAGES) else { return };
    let mut command = python::script_command(&python, &format!("containers/{script}"));
    print!("{}", process::run(command.env("KLAMM_BIN", binary::klamm()), b"", TIMEOUT).success());
}

#[test]
#[ignore = "interop: needs user namespaces, bash-static, busybox-static, Python and Java"]
fn images_start_with_the_environments_of_other_kafka_images() {
    run("images.py", &["keytool"]);
}

#[test]
#[ignore = "interop: needs user namespaces, bash-static, busybox-static, Python and docker-compose"]
fn compose_files_run_and_restart_without_a_failed_write() {
    run("compose.py", &["docker-compose"]);
}

#[test]
#[ignore = "interop: needs user namespaces, bash-static, busybox-static, Python and helm"]
fn chart_runs_and_restarts_without_a_failed_write() {
    run("chart.py", &["helm"]);
    if klamm_long_runs::is_long() {
        run("api_server.py", &["helm", "etcd", "kube-apiserver", "kube-controller-manager", "kubectl"]);
    }
}
