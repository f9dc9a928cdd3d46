//! `klamm console`, and the same within `klamm serve`.
#![allow(clippy::disallowed_methods, reason = "outside the simulated world: real runtimes")]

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
use klamm_console::{Console, Own, Settings};
use klamm_gate::{Door, Port, Rules};
use tokio::signal::unix::{SignalKind, signal};

use crate::http_port::HttpPort;
use crate::visitors::through;

/// In the first log directory; a plain file, which Kafka leaves alone.
const STATE_FILE: &str = "klamm-lag-state";
const LISTENER: &str = "klamm.http.listener";

/// Options of `klamm console`.
#[derive(Args)]
pub struct ConsoleArgs {
    /// A cluster to watch, under the name `local` (klamm.cluster.name).
    #[arg(short, long, value_name = "HOST:PORT")]
    bootstrap_server: Option<String>,
    /// Its client.properties.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Its schema registry, by which messages are decoded (schema.registry.url).
    #[arg(long, value_name = "URL", conflicts_with = "contexts")]
    schema_registry: Option<String>,
    /// A cluster to watch, under the name of its context; may be repeated.
    #[arg(long = "context", value_name = "NAME")]
    contexts: Vec<String>,
    /// Read klamm.http.listener, klamm.lag.*, klamm.clusters and the console's other keys from FILE.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set one of them, such as klamm.lag.notify.url=URL; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Keep the groups' habits and the open incidents here, over restarts.
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
}

/// Watches until a signal says otherwise.
pub fn run(args: ConsoleArgs) -> Result<ExitCode> {
    crate::logging::init(crate::logging::LogFormat::Text)?;
    let (settings, rules, listener) = args.settings()?;
    let names = settings.clusters().collect::<Vec<_>>().join(", ");
    anyhow::ensure!(!names.is_empty(), "say what to watch: --bootstrap-server, --context, or klamm.clusters");
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let wanted = HostPort::parse(listener.as_deref().unwrap_or("127.0.0.1:8080"))
            .with_context(|| format!("{LISTENER}: write HOST:PORT"))?;
        let mut port = HttpPort::at(wanted, listener.is_none(), &rules).await?;
        let console = Console::start(settings, None, Some(port.port()), args.state)?;
        port.serve(console.router().route("/livez", get(async || "live\n"))).await?;
        // Nobody may be reading; it goes on all the same.
        let _ = writeln!(io::stdout(), "klamm {} watches {names}", env!("CARGO_PKG_VERSION"));
        for (name, text) in where_it_is(&console, &port.port()) {
            let _ = writeln!(io::stdout(), "  {name:<11}{text}");
        }
        crate::serve::ended(&mut terminate, &mut interrupt).await;
        console.stop().await;
        Ok(ExitCode::SUCCESS)
    })
}

/// For the banner.
pub fn where_it_is(console: &Console, port: &Port) -> [(&'static str, String); 2] {
    [
        ("console", console.closed().map_or(format!("{}/", port.url()), str::to_owned)),
        ("lag", console.lag_closed().map_or(format!("{}/metrics/lag, /v3/kafka", port.url()), str::to_owned)),
    ]
}

impl ConsoleArgs {
    fn settings(&self) -> Result<(Settings, Rules, Option<String>)> {
        let file = |path: &Option<PathBuf>| {
            path.as_ref().map(Properties::from_file).transpose().map(Option::unwrap_or_default)
        };
        let mut given: BTreeMap<_, _> = file(&self.config)?
            .iter()
            .map(|(key, value)| (key.to_owned(), value.trim().to_owned()))
            .collect();
        for text in &self.set {
            let (key, value) = text.split_once('=').context("--set wants KEY=VALUE")?;
            given.insert(key.trim().to_owned(), value.to_owned());
        }
        let listener = given.remove(LISTENER);
        let mut settings = given
            .keys()
            .try_for_each(|key| Settings::check_key(key))
            .and_then(|()| Settings::of(&given))
            .map_err(|why| anyhow!(why))?;
        if self.bootstrap_server.is_some() || self.command_config.is_some() {
            let properties = self
                .bootstrap_server
                .iter()
                .fold(file(&self.command_config)?, |all, address| all.set("bootstrap.servers", address));
            let properties =
                self.schema_registry.iter().fold(properties, |all, url| all.set("schema.registry.url", url));
            settings.watch(None, properties).map_err(|why| anyhow!(why))?;
        }
        for name in &self.contexts {
            settings
                .watch(Some(name), klamm_commands::context_properties(name)?)
                .map_err(|why| anyhow!(why))?;
        }
        Ok((settings, Rules::of(&given).map_err(|why| anyhow!(why))?, listener))
    }
}

/// The console of a broker, before that runs.
pub struct Planned {
    settings: Settings,
    has_authorizer: bool,
    state_file: Option<PathBuf>,
}

impl Planned {
    /// Fails for a wrong key, so before anything is started.
    pub fn of(config: &BrokerConfig) -> Result<Self> {
        let settings = Settings::of(&config.layers.given).map_err(|why| anyhow!(why))?;
        Ok(Self {
            settings,
            has_authorizer: config.has_authorizer,
            state_file: config.log_dirs.first().map(|dir| dir.join(STATE_FILE)),
        })
    }

    /// On the broker's runtime.
    pub fn start(
        self,
        running: &BrokerServer,
        port: Option<Port>,
        door: Door,
        registry: Option<Router>,
    ) -> Result<Console> {
        let (of_monitor, of_broker) = (running.monitor_door(), tokio::runtime::Handle::current());
        let bootstrap =
            Box::new(|| through(of_broker, move |name, port| of_monitor.clone().open(name, port)));
        let status = running.status();
        let facts = Box::new(move || status.facts());
        let own = Own {
            bootstrap,
            node_id: running.node_id().0,
            door,
            has_authorizer: self.has_authorizer,
            registry,
            facts,
        };
        Console::start(self.settings, Some(own), port, self.state_file).context("cannot start the console")
    }
}
