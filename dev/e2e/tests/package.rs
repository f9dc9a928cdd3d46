//! Installs each package from `cargo xtask package` as a user would, then starts the broker, produces and
//! consumes a record, and stops it.
//!
//! The packages contain the same binary as the other tests use, which is not statically linked. These tests
//! therefore do not check that a release build runs without shared libraries.

mod test_wrappers;

use klamm_e2e::node::Node;
use klamm_e2e::process::run;
use klamm_e2e::wait::DEADLINE;
use klamm_e2e::{binary, clients, node};
use rdkafka::producer::BaseRecord;
use rdkafka::topic_partition_list::Offset;
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Packaging may have to build xtask first.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The modification time of every packaged file.
const EPOCH: i64 = 1_000_000_000;

/// This is a single test because packaging a debug build takes longer than all the checks.
#[test]
#[ignore = "interop: needs binutils, tar, git, Python, npm and Maven"]
fn every_package_contains_a_working_broker() {
    let folder = node::temp_dir();
    let packages = folder.path().join("packages");

    // The symbols are a third of a debug build, and every package would compress them.
    for name in ["klamm", "klamm-connect"] {
        let mut strip = Command::new("strip");
        strip.arg(binary::klamm().with_file_name(name)).arg("-o").arg(folder.path().join(name));
        run(&mut strip, b"", TIMEOUT).success();
    }

    let mut xtask = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    xtask.args(["run", "--quiet", "--locked", "--package", "xtask", "--", "package", "--binary"]);
    xtask.arg(folder.path().join("klamm")).arg("--to").arg(&packages).current_dir(binary::workspace_root());
    run(xtask.env("SOURCE_DATE_EPOCH", EPOCH.to_string()), b"", TIMEOUT).success();

    check_archive(&find_by_suffix(&packages, "-linux.tar.gz"), &new_folder(folder.path(), "archive"));
    test_wrappers::check_wheel(&find_by_suffix(&packages, ".whl"), &new_folder(folder.path(), "wheel"));
    test_wrappers::check_npm(&find_by_suffix(&packages, ".tgz"), &new_folder(folder.path(), "npm"));
    test_wrappers::check_jar(&packages, &new_folder(folder.path(), "jar"));
    check_debian_package(&find_by_suffix(&packages, ".deb"), &new_folder(folder.path(), "deb"));
    check_container_image(
        &packages.join(concat!("klamm-", env!("CARGO_PKG_VERSION"), "-oci.tar")),
        &new_folder(folder.path(), "image"),
    );
}

fn check_archive(package: &Path, folder: &Path) {
    unpack(package, folder);
    let unpacked = find_by_suffix(folder, "-linux");
    for name in ["LICENSE", "README.md", "THIRD-PARTY-LICENSES", "docs/reference/configuration.md"] {
        assert_eq!(fs::metadata(unpacked.join(name)).expect(name).mtime(), EPOCH, "{name}");
    }
    check_worker(&unpacked);

    let properties = unpacked.join("server.properties");
    use_free_ports(&properties);

    let mut command = Command::new("./klamm");
    command.args(["serve", "--config", "server.properties"]).current_dir(&unpacked);
    let broker = Node::from_command(command);
    round_trip_record(&broker);
    stop_without_warnings(broker);
    assert!(unpacked.join("klamm-data/meta.properties").exists(), "the data should be next to the binary");
}

/// Moves the three listeners of a packaged configuration to port 0.
fn use_free_ports(properties: &Path) {
    replace_lines(
        properties,
        &[
            ("listeners=PLAINTEXT://127.0.0.1:9092", "listeners=PLAINTEXT://127.0.0.1:0"),
            ("#klamm.http.listener=127.0.0.1:8080", "klamm.http.listener=127.0.0.1:0"),
            ("#klamm.registry.listener=127.0.0.1:8081", "klamm.registry.listener=127.0.0.1:0"),
        ],
    );
}

fn check_debian_package(package: &Path, folder: &Path) {
    run(Command::new("ar").arg("x").arg(package).current_dir(folder), b"", TIMEOUT).success();
    assert_eq!(fs::read_to_string(folder.join("debian-binary")).expect("a version"), "2.0\n");
    let control = new_folder(folder, "control");
    let data = new_folder(folder, "data");
    unpack(&folder.join("control.tar.gz"), &control);
    unpack(&folder.join("data.tar.gz"), &data);

    check_worker(&data.join("usr/bin"));
    for script in ["postinst", "prerm", "postrm"] {
        run(Command::new("sh").arg("-n").arg(control.join(script)), b"", TIMEOUT).success();
    }
    let conffiles = fs::read_to_string(control.join("conffiles")).expect("conffiles");
    assert_eq!(conffiles, "/etc/klamm/server.properties\n/etc/klamm/mirror.env\n");

    let properties = data.join("etc/klamm/server.properties");
    let records = folder.join("records").display().to_string();
    use_free_ports(&properties);
    replace_lines(&properties, &[("log.dirs=/var/lib/klamm", &format!("log.dirs={records}"))]);

    // Start the broker as systemd would, but with paths under the unpacked directory.
    let unit = fs::read_to_string(data.join("usr/lib/systemd/system/klamm.service")).expect("a unit");
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).expect("an ExecStart line");
    let mut command = command_under_root(&data, &line.split(' ').collect::<Vec<_>>());
    let socket = folder.join("notify");
    let systemd = UnixDatagram::bind(&socket).expect("a socket");
    systemd.set_read_timeout(Some(DEADLINE)).expect("a deadline");
    let expect_notification = |expected: &str| {
        let mut buffer = [0; 64];
        let length = systemd.recv(&mut buffer).unwrap_or_else(|error| panic!("no {expected}: {error}"));
        assert_eq!(String::from_utf8_lossy(&buffer[..length]), expected);
    };
    command.env("NOTIFY_SOCKET", &socket);
    let broker = Node::from_command(command);
    expect_notification("READY=1");
    round_trip_record(&broker);
    check_mirror_unit(&data, broker.address());
    check_gateway_unit(&data, broker.address());
    check_worker_unit(&data);
    stop_without_warnings(broker);
    expect_notification("STOPPING=1");
}

/// Runs the unit's command with one broker as both clusters. The mirror notices that only after it has connected.
fn check_mirror_unit(data: &Path, broker: SocketAddr) {
    let unit = fs::read_to_string(data.join("usr/lib/systemd/system/klamm-mirror.service")).expect("a unit");
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).expect(key).to_owned();
    let options = fs::read_to_string(data.join(value("EnvironmentFile=/"))).expect("an environment file");
    assert!(options.contains("#KLAMM_MIRROR_OPTIONS="), "{options}");

    let mut command = Command::new("sh");
    command.arg("-c").arg(value("ExecStart=/")).current_dir(data);
    command.env("KLAMM_MIRROR_LISTEN", value("Environment=KLAMM_MIRROR_LISTEN="));
    command.env("KLAMM_MIRROR_OPTIONS", format!("--from {broker} -b {broker}"));
    let finished = run(&mut command, b"", TIMEOUT);
    assert!(finished.stderr.contains("are the same cluster"), "{}", finished.stderr);
}

fn check_gateway_unit(data: &Path, broker: SocketAddr) {
    let directory = data.join("etc/klamm-gateway");
    fs::create_dir(&directory).expect("a directory");
    fs::write(directory.join("client.properties"), format!("bootstrap.servers={broker}")).expect("a file");
    fs::write(directory.join("gateway.toml"), "feed.a = { topic = 'absent', verify = 'none' }")
        .expect("a file");

    let unit = fs::read_to_string(data.join("usr/lib/systemd/system/klamm-gateway.service")).expect("a unit");
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).expect("an ExecStart line");
    let finished =
        run(command_under_root(data, &Vec::from_iter(line.split(' '))).arg("--check"), b"", TIMEOUT);
    assert!(finished.stdout.contains("the topic absent does not exist"), "{}", finished.stderr);
}

fn check_worker_unit(data: &Path) {
    fs::create_dir(data.join("etc/klamm-connect")).expect("a directory");
    fs::write(data.join("etc/klamm-connect/worker.properties"), "session.timeout.ms=soon").expect("a file");

    let unit = fs::read_to_string(data.join("usr/lib/systemd/system/klamm-connect.service")).expect("a unit");
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).expect("an ExecStart line");
    let finished = run(&mut command_under_root(data, &Vec::from_iter(line.split(' '))), b"", TIMEOUT);
    assert!(finished.stderr.starts_with("klamm connect: session.timeout.ms"), "{}", finished.stderr);
}

/// Checks the layout that containerd reads. The tests in `containers.rs` run the images.
fn check_container_image(package: &Path, folder: &Path) {
    unpack(package, folder);
    let read = |path: &str| -> Value {
        let text = fs::read(folder.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        serde_json::from_slice(&text).expect("JSON")
    };
    // Returns the path of the blob that a descriptor refers to, after checking its size and digest.
    let blob = |descriptor: &Value| {
        let (algorithm, digest) =
            descriptor["digest"].as_str().and_then(|d| d.split_once(':')).expect("a digest");
        let path = format!("blobs/{algorithm}/{digest}");
        let bytes = fs::read(folder.join(&path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        assert_eq!(descriptor["size"], bytes.len(), "{path}");
        assert_eq!(sha256(&bytes), digest);
        path
    };

    assert_eq!(read("oci-layout")["imageLayoutVersion"], "1.0.0");
    let manifest = read(&blob(&read("index.json")["manifests"][0]));
    let config_path = blob(&manifest["config"]);
    let layer_path = blob(&manifest["layers"][0]);
    let docker = &read("manifest.json")[0];
    assert_eq!(
        (&docker["Config"], &docker["Layers"][0]),
        (&config_path.as_str().into(), &layer_path.as_str().into())
    );

    let config = read(&config_path);
    let mut layer = Vec::new();
    let compressed = fs::File::open(folder.join(&layer_path)).expect("the layer");
    std::io::copy(&mut flate2::read::GzDecoder::new(compressed), &mut layer).expect("gzip");
    assert_eq!(config["rootfs"]["diff_ids"][0], format!("sha256:{}", sha256(&layer)));

    let files = new_folder(folder, "files");
    unpack(&folder.join(&layer_path), &files);
    check_worker(&files.join("usr/bin"));
    assert!(files.join("etc/ssl/certs/ca-certificates.crt").is_file(), "the image should have a CA bundle");
    let config = &config["config"];
    for volume in config["Volumes"].as_object().expect("volumes").keys() {
        assert!(files.join(volume.trim_start_matches('/')).is_dir(), "{volume} is not in the layer");
    }
}

fn check_worker(folder: &Path) {
    let help =
        run(Command::new(folder.join("klamm")).args(["connect", "--help"]).env("PATH", ""), b"", TIMEOUT)
            .success();
    assert!(help.contains("Worker properties"), "{help}");
}

/// Builds a package's command line, with absolute paths resolved under `folder`.
fn command_under_root(folder: &Path, line: &[&str]) -> Command {
    let resolve = |word: &str| match word.strip_prefix('/') {
        Some(path) => folder.join(path).into_os_string(),
        None => word.into(),
    };
    let mut command = Command::new(resolve(line[0]));
    command.args(line[1..].iter().map(|word| resolve(word)));
    command
}

fn new_folder(parent: &Path, name: &str) -> PathBuf {
    let folder = parent.join(name);
    fs::create_dir(&folder).expect("create a directory");
    folder
}

/// Returns the only entry of `folder` whose name ends with `suffix`.
fn find_by_suffix(folder: &Path, suffix: &str) -> PathBuf {
    let entries = fs::read_dir(folder).expect("list").map(|entry| entry.expect("an entry").path());
    let found: Vec<_> = entries.filter(|path| path.to_string_lossy().ends_with(suffix)).collect();
    let [one] = &found[..] else {
        panic!("expected exactly one {suffix} in {}: {found:?}", folder.display())
    };
    one.clone()
}

fn unpack(archive_path: &Path, folder: &Path) {
    // File ownership matters only for an installation by root.
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--no-same-owner", "--file"]).arg(archive_path).arg("--directory").arg(folder);
    run(&mut tar, b"", TIMEOUT).success();
}

fn sha256(bytes: &[u8]) -> String {
    let line = run(&mut Command::new("sha256sum"), bytes, TIMEOUT).success();
    line.split(' ').next().unwrap_or_default().to_owned()
}

/// Edits a configuration file.
fn replace_lines(file: &Path, lines: &[(&str, &str)]) {
    let mut text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    for (old, new) in lines {
        assert!(text.lines().any(|line| line == *old), "no line {old} in:\n{text}");
        text = text.replace(old, new);
    }
    fs::write(file, text).expect("write the configuration");
}

fn round_trip_record(broker: &Node) {
    let bootstrap = broker.bootstrap();
    clients::create_topic(&bootstrap, "greetings", 1, &[]);
    let producer = clients::producer(&bootstrap, &[]);
    let record = BaseRecord::with_opaque_to("greetings", Box::new(0)).partition(0).payload(&b"hello"[..]);
    clients::send(&producer, record);
    clients::flush(&producer);
    let records = clients::read_partition(&bootstrap, "greetings", 0, Offset::Beginning);
    let payloads: Vec<_> = records.iter().map(rdkafka::Message::payload).collect();
    assert_eq!(payloads, [Some(&b"hello"[..])]);
}

fn stop_without_warnings(broker: Node) {
    assert_eq!(broker.stop(), "", "the packaged configuration should cause no warnings");
}
