//! `kafka-server-start.sh` and `kafka-server-stop.sh`, which run when the binary is invoked under those names.
//!
//! The start script becomes `klamm serve` with [`IN_PLACE_ARGUMENT`]. The stop script signals only processes that have that argument.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and manages real processes")]

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;
use klamm_broker::config::Sources;
use rustix::process::{Pid, Signal, kill_process};

use crate::banner::STARTED_LINE;
use crate::configuration;

/// It has the name of Kafka's main class, because init scripts look for that with `pgrep -f`.
const IN_PLACE_ARGUMENT: &str = "--in-place-of=kafka.Kafka";
/// How long `-daemon` watches for a failed start. A node that waits for other nodes takes longer, and must not block the script.
const DAEMON_WATCH: Duration = Duration::from_secs(2);
const DAEMON_POLL: Duration = Duration::from_millis(20);

/// Start a node. With -daemon as the first argument, it runs in the background and writes to $LOG_DIR/kafkaServer.out.
#[derive(Parser)]
#[command(name = "kafka-server-start", version = klamm_commands::kafka::KAFKA_VERSION)]
pub struct Start {
    /// The node's server.properties file.
    file: PathBuf,
    /// Set a property. May be repeated.
    #[arg(long = "override", alias = "set", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// Further options of `klamm serve`.
    #[arg(allow_hyphen_values = true, hide = true)]
    serve_options: Vec<String>,
}

/// Send $SIGNAL, or else SIGTERM, to the nodes that kafka-server-start has started.
#[derive(Parser)]
#[command(name = "kafka-server-stop")]
pub struct Stop {
    /// Stop only the node with this node.id.
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// Stop only the nodes with these process.roles, unless --node-id is given.
    #[arg(long, value_name = "ROLES")]
    process_role: Option<String>,
}

/// Runs the start script. Without `-daemon`, it returns only if the node cannot be executed.
pub fn start(arguments: &[OsString]) -> Result<ExitCode> {
    let is_daemon = arguments.first().is_some_and(|first| first == "-daemon");
    let start: Start = parse(&arguments[usize::from(is_daemon)..]);

    let executable = std::env::current_exe()?.canonicalize()?;
    let mut node = Command::new(&executable);
    // A copy of the binary under the script's name would run the script again.
    if executable.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"kafka-")) {
        node.arg0("klamm");
    }
    node.args(["serve", IN_PLACE_ARGUMENT, "--config"]).arg(std::path::absolute(&start.file)?);
    node.args(start.overrides.iter().flat_map(|pair| ["--set", pair]));
    node.args(start.serve_options.iter().map(|option| match option.strip_prefix("--override") {
        Some(rest) => format!("--set{rest}"),
        None => option.clone(),
    }));

    if is_daemon { run_in_background(node) } else { Err(node.exec()).context("cannot start the node") }
}

fn run_in_background(mut node: Command) -> Result<ExitCode> {
    let dir = log_dir();
    let path = dir.join("kafkaServer.out");
    let output =
        std::fs::create_dir_all(&dir).and_then(|()| File::options().create(true).append(true).open(&path));
    let output = output
        .with_context(|| format!("cannot write {}; set LOG_DIR to another directory", path.display()))?;
    output.set_len(0)?;

    // In a process group of its own, the node gets no signal from the terminal.
    node.env("LOG_DIR", &dir)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .process_group(0);
    let mut child = node.spawn().context("cannot start the node")?;

    let deadline = Instant::now() + DAEMON_WATCH;
    loop {
        // Waiting fails for a child that has exited if SIGCHLD is ignored.
        let has_exited = !matches!(child.try_wait(), Ok(None));
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        if has_exited {
            eprint!("{text}");
            return Ok(ExitCode::FAILURE);
        } else if text.contains(STARTED_LINE) || Instant::now() >= deadline {
            return Ok(ExitCode::SUCCESS);
        }
        std::thread::sleep(DAEMON_POLL);
    }
}

/// Returns `LOG_DIR`, or else `logs` beside the directory that has the script, as in Kafka.
fn log_dir() -> PathBuf {
    if let Some(dir) = std::env::var_os("LOG_DIR").filter(|dir| !dir.is_empty()) {
        return dir.into();
    }
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = || std::env::split_paths(&search_path).find(|dir| dir.join(&program).exists());
    let given = program.parent().filter(|dir| !dir.as_os_str().is_empty()).map(Path::to_owned);
    given.or_else(on_path).unwrap_or_default().join("../logs")
}

/// Runs the stop script. Like Kafka's, it does not wait for the nodes to exit.
pub fn stop(arguments: &[OsString]) -> Result<ExitCode> {
    let stop: Stop = parse(arguments);
    let filter =
        stop.node_id.map(|id| ("node.id", id)).or(stop.process_role.map(|roles| ("process.roles", roles)));
    let signal = match std::env::var("SIGNAL").unwrap_or_default().trim_start_matches("SIG") {
        "" | "TERM" | "15" => Signal::TERM,
        "INT" | "2" => Signal::INT,
        "KILL" | "9" => Signal::KILL,
        other => bail!("SIGNAL: {other:?} is not allowed; allowed: TERM, INT, KILL"),
    };

    let mut nodes = running_nodes()?;
    nodes.retain(|node| filter.as_ref().is_none_or(|(key, value)| node.setting(key).as_ref() == Some(value)));
    if nodes.is_empty() {
        println!("No kafka server to stop");
        return Ok(ExitCode::FAILURE);
    }

    let mut code = ExitCode::SUCCESS;
    for node in nodes {
        if let Err(error) = kill_process(node.pid, signal) {
            eprintln!("klamm: cannot stop process {}: {error}", node.pid.as_raw_nonzero());
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Kafka's scripts exit with 1 after a usage error.
fn parse<T: Parser>(arguments: &[OsString]) -> T {
    let name = [OsString::from(T::command().get_name())];
    T::try_parse_from(name.iter().chain(arguments)).unwrap_or_else(|error| {
        let _ = error.print();
        std::process::exit(error.use_stderr().into())
    })
}

struct Node {
    pid: Pid,
    arguments: Vec<String>,
}

impl Node {
    fn parse(pid: &str, command_line: &str, separator: char) -> Option<Self> {
        let arguments: Vec<String> = command_line.split(separator).map(str::to_owned).collect();
        let pid = Pid::from_raw(pid.parse().ok()?)?;
        (arguments.get(1..3)? == ["serve", IN_PLACE_ARGUMENT]).then_some(Self { pid, arguments })
    }

    fn setting(&self, key: &str) -> Option<String> {
        let values = |option: &str| {
            Vec::from_iter(
                self.arguments.windows(2).filter(|pair| pair[0] == option).map(|pair| pair[1].clone()),
            )
        };
        let mut sources: Sources =
            configuration::script_sources(Some(Path::new(values("--config").first()?)), &values("--set"))
                .ok()?;
        if sources.image().is_none() {
            sources.environment.clear();
        }
        Some(sources.merge().ok()?.0.get(key)?.value.trim().to_owned())
    }
}

fn running_nodes() -> Result<Vec<Node>> {
    if !cfg!(target_os = "linux") {
        let output = Command::new("ps")
            .args(["-axww", "-o", "pid=", "-o", "args="])
            .output()
            .context("cannot run ps")?;
        let text = String::from_utf8_lossy(&output.stdout);
        let lines = text.lines().filter_map(|line| line.trim().split_once(' '));
        return Ok(lines.filter_map(|(pid, command_line)| Node::parse(pid, command_line, ' ')).collect());
    }

    // A host also sees the nodes in its containers, which have a process ID in each nested namespace.
    let namespace_depth = |dir: &Path| {
        let status = std::fs::read_to_string(dir.join("status")).ok()?;
        Some(status.lines().find(|line| line.starts_with("NSpid:"))?.split_whitespace().count())
    };
    let own_depth = namespace_depth(Path::new("/proc/self"));
    let node = |dir: PathBuf| {
        let command_line = std::fs::read(dir.join("cmdline")).ok()?;
        Node::parse(dir.file_name()?.to_str()?, &String::from_utf8_lossy(&command_line), '\0')
            .filter(|_| namespace_depth(&dir) == own_depth)
    };
    let entries = std::fs::read_dir("/proc").context("cannot list the processes in /proc")?;
    Ok(entries.flatten().filter_map(|entry| node(entry.path())).collect())
}
