//! `klamm gateway`.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs a real runtime")]

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use axum::Router;
use clap::Args;
use klamm_gateway::{Address, Cluster, EndpointReport, Gateway, GatewayFile, PORT_LIMITS};
use klamm_http::{HttpPort, ListenError, PortSettings};
use klamm_protocol::address::display_host_port;
use tokio::signal::unix::{SignalKind, signal};

use crate::notify::{self, State};

const DEFAULT_PORT: u16 = 8082;
const DEFAULT_METRICS_PORT: u16 = 8085;

/// Options of `klamm gateway`.
#[derive(Args)]
pub struct GatewayArgs {
    /// A TOML file with the endpoints. SIGHUP reloads it and its secrets.
    file: PathBuf,
    /// Check the file, its secrets, and the topics, rights and schemas that it needs, and exit.
    #[arg(long)]
    check: bool,
    /// The address of the endpoints [default: the file's listener, or 127.0.0.1:8082]
    #[arg(long, value_name = "HOST:PORT")]
    listener: Option<Address>,
    /// The address of /metrics and /health [default: the file's metrics-listener, or 127.0.0.1:8085]
    #[arg(long, value_name = "HOST:PORT")]
    metrics_listener: Option<Address>,
    /// The brokers to connect to [default: KLAMM_BOOTSTRAP_SERVER, --command-config, the context, 127.0.0.1:9092]
    #[arg(short, long, value_name = "HOST:PORT")]
    bootstrap_server: Option<String>,
    /// A client.properties file with the gateway's own login.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Take the connection settings from a saved context (see `klamm context list`).
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// URL of the schema registry [default: the schema.registry.url property, or http://127.0.0.1:8081 if the
    /// broker is 127.0.0.1:9092]
    #[arg(long, value_name = "URL")]
    registry: Option<String>,
}

/// A port, with the option that sets its address.
struct Listener {
    port: HttpPort,
    option: &'static str,
    address: Address,
}

/// Runs the gateway until the process receives SIGTERM or SIGINT.
pub fn run(args: GatewayArgs) -> Result<ExitCode> {
    crate::logging::init(crate::logging::LogFormat::Text)?;
    crate::process::raise_open_files_limit();

    let file = GatewayFile::read(&args.file)?;
    let properties = klamm_commands::cluster_properties(
        args.bootstrap_server.clone(),
        args.context.clone(),
        args.command_config.clone(),
    )?;
    let cluster =
        Cluster::new(&properties, klamm_commands::registry_url(args.registry.as_deref(), &properties))?;

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let outcome = if args.check {
        runtime.block_on(check(&file, cluster))
    } else {
        runtime.block_on(serve(args, file, cluster))
    };
    // A name lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    outcome
}

async fn check(file: &GatewayFile, cluster: Cluster) -> Result<ExitCode> {
    let reports = Gateway::check(file, cluster).await;
    let mut failures = Vec::from_iter(file.read_secrets().err().map(|error| error.to_string()));
    failures.extend(file.port_settings().err().map(|error| error.to_string()));
    if reports.iter().any(|report| !report.problems.is_empty()) {
        failures.push("some endpoints have problems".to_owned());
    }

    print(&describe(&reports));
    anyhow::ensure!(failures.is_empty(), failures.join("\n"));
    print("the file, its secrets, topics, rights and schemas are in order\n");
    Ok(ExitCode::SUCCESS)
}

async fn serve(args: GatewayArgs, file: GatewayFile, cluster: Cluster) -> Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;

    let loopback = |port| Address { host: "127.0.0.1".to_owned(), port };
    let address = args.listener.or(file.settings.listener.clone()).unwrap_or(loopback(DEFAULT_PORT));
    let mut public = Listener::bind("listener", address, false, &file.port_settings()?).await?;
    public.port.limits = PORT_LIMITS;
    let address = args.metrics_listener.or(file.settings.metrics_listener.clone());
    let is_default = address.is_none();
    let address = address.unwrap_or(loopback(DEFAULT_METRICS_PORT));
    let mut metrics =
        Listener::bind("metrics-listener", address, is_default, &PortSettings::default()).await?;

    let running = async {
        let (gateway, reports) = Gateway::start(file, cluster).await?;
        let metrics_url = metrics.serve(gateway.metrics_router()).await?;
        let url = public.serve(gateway.router()).await?;
        let version = env!("CARGO_PKG_VERSION");
        print(&format!(
            "klamm {version} is serving a gateway at {url}\n{}  metrics at {metrics_url}/metrics\n",
            describe(&reports)
        ));
        anyhow::Ok(gateway)
    };
    let gateway = tokio::select! {
        gateway = running => gateway?,
        () = crate::process::shutdown_signal(&mut terminate, &mut interrupt) => return Ok(ExitCode::SUCCESS),
    };
    notify::report(State::Ready);

    let reloading = async {
        while hangup.recv().await.is_some() {
            match gateway.reload().await {
                Ok(reports) => print(&format!("reloaded {}\n{}", args.file.display(), describe(&reports))),
                Err(error) => {
                    tracing::error!("cannot reload, so the earlier file and secrets stay in use: {error}")
                }
            }
        }
    };
    tokio::select! {
        () = reloading => {}
        () = crate::process::shutdown_signal(&mut terminate, &mut interrupt) => {}
    }

    notify::report(State::Stopping);
    gateway.stop(&public.port).await;
    Ok(ExitCode::SUCCESS)
}

impl Listener {
    async fn bind(
        option: &'static str,
        address: Address,
        is_default: bool,
        settings: &PortSettings,
    ) -> Result<Self> {
        match HttpPort::bind(&address.host, address.port, is_default, settings).await {
            Ok(port) => Ok(Self { port, option, address }),
            Err(error) => Err(listen_error(option, &address, &error)),
        }
    }

    /// Returns the port's URL.
    async fn serve(&mut self, router: Router) -> Result<String> {
        self.port.serve(router).await.map_err(|error| listen_error(self.option, &self.address, &error))?;
        Ok(self.port.port().url())
    }
}

fn listen_error(option: &str, address: &Address, error: &ListenError) -> anyhow::Error {
    let address = display_host_port(&address.host, address.port);
    anyhow!("cannot listen on {address}: {}; choose another address with --{option} HOST:PORT", error.source)
}

fn describe(reports: &[EndpointReport]) -> String {
    let width = reports.iter().map(|report| report.path.len()).max().unwrap_or_default();
    let mut text = String::new();
    for EndpointReport { method, path, topic, problems } in reports {
        text += &format!("  {method:<4} {path:<width$}  {topic}\n");
        for problem in problems {
            text += &format!("       problem: {problem}\n");
        }
    }
    text
}

/// Standard output may be closed. The gateway keeps running regardless.
fn print(text: &str) {
    let _ = io::stdout().write_all(klamm_util::text::for_terminal(text.as_bytes()).as_bytes());
}
