//! Tests the container images, the Compose files and the Helm chart in Podman. The scripts are in `containers/`.

use std::process::Command;
use std::time::Duration;

use klamm_e2e::{binary, process, python, skip};

const PACKAGES: [&str; 2] = ["confluent-kafka==2.16.2", "pyyaml==6.0.5"];
const TIMEOUT: Duration = Duration::from_secs(1_200);

/// Runs one of the scripts, unless a program that it needs is missing.
fn run(script: &str, programs: &[&str], packages: &[&str]) {
    let is_installed = |program: &&str| skip::require(script, program).is_some();
    let common = ["podman", "crun", "catatonit", "openssl", "bash-static", "busybox"];
    if !common.iter().chain(programs).all(is_installed) {
        return;
    }
    let as_root = Command::new("sh").args(["-c", "[ $(id -u) = 0 ] || sudo --non-interactive true"]).output();
    if !as_root.is_ok_and(|output| output.status.success()) {
        return skip::report(script, "Podman needs root, or sudo without a password");
    }

    let Some(python) = python::require_with(script, packages) else { return };
    let mut command = python::script_command(&python, &format!("containers/{script}"));
    command.env("KLAMM_BIN", binary::klamm()).env("PYTHONPATH", python::module_path(&["e2e/tests/identity"]));
    print!("{}", process::run(&mut command, b"", TIMEOUT).success());
}

#[test]
#[ignore = "interop: needs Podman, bash-static, busybox-static, Python, Java and MIT Kerberos"]
fn images_start_with_the_environments_of_other_kafka_images() {
    run("images.py", &["keytool", "/usr/sbin/krb5kdc", "/usr/sbin/kadmin.local"], &PACKAGES);
}

#[test]
#[ignore = "interop: needs Podman, bash-static, busybox-static, Python and docker-compose"]
fn compose_files_run_and_restart_without_a_failed_write() {
    run("compose.py", &["docker-compose"], &PACKAGES);
}

#[test]
#[ignore = "interop: needs Podman, bash-static, busybox-static, Python and helm"]
fn chart_runs_and_restarts_without_a_failed_write() {
    run("chart.py", &["helm"], &PACKAGES);
    if klamm_long_runs::is_long() {
        run(
            "api_server.py",
            &["helm", "etcd", "kube-apiserver", "kube-controller-manager", "kubectl"],
            &PACKAGES,
        );
    }
}

#[test]
#[ignore = "interop: needs Podman, bash-static, busybox-static, Python, Java, Maven, Go and Node.js"]
fn testcontainers_modules_run_the_manuals_lines() {
    if klamm_long_runs::require_long() {
        // Python's module uses `packaging` without depending on it.
        let packages = [PACKAGES[0], "testcontainers==4.16.0", "packaging==26.4"];
        run("languages.py", &["java", "mvn", "go", "npm"], &packages);
    }
}
