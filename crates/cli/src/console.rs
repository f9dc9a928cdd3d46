//! `klamm console`, and the console that is embedded in `klamm serve`.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs a real runtime")]

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow};
use axum::Router;
use axum::routing::get;
use clap::Args;
use klamm_broker::BrokerServer;
use klamm_broker::config::{BrokerConfig, HostPort};
use klamm_client::Properties;
use klamm_console::{Console, ConsoleSettings, LocalCluster};
use klamm_http::{Authenticator, Port, PortSettings};
use klamm_util::ordered::CollectOrdered;
use tokio::signal::unix::{SignalKind, signal};

use crate::http_auth::{HttpAuth, in_process_bootstrap};
use klamm_http::HttpPort;

/// The lag monitor's state file in the first log directory. It is a regular file, so Kafka ignores it.
const STATE_FILE: &str = "klamm-lag-state";
const LISTENER: &str = "klamm.http.listener";

/// Options of `klamm console`.
#[derive(Args)]
pub struct ConsoleArgs {
    /// Address of a cluster to monitor. The cluster is named `local` unless klamm.cluster.name is set.
    #[arg(short, long, value_name = "HOST:PORT")]
    bootstrap_server: Option<String>,
    /// A client.properties file for connecting to that cluster.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// URL of that cluster's schema registry, used to decode messages (schema.registry.url).
    #[arg(long, value_name = "URL", conflicts_with = "contexts")]
    schema_registry: Option<String>,
    /// URL of that cluster's Kafka Connect worker, whose connectors are listed (connect.url).
    #[arg(long, value_name = "URL", conflicts_with = "contexts")]
    connect: Option<String>,
    /// Monitor the cluster of a saved context, under the context's name. May be repeated.
    #[arg(long = "context", value_name = "NAME")]
    contexts: Vec<String>,
    /// Read klamm.http.listener, klamm.lag.*, klamm.clusters and the other console settings from FILE.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a console setting, such as klamm.lag.notify.url=URL. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Store the groups' learned behaviour and the open incidents in FILE, so that they survive restarts.
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
}

/// Runs the console until the process receives SIGTERM or SIGINT.
pub fn run(args: ConsoleArgs) -> Result<ExitCode> {
    crate::logging::init(crate::logging::LogFormat::Text)?;
    crate::process::raise_open_files_limit();

    let (settings, port_settings, listener) = args.settings()?;
    let names = settings.clusters().collect::<Vec<_>>().join(", ");
    anyhow::ensure!(
        !names.is_empty(),
        "no cluster to monitor; pass --bootstrap-server or --context, or set klamm.clusters"
    );

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;

        let address = HostPort::parse(listener.as_deref().unwrap_or("127.0.0.1:8080"))
            .with_context(|| format!("{LISTENER}: expected HOST:PORT"))?;
        let mut port =
            HttpPort::bind(&address.host, address.port, listener.is_none(), &port_settings).await?;
        let console = Console::start(settings, None, Some(port.port()), args.state)?;
        port.serve(console.router().route("/livez", get(async || "live\n"))).await?;

        // Standard output may be closed. The console keeps running regardless.
        let _ = writeln!(io::stdout(), "klamm {} is monitoring {names}", env!("CARGO_PKG_VERSION"));
        for (name, text) in banner_lines(&console, &port.port()) {
            let _ = writeln!(io::stdout(), "  {name:<11}{text}");
        }

        crate::process::shutdown_signal(&mut terminate, &mut interrupt).await;
        console.stop().await;
        Ok(ExitCode::SUCCESS)
    })
}

/// Returns the banner lines for the console and the lag monitor.
pub fn banner_lines(console: &Console, port: &Port) -> [(&'static str, String); 2] {
    [
        (
            "console",
            console.closed_reason().map_or(format!("{}{}/", port.url(), console.path()), str::to_owned),
        ),
        (
            "lag",
            console
                .lag_closed_reason()
                .map_or(format!("{}/metrics/lag, /v3/kafka", port.url()), str::to_owned),
        ),
    ]
}

impl ConsoleArgs {
    fn settings(&self) -> Result<(ConsoleSettings, PortSettings, Option<String>)> {
        let file = |path: &Option<PathBuf>| {
            path.as_ref().map(Properties::from_file).transpose().map(Option::unwrap_or_default)
        };
        let mut properties_by_key: BTreeMap<_, _> = file(&self.config)?
            .iter()
            .map(|(key, value)| (key.to_owned(), value.trim().to_owned()))
            .collect_ordered();
        for text in &self.set {
            let (key, value) = text.split_once('=').context("--set expects KEY=VALUE")?;
            properties_by_key.insert(key.trim().to_owned(), klamm_commands::expand_size(key, value));
        }

        let listener = properties_by_key.remove(LISTENER);
        let mut settings = properties_by_key
            .keys()
            .try_for_each(|key| ConsoleSettings::check_key(key))
            .and_then(|()| ConsoleSettings::from_properties(&properties_by_key))
            .map_err(|reason| anyhow!(reason))?;

        if self.bootstrap_server.is_some() || self.command_config.is_some() {
            let mut properties = file(&self.command_config)?;
            if let Some(address) = &self.bootstrap_server {
                properties = properties.set("bootstrap.servers", address);
            }
            if let Some(url) = &self.schema_registry {
                properties = properties.set("schema.registry.url", url);
            }
            if let Some(url) = &self.connect {
                properties = properties.set("connect.url", url);
            }
            settings.add_cluster(None, properties).map_err(|reason| anyhow!(reason))?;
        }
        for name in &self.contexts {
            settings
                .add_cluster(Some(name), klamm_commands::context_properties(name)?)
                .map_err(|reason| anyhow!(reason))?;
        }

        settings.check_sign_on(false)?;
        Ok((settings, PortSettings::from_properties(&properties_by_key)?, listener))
    }
}

/// The validated settings of a broker's embedded console, prepared before the broker starts.
pub struct PreparedConsole {
    settings: ConsoleSettings,
    has_authorizer: bool,
    state_file: Option<PathBuf>,
}

impl PreparedConsole {
    /// Validates the console settings, so that an invalid key is reported before anything starts.
    pub fn from_config(config: &BrokerConfig) -> Result<Self> {
        let settings = ConsoleSettings::from_properties(&config.layers.static_config)
            .map_err(|reason| anyhow!(reason))?;
        settings.check_sign_on(!config.is_broker || HttpAuth::from_config(config)?.accepts_token)?;
        Ok(Self {
            settings,
            has_authorizer: config.has_authorizer,
            state_file: config.log_dirs.first().map(|dir| dir.join(STATE_FILE)),
        })
    }

    /// Starts the console. Must be called on the broker's runtime.
    pub fn start(
        self,
        server: &BrokerServer,
        port: Option<Port>,
        authenticator: Authenticator,
        registry: Option<Router>,
        is_private: bool,
    ) -> Result<Console> {
        let monitor_connector = server.monitor_connector();
        let broker_runtime = tokio::runtime::Handle::current();
        let bootstrap = Box::new(|| {
            in_process_bootstrap(broker_runtime, move |name, port| monitor_connector.clone().open(name, port))
        });
        let status = server.status();
        let node_info = Box::new(move || status.status_fields());
        let local_cluster = LocalCluster {
            bootstrap,
            node_id: server.node_id().0,
            authenticator,
            has_authorizer: self.has_authorizer,
            registry,
            node_info,
            is_private,
        };
        Console::start(self.settings, Some(local_cluster), port, self.state_file)
            .context("cannot start the console")
    }
}
