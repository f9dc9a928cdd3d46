//! Installs the wheel, the npm package and the jar by their paths, and runs the manual's examples and the tests in this
//! folder with them.

use std::fs;
use std::path::Path;
use std::process::Command;

use klamm_e2e::process::{Finished, run};
use klamm_e2e::{binary, cache, python, skip};

use super::{TIMEOUT, find_by_suffix};

/// The newest release of Spring Boot with Spring's broker for ZooKeeper, and the newest of all.
const SPRING_BOOT_VERSIONS: [&str; 2] = ["3.5.16", "4.2.1"];
const QUICK_JVM: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";
const INSTALL_FILE: &str = "org.apache.maven.plugins:maven-install-plugin:3.1.4:install-file";
const KLAMM_RUNS: &str = "@EmbeddedKafka runs Klamm on";

pub fn check_wheel(package: &Path, folder: &Path) {
    let Some(python) = python::require_with("the wheel", &["confluent-kafka==2.16.2", "pytest==9.2.0"])
    else {
        return;
    };
    let module = |arguments: &[&str]| {
        let mut command = command_in(folder, &python);
        run(command.arg("-m").args(arguments).env("PYTHONPATH", "installed"), b"", TIMEOUT).success()
    };
    module(&["pip", "install", "--no-index", "--target", "installed", package.to_str().expect("UTF-8")]);

    write_example("python", &folder.join("test_example.py"));
    assert!(module(&["pytest", "--strict-markers", "test_example.py"]).contains("1 passed"));
}

pub fn check_npm(package: &Path, folder: &Path) {
    let Some(npm) = skip::require("the npm package", "npm") else { return };
    let mut install = command_in(folder, &npm);
    install.args(["install", "--prefix=.", "--ignore-scripts", "--prefer-offline", "kafkajs@2.2.4"]);
    run(install.arg(package), b"", TIMEOUT).success();
    run(command_in(folder, &folder.join("node_modules/.bin/klamm")).arg("--version"), b"", TIMEOUT).success();

    write_example("js", &folder.join("example.test.mjs"));
    copy_from_here("wrapper.test.cjs", folder);
    let mut node = command_in(folder, Path::new("node"));
    node.args(["--test", "--test-reporter=tap", "example.test.mjs", "wrapper.test.cjs"]);
    let report = run(&mut node, b"", TIMEOUT).success();
    assert!(report.contains("# pass 4"), "{report}");
}

pub fn check_jar(packages: &Path, folder: &Path) {
    let Some(mvn) = skip::require("the jar", "mvn") else { return };
    let jar = find_by_suffix(packages, ".jar");
    copy_from_here("java/.", folder);
    write_example("java", &folder.join("src/test/java/OrdersTest.java"));

    // The user's own repository must not get this jar.
    let maven = |arguments: &[&str]| {
        let mut command = command_in(folder, &mvn);
        command.arg("--batch-mode").arg(format!("-Dmaven.repo.local={}/maven", cache::folder().display()));
        command.arg(format!("-Dklamm.version={}", env!("CARGO_PKG_VERSION")));
        command.arg(format!("-Dklamm.arch={}", std::env::consts::ARCH));
        command.env("MAVEN_OPTS", QUICK_JVM).arg(format!("-DargLine={QUICK_JVM}"));
        output(run(command.args(arguments), b"", TIMEOUT))
    };
    maven(&[
        INSTALL_FILE,
        &format!("-Dfile={}", jar.display()),
        &format!("-Dboot={}", SPRING_BOOT_VERSIONS[0]),
    ]);

    for boot in SPRING_BOOT_VERSIONS {
        let report = maven(&["test", &format!("-Dboot={boot}")]);
        assert!(report.contains("Tests run: 12, Failures: 0") && report.contains(KLAMM_RUNS), "{report}");
    }
    if !klamm_long_runs::is_long() {
        return;
    }

    // Kafka itself passes the tests that are not about the stand-in. On Boot 4.2, its two nodes can fail to form a quorum.
    let boot = format!("-Dboot={}", SPRING_BOOT_VERSIONS[0]);
    let report = maven(&["test", &boot, "-Dtest=Spring*", "-Dklamm.enabled=false"]);
    assert!(report.contains("Tests run: 4, Failures: 0") && !report.contains(KLAMM_RUNS), "{report}");

    let Some(gradle) = skip::require("the jar with Gradle", "gradle") else { return };
    let mut command = command_in(folder, &gradle);
    command.args(["--no-daemon", "test"]).arg(format!("-Pboot={}", SPRING_BOOT_VERSIONS[1]));
    command.arg(format!("-Pjar={}", jar.display())).env("GRADLE_USER_HOME", cache::folder().join("gradle"));
    assert!(output(run(&mut command, b"", TIMEOUT)).contains(KLAMM_RUNS));
}

/// The command must find the binary in its package.
fn command_in(folder: &Path, program: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(folder).env_remove("KLAMM_BIN").env("XDG_CACHE_HOME", folder.join("cache"));
    command
}

/// Returns both streams of a command that has succeeded.
fn output(finished: Finished) -> String {
    let errors = finished.stderr.clone();
    finished.success() + &errors
}

fn write_example(language: &str, file: &Path) {
    let page =
        fs::read_to_string(binary::workspace_root().join("docs/applications/testing.md")).expect("the page");
    let example = page.split("```").find_map(|block| block.strip_prefix(&format!("{language}\n")));
    fs::write(file, example.expect("an example")).expect("write the example");
}

fn copy_from_here(path: &str, folder: &Path) {
    let source = binary::workspace_root().join("dev/e2e/tests/package").join(path);
    run(Command::new("cp").arg("-R").arg(source).arg(folder), b"", TIMEOUT).success();
}
