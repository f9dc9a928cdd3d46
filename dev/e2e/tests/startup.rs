//! Tests a user's first minute with the binary. Each startup error is reported in one clear line, and
//! shutdown is clean.

use klamm_e2e::clients;
use klamm_e2e::node::{self, Node, Options};
use klamm_e2e::process::{Finished, run};
use klamm_e2e::skip;
use rustix::process::Signal;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);
const CLEAN_SHUTDOWN_FILE: &str = ".kafka_cleanshutdown";

/// Runs a command that cannot start, and asserts that it exits quickly with one error line that contains all
/// `words`.
fn assert_startup_fails(command: &mut Command, words: &[&str]) {
    let Finished { status, stdout, stderr } = run(command, b"", TIMEOUT);
    assert!(!status.success(), "the broker started\nstdout:\n{stdout}\nstderr:\n{stderr}");
    assert!(status.code().is_some(), "terminated by a signal: {status}\n{stderr}");
    assert!(!stderr.contains("panicked at"), "expected an error message, but the broker panicked:\n{stderr}");
    let lines: Vec<&str> = stderr.lines().collect();
    let [line] = lines[..] else { panic!("expected one line, but got:\n{stderr}") };
    assert!(line.starts_with("klamm: "), "{line}");
    assert!(
        words.iter().all(|word| line.contains(word)),
        "the line does not contain all of {words:?}:\n{line}"
    );
    assert!(stdout.is_empty(), "a failed start should print no banner:\n{stdout}");
}

/// Returns a temporary directory and, inside it, the data directory of a broker that has shut down cleanly.
fn used_directory() -> (tempfile::TempDir, std::path::PathBuf) {
    let folder = node::temp_dir();
    let data = folder.path().join("data");
    Options::new(&data).start().stop();
    (folder, data)
}

#[test]
fn the_readme_example_works_without_klamm_on_the_path() {
    let broker = Node::start();
    let checkout = node::temp_dir();
    fs::create_dir_all(checkout.path().join("target/release")).unwrap();
    std::os::unix::fs::symlink(klamm_e2e::binary::klamm(), checkout.path().join("target/release/klamm"))
        .unwrap();
    let script = klamm_e2e::pages::commands_in("README.md", "greetings").join(" && ");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &script]).current_dir(checkout.path());
    shell.env("PATH", "/nonexistent").env("KLAMM_BOOTSTRAP_SERVER", broker.bootstrap());
    assert_eq!(run(&mut shell, b"", TIMEOUT).success(), "hello\n");
}

#[test]
fn a_command_waits_for_a_broker_that_is_starting() {
    let folder = node::temp_dir();
    let port = node::reserve_port();
    let mut list = Command::new(klamm_e2e::binary::klamm())
        .args(["topic", "list", "-vv", "--timeout", "60s", "-b", &format!("127.0.0.1:{port}")])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = BufReader::new(list.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(log.any(|line| line.contains("refused")), "the first attempt should fail");
    let _broker = Options::new(folder.path()).port(port).start();
    let rest: Vec<String> = log.collect();
    assert!(list.wait().unwrap().success(), "{rest:#?}");
}

#[test]
fn the_error_for_a_port_in_use_names_the_port() {
    let folder = node::temp_dir();
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("its address").port();
    assert_startup_fails(
        &mut Options::new(&folder.path().join("data")).port(port).command(),
        &[&port.to_string(), "in use"],
    );
}

/// The suggested command keeps the original arguments and uses a free port.
#[test]
fn the_error_for_a_port_in_use_suggests_a_working_command() {
    let folder = node::temp_dir();
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("its address").port();
    let data = folder.path().join("data");
    let failed = run(&mut Options::new(&data).port(port).command(), b"", TIMEOUT);
    let (_, line) = failed.stderr.split_once("To use a free one: ").expect("a suggested command");
    assert!(line.contains(data.to_str().expect("UTF-8")) && !line.contains(&format!(":{port}")), "{line}");
    let mut suggested = Command::new("/bin/sh")
        .args(["-c", &format!("exec {line}")])
        .stdout(Stdio::piped())
        .spawn()
        .expect("sh");
    let mut first = String::new();
    BufReader::new(suggested.stdout.take().expect("piped")).read_line(&mut first).expect("a line");
    suggested.kill().expect("kill");
    suggested.wait().expect("wait");
    assert!(first.contains("serves cluster"), "{first}");
}

#[test]
fn the_http_root_page_describes_the_broker() {
    let folder = node::temp_dir();
    let broker = Options::new(&folder.path().join("data")).default_http().start();
    let line = broker.line_with(&["http", "/metrics"]);
    let address = line.split("http://").nth(1).and_then(|rest| rest.split('/').next()).expect("an address");
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("send the request");
    let mut page = String::new();
    stream.read_to_string(&mut page).expect("a page");
    for part in ["200 OK", "text/html", "Klamm", &broker.bootstrap(), "/metrics"] {
        assert!(page.contains(part), "no {part} in:\n{page}");
    }
}

/// A user who runs something else on port 8080 and has not configured the HTTP listener should not get an
/// error.
#[test]
fn the_default_http_port_falls_back_to_a_free_one() {
    let folder = node::temp_dir();
    let _taken = TcpListener::bind("127.0.0.1:8080");
    let broker = Options::new(&folder.path().join("data")).default_http().start();
    let http = broker.line_with(&["http", "/metrics"]);
    assert!(http.contains("http://127.0.0.1:") && !http.contains(":8080/"), "{http}");
    broker.stop();
}

#[test]
fn the_error_for_a_locked_directory_names_it() {
    let folder = node::temp_dir();
    let data = folder.path().join("data");
    let _first = Options::new(&data).start();
    assert_startup_fails(&mut Options::new(&data).command(), &[data.to_str().expect("UTF-8"), "lock"]);
}

#[test]
fn a_killed_broker_leaves_no_lock() {
    let folder = node::temp_dir();
    let options = Options::new(&folder.path().join("data"));
    options.start().kill_9();
    options.start().stop();
}

/// Operators read this log line in a file or the system journal, so it must contain no control characters.
#[test]
fn a_start_after_a_kill_logs_the_unclean_shutdown_in_plain_text() {
    let folder = node::temp_dir();
    let data = folder.path().join("data");
    let options = Options::new(&data);
    let broker = options.start();
    produce(&broker, "kept");
    broker.kill_9();
    let broker = options.start();
    let line = broker.line_with(&["the previous shutdown was not clean"]);
    assert!(line.contains(data.to_str().expect("UTF-8")) && line.contains("partitions=1"), "{line}");
    assert!(!broker.output().contains('\u{1b}'), "{:?}", broker.output());
    broker.stop();
    let broker = options.start();
    assert!(!broker.output().contains("not clean"), "{}", broker.output());
}

#[test]
fn the_error_for_a_bad_log_filter_names_it() {
    let folder = node::temp_dir();
    let mut command = Options::new(&folder.path().join("data")).command();
    command.env("KLAMM_LOG", "klamm_broker=loud");
    assert_startup_fails(&mut command, &["KLAMM_LOG", "klamm_broker=loud"]);
}

#[test]
fn a_directory_of_another_node_is_refused() {
    let (_folder, data) = used_directory();
    assert_startup_fails(&mut Options::new(&data).set("node.id", 77).command(), &["node.id", "77"]);
    // The failed attempt did not change the directory.
    Options::new(&data).start().stop();
}

#[test]
fn a_directory_of_another_cluster_is_refused() {
    let (_folder, data) = used_directory();
    let (_other_folder, other) = used_directory();
    // One broker cannot use directories from two different clusters.
    let both = format!("{},{}", data.display(), other.display());
    assert_startup_fails(&mut Options::new(Path::new(&both)).command(), &["cluster"]);
}

#[test]
fn a_directory_with_unrelated_files_is_refused_and_left_unchanged() {
    let folder = node::temp_dir();
    let data = folder.path().join("data");
    fs::create_dir(&data).expect("create a directory");
    fs::write(data.join("diary.txt"), "dear diary").expect("write a file");
    assert_startup_fails(
        &mut Options::new(&data).command(),
        &[data.to_str().expect("UTF-8"), "meta.properties"],
    );
    let names: Vec<_> =
        fs::read_dir(&data).expect("list").map(|entry| entry.expect("an entry").file_name()).collect();
    assert_eq!(names, ["diary.txt"]);
}

#[test]
fn the_error_for_an_unreadable_directory_names_it() {
    let folder = node::temp_dir();
    let data = folder.path().join("data");
    if rustix::process::geteuid().is_root() {
        // Root can read any directory, so put a file at the path instead, which also fails for root.
        fs::write(&data, "not a directory").expect("write a file");
    } else {
        fs::create_dir(&data).expect("create a directory");
        fs::set_permissions(&data, fs::Permissions::from_mode(0o000)).expect("remove the permissions");
    }
    assert_startup_fails(&mut Options::new(&data).command(), &[data.to_str().expect("UTF-8")]);
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).expect("restore the permissions");
}

#[test]
fn the_error_for_a_bad_value_names_the_setting_and_the_value() {
    let folder = node::temp_dir();
    let options = Options::new(&folder.path().join("data"));
    assert_startup_fails(&mut options.clone().set("num.partitions", 0).command(), &["num.partitions", "0"]);
    assert_startup_fails(
        &mut options.clone().set("num.partitions", "many").command(),
        &["num.partitions", "many"],
    );
    let mut no_value = options.command();
    no_value.args(["--set", "num.partitions"]);
    assert_startup_fails(&mut no_value, &["num.partitions"]);
    assert!(
        !folder.path().join("data/meta.properties").exists(),
        "a failed start should not format the directory"
    );
}

#[test]
fn the_error_for_a_bad_value_in_a_file_names_the_line() {
    let folder = node::temp_dir();
    let file = folder.path().join("server.properties");
    fs::write(&file, "# a comment\nnode.id=1\nlog.segment.bytes=tiny\n").expect("write the file");
    let mut command = Options::new(&folder.path().join("data")).command();
    command.arg("--config").arg(&file);
    assert_startup_fails(&mut command, &["server.properties", "3", "log.segment.bytes", "tiny"]);
    let mut missing = Options::new(&folder.path().join("data")).command();
    missing.arg("--config").arg(folder.path().join("gone.properties"));
    assert_startup_fails(&mut missing, &["gone.properties"]);
}

#[test]
fn an_unknown_key_logs_a_warning_that_suggests_the_closest_key() {
    let folder = node::temp_dir();
    let broker = Options::new(&folder.path().join("data")).set("num.partition", 3).start();
    broker.line_with(&["num.partition is", "num.partitions"]);
}

/// Running without the configured security would be worse than not starting.
#[test]
fn an_unsupported_authorizer_prevents_startup() {
    let folder = node::temp_dir();
    let options = Options::new(&folder.path().join("data"));
    let authorizer = options.clone().set("authorizer.class.name", "com.example.NoSuchAuthorizer");
    assert_startup_fails(&mut authorizer.command(), &["authorizer.class.name"]);
}

#[test]
fn a_bare_command_prints_help() {
    let bare = run(&mut Command::new(klamm_e2e::binary::klamm()), b"", TIMEOUT);
    assert!(format!("{}{}", bare.stdout, bare.stderr).contains("serve"), "{bare:?}");
    let version = run(Command::new(klamm_e2e::binary::klamm()).arg("--version"), b"", TIMEOUT).success();
    assert!(version.starts_with("klamm "), "{version}");
    let unknown = run(Command::new(klamm_e2e::binary::klamm()).arg("swim"), b"", TIMEOUT);
    assert!(!unknown.status.success() && unknown.stderr.contains("swim"), "{unknown:?}");
}

#[test]
#[ignore = "slow"]
fn termination_signals_cause_a_clean_shutdown() {
    // Under `nohup`, the broker inherits an ignored SIGHUP, so that signal cannot be tested.
    let is_hangup_ignored = klamm_broker::host::process::is_hangup_ignored();
    let signals = [Signal::TERM, Signal::INT, Signal::HUP];
    for signal in signals.into_iter().filter(|signal| *signal != Signal::HUP || !is_hangup_ignored) {
        let folder = node::temp_dir();
        let data = folder.path().join("data");
        let options = Options::new(&data);
        let broker = options.start();
        assert!(
            !data.join(CLEAN_SHUTDOWN_FILE).exists(),
            "a running broker should have no clean shutdown file"
        );
        produce(&broker, "kept");
        // SIGQUIT, which makes a JVM dump its threads, must not stop the broker.
        broker.signal(Signal::QUIT);
        let status = broker.signal_and_wait(signal);
        assert_eq!(status.code(), Some(0), "{signal:?}");
        assert!(data.join(CLEAN_SHUTDOWN_FILE).exists(), "{signal:?}: no {CLEAN_SHUTDOWN_FILE}");
        let broker = options.start();
        assert!(!data.join(CLEAN_SHUTDOWN_FILE).exists(), "the next start should remove the file");
        let offset = rdkafka::topic_partition_list::Offset::Beginning;
        assert_eq!(clients::read_partition(&broker.bootstrap(), "kept", 0, offset).len(), 10);
    }
}

/// A client that is waiting for records must not delay shutdown.
#[test]
#[ignore = "slow"]
fn a_waiting_fetch_does_not_delay_the_stop() {
    let broker = Node::start();
    if broker.process_id().is_none() {
        return skip::report("a_waiting_fetch_does_not_delay_the_stop", "cannot stop an external broker");
    }
    produce(&broker, "idle");
    let consumer = clients::consumer(
        &broker.bootstrap(),
        &[("fetch.wait.max.ms", "10000"), ("socket.timeout.ms", "60000")],
    );
    clients::assign(&consumer, "idle", 0, rdkafka::topic_partition_list::Offset::Beginning);
    let mut count = 0;
    clients::read_to_end(&consumer, |_| count += 1);
    assert_eq!(count, 10);
    let started = Instant::now();
    broker.stop();
    assert!(started.elapsed() < Duration::from_secs(5), "shutdown took {:?}", started.elapsed());
}

fn produce(broker: &Node, topic: &str) {
    use rdkafka::producer::{BaseRecord, Producer};
    clients::create_topic(&broker.bootstrap(), topic, 1, &[]);
    let producer = clients::producer(&broker.bootstrap(), &[]);
    for number in 0..10 {
        let record = BaseRecord::with_opaque_to(topic, Box::new(number)).partition(0).payload(&b"value"[..]);
        clients::send(&producer, record);
    }
    clients::flush(&producer);
    assert_eq!(producer.context().count(), 10);
}
