//! The `klamm-connect` binary, which `klamm connect` executes. It is separate so that building the broker does not
//! build the connectors.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Parser;
use klamm_admin::connect::ConfigFile;
use klamm_client::runtime::Runtime;
use klamm_connect::{Api, Loggers, TaskError, Worker, WorkerSettings, connector_runtime};
use klamm_http::{Admission, Authenticator, HttpPort};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// How long the worker waits for a cluster that is starting at the same time.
const START_TIME_MAX: Duration = Duration::from_secs(60);
const START_RETRY: Duration = Duration::from_secs(1);

/// Run a Kafka Connect worker with built-in connectors for PostgreSQL, Iceberg and webhooks.
#[derive(Parser)]
#[command(name = "klamm connect", bin_name = "klamm connect", version, after_help = EXAMPLES)]
struct Args {
    /// Worker properties, and connectors to create or update, as JSON or properties.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Address of the Kafka cluster [default: 127.0.0.1:9092]
    #[arg(short, long, value_name = "HOST:PORT")]
    bootstrap_server: Option<String>,
    /// A client.properties file with the credentials that the worker uses.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Set a worker property, such as listeners=http://127.0.0.1:18083. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

const EXAMPLES: &str = "\
Examples:
  klamm connect                       serve the REST API on 127.0.0.1:8083
  klamm connect shop.properties       also run the connector in that file
  klamm connect worker.properties     read the worker's settings from that file

Manage the connectors with `klamm connector`.";

fn main() -> ExitCode {
    klamm_kerberos::adopt_java_config();
    run_and_report()
}

#[tokio::main]
async fn run_and_report() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "klamm connect: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<()> {
    let loggers = init_logging()?;
    let (properties, connectors) = args.read()?;
    let runtime = connector_runtime();
    let mut settings = WorkerSettings::from_config(&properties, &runtime)?;
    let authenticator = Authenticator::from_properties(&settings.client)?;

    let (host, port) = &settings.listener;
    let mut port = HttpPort::bind(host, *port, false, &settings.port).await.map_err(|error| {
        anyhow!(
            "cannot listen on {host}:{port}: {}; choose another port with --set listeners=http://HOST:PORT",
            error.source
        )
    })?;
    if let Admission::Closed(reason) = port.port().admission(&authenticator) {
        bail!("the REST API would be {reason}");
    }
    settings.set_address(port.port().address);

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let worker = tokio::select! {
        worker = start(&settings, &runtime) => worker?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };

    let serving = async {
        let api = Api::new(&worker, loggers);
        for ConfigFile { name, config } in connectors {
            api.apply(&name, config).await.with_context(|| format!("connector {name}"))?;
        }
        port.serve(api.router(port.port(), authenticator)).await.map_err(|error| error.source)?;

        // Standard output may be closed. The worker keeps running regardless.
        let _ = writeln!(
            io::stdout(),
            "klamm {} is running connectors\n  rest   {}",
            env!("CARGO_PKG_VERSION"),
            port.port().url()
        );
        std::future::pending().await
    };

    let outcome = tokio::select! {
        outcome = serving => outcome,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    worker.stop().await;
    outcome
}

async fn start(settings: &WorkerSettings, runtime: &std::sync::Arc<dyn Runtime>) -> Result<Worker> {
    let deadline = runtime.deadline_after(START_TIME_MAX);
    let mut is_first = true;
    loop {
        match Worker::start(settings.clone(), (&settings.client).into(), runtime.clone()).await {
            Err(error @ TaskError::Transient { .. }) if runtime.mono() < deadline => {
                if std::mem::take(&mut is_first) {
                    tracing::warn!("waiting up to {} s for the cluster: {error}", START_TIME_MAX.as_secs());
                }
                tokio::time::sleep(START_RETRY).await;
            }
            outcome => return Ok(outcome?),
        }
    }
}

impl Args {
    /// Returns the worker's properties and the connectors.
    fn read(&self) -> Result<(BTreeMap<String, String>, Vec<ConfigFile>)> {
        let mut properties = BTreeMap::new();
        let mut connectors: Vec<ConfigFile> = Vec::new();
        for path in self.command_config.iter().chain(&self.files) {
            let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
            let file = ConfigFile::parse(path, &bytes).map_err(|error| anyhow!(error))?;
            if !file.config.contains_key("connector.class") {
                let has_connector_keys =
                    ["topics", "topic.prefix", "tasks.max"].iter().any(|key| file.config.contains_key(*key));
                ensure!(
                    !has_connector_keys,
                    "{} seems to define a connector, but has no connector.class",
                    path.display()
                );
                // A client's file also has the keys with which other tools reach the schema registry.
                let is_client_file = self.command_config.as_ref() == Some(path);
                let is_for_others = |key: &str| {
                    ["schema.registry.", "basic.auth.", "bearer.auth."]
                        .iter()
                        .any(|prefix| key.starts_with(prefix))
                };
                properties.extend(
                    file.config.into_iter().filter(|(key, _)| !(is_client_file && is_for_others(key))),
                );
            } else if connectors.iter().any(|other| other.name == file.name) {
                bail!("two files define the connector {}", file.name);
            } else {
                connectors.push(file);
            }
        }

        for text in &self.set {
            let (key, value) = text.split_once('=').context("--set expects KEY=VALUE")?;
            properties.insert(key.trim().to_owned(), klamm_admin::sizes::expand_size(key, value));
        }

        let from_environment = std::env::var("KLAMM_BOOTSTRAP_SERVER")
            .ok()
            .filter(|_| !properties.contains_key("bootstrap.servers"));
        if let Some(address) = self.bootstrap_server.clone().or(from_environment) {
            properties.insert("bootstrap.servers".to_owned(), address);
        }
        Ok((properties, connectors))
    }
}

fn init_logging() -> Result<Loggers> {
    let levels = std::env::var("KLAMM_LOG").unwrap_or_else(|_| "warn,klamm_connect=info".to_owned());
    let levels: Targets = levels
        .parse()
        .context("KLAMM_LOG must be a level, or levels by module, such as warn,klamm_client=debug")?;
    let (filter, handle) = tracing_subscriber::reload::Layer::new(levels.clone());
    let is_colourful =
        io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let output =
        tracing_subscriber::fmt::layer().with_ansi(is_colourful).with_target(false).with_writer(io::stderr);
    tracing_subscriber::registry().with(filter).with(output).init();
    Ok(Loggers::new(&levels, Box::new(move |levels| drop(handle.reload(levels)))))
}
