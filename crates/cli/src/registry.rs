//! `klamm registry`, and the schema registry that is embedded in `klamm serve`.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs a real runtime")]

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use klamm_broker::BrokerServer;
use klamm_broker::config::{BrokerConfig, HostPort};
use klamm_client::Properties;
use klamm_http::{Admission, Authenticator, PortSettings};
use klamm_registry::{Registry, RegistrySettings};
use klamm_util::ordered::TryCollectOrdered;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use crate::http_auth::in_process_bootstrap;
use klamm_http::{HttpLimits, HttpPort, ListenError};

const LISTENER: &str = "klamm.registry.listener";
const DEFAULT_LISTENER: &str = "127.0.0.1:8081";
/// The connection limit is high because every producer and consumer may keep a connection open. The request
/// head has space for the longest subject name together with a large token.
const LIMITS: HttpLimits =
    HttpLimits { connections_max: 4096, head_bytes_max: 32 << 10, send_buffer_bytes: None };

/// Options of `klamm registry`.
#[derive(Args)]
pub struct RegistryArgs {
    /// Address of the cluster that stores the schemas.
    #[arg(short, long, value_name = "HOST:PORT", required_unless_present_any = ["command_config", "context"])]
    bootstrap_server: Option<String>,
    /// A client.properties file for that cluster, with the credentials that the registry itself uses.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Take the connection settings from a saved context (see `klamm context list`).
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Read klamm.registry.*, klamm.http.* and klamm.console.anonymous from FILE.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a registry setting, such as klamm.registry.listener=127.0.0.1:18081. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// The settings and port of a broker's embedded registry, prepared before the broker starts.
pub struct PreparedRegistry {
    settings: RegistrySettings,
    port: RegistryPort,
}

enum RegistryPort {
    Bound(Listener),
    Disabled,
    DefaultInUse,
}

/// The embedded registry of a running broker.
pub struct StartedRegistry {
    /// `None` if the registry is off.
    pub registry: Option<Registry>,
    /// The text for the banner: the registry's URL, or the reason why it is unavailable.
    pub banner_line: String,
    pub port: Option<klamm_http::Port>,
}

struct Listener {
    port: HttpPort,
    is_default: bool,
}

/// Runs the registry until the process receives SIGTERM or SIGINT.
pub fn run(args: RegistryArgs) -> Result<ExitCode> {
    crate::logging::init(crate::logging::LogFormat::Text)?;
    crate::process::raise_open_files_limit();

    let properties = args.registry_properties()?;
    let cluster = args.client_properties()?;
    let settings = RegistrySettings::from_properties(&properties).map_err(|error| anyhow!(error))?;
    let port_settings = PortSettings::from_properties(&properties)?;
    let authenticator = Authenticator::from_properties(&cluster)?;

    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;

        let listener = Listener::bind(&properties, &port_settings).await?;
        if let Admission::Closed(reason) = listener.port.port().admission(&authenticator) {
            bail!("cannot start the registry: its port would be {reason}");
        }

        let registry = Registry::new(settings, cluster.into(), authenticator.clone());
        registry.load().await?;
        registry.note_highest_id();
        let banner_line = listener.serve(&registry, &authenticator).await?;

        // Standard output may be closed. The registry keeps running regardless.
        let _ = writeln!(
            io::stdout(),
            "klamm {} is serving the schema registry\n  registry   {banner_line}",
            env!("CARGO_PKG_VERSION")
        );

        crate::process::shutdown_signal(&mut terminate, &mut interrupt).await;
        Ok(ExitCode::SUCCESS)
    })
}

impl RegistryArgs {
    fn registry_properties(&self) -> Result<BTreeMap<String, String>> {
        let file = self.config.as_ref().map(Properties::from_file).transpose()?.unwrap_or_default();
        let set = self.set.iter().map(|text| text.split_once('=').context("--set expects KEY=VALUE"));
        let valid_keys = [&[LISTENER][..], &RegistrySettings::KEYS, &PortSettings::KEYS].concat();
        let check_key = |pair: Result<(&str, &str)>| match pair? {
            (key, value) if valid_keys.contains(&key.trim()) => Ok((key.trim().to_owned(), value.to_owned())),
            (key, _) => {
                bail!("{key} is not a registry setting; the valid keys are {}", valid_keys.join(", "))
            }
        };
        file.iter().map(Ok).chain(set).map(check_key).try_collect_ordered()
    }

    fn client_properties(&self) -> Result<Properties> {
        let context = self.context.as_deref().map(klamm_commands::context_properties).transpose()?;
        let file = self.command_config.as_ref().map(Properties::from_file).transpose()?;
        let mut properties = context.unwrap_or_default().and(&file.unwrap_or_default());
        if let Some(address) = &self.bootstrap_server {
            properties = properties.set("bootstrap.servers", address);
        }
        Ok(properties)
    }
}

impl PreparedRegistry {
    /// Validates the settings and binds the registry's port. Fails if a key is invalid or an explicitly
    /// configured port is unavailable, so that these errors are reported before anything starts.
    pub async fn from_config(config: &BrokerConfig, port_settings: &PortSettings) -> Result<Self> {
        let properties = &config.layers.static_config;
        let mut settings = RegistrySettings::from_properties(properties).map_err(|error| anyhow!(error))?;
        settings.has_authorizer = config.has_authorizer;
        let port = match properties.get(LISTENER) {
            Some(address) if address.trim().is_empty() => RegistryPort::Disabled,
            Some(_) => RegistryPort::Bound(Listener::bind(properties, port_settings).await?),
            // A configuration that was written without the registry in mind may use its default port for the
            // HTTP listener.
            None if config.http_listener.as_ref().is_some_and(|address| address.port == 8081) => {
                RegistryPort::DefaultInUse
            }
            None => Listener::bind(properties, port_settings)
                .await
                .map_or(RegistryPort::DefaultInUse, RegistryPort::Bound),
        };
        Ok(Self { settings, port })
    }

    /// Starts the registry. Must be called on the broker's runtime. A registry failure never stops the
    /// broker.
    pub async fn start(self, server: &BrokerServer, authenticator: Authenticator) -> StartedRegistry {
        let off = |banner_line| StartedRegistry { registry: None, banner_line, port: None };
        let listener = match self.port {
            RegistryPort::Bound(listener) => listener,
            RegistryPort::Disabled => return off("off".to_owned()),
            RegistryPort::DefaultInUse => return off(default_port_in_use_message()),
        };

        let connector = server.registry_connector();
        let is_default = listener.is_default;
        let port = Some(listener.port.port());
        let cluster =
            in_process_bootstrap(Handle::current(), move |name, port| connector.clone().open(name, port));
        let registry = Registry::new(self.settings, cluster, authenticator.clone());
        registry.note_highest_id();
        let banner_line = match listener.serve(&registry, &authenticator).await {
            Ok(banner_line) => banner_line,
            Err(_) if is_default => return off(default_port_in_use_message()),
            Err(error) => return off(format!("off: {error}")),
        };

        let loading = registry.clone();
        tokio::spawn(async move {
            if let Some(error) = loading.load().await.err().filter(|error| !error.is_transient) {
                tracing::warn!("the schema registry is unavailable: {error}");
            }
        });
        StartedRegistry { registry: Some(registry), banner_line, port }
    }
}

impl Listener {
    async fn bind(properties: &BTreeMap<String, String>, port_settings: &PortSettings) -> Result<Self> {
        let address = properties.get(LISTENER).map(|address| address.trim());
        let host_port = HostPort::parse(address.unwrap_or(DEFAULT_LISTENER))
            .with_context(|| format!("{LISTENER}: expected HOST:PORT"))?;
        let mut port = HttpPort::bind(&host_port.host, host_port.port, false, port_settings)
            .await
            .map_err(|error| listen_error(host_port, &error))?;
        port.limits = LIMITS;
        Ok(Self { port, is_default: address.is_none() })
    }

    /// Starts serving the registry and returns the text for the banner.
    async fn serve(mut self, registry: &Registry, authenticator: &Authenticator) -> Result<String> {
        let port = self.port.port();
        self.port
            .serve(registry.router_at(port.clone()))
            .await
            .map_err(|error| listen_error(port.address, &error))?;
        let url = format!("{}://{}", if port.settings.has_tls() { "https" } else { "http" }, port.address);
        Ok(match port.admission(authenticator) {
            Admission::Closed(reason) => reason.to_owned(),
            Admission::ReadOnly => format!("{url}, read-only because klamm.console.anonymous=read"),
            Admission::Full => url,
        })
    }
}

fn listen_error(address: impl std::fmt::Display, error: &ListenError) -> anyhow::Error {
    anyhow!(
        "the schema registry cannot listen on {address}: {}; choose another port with --set \
         {LISTENER}=HOST:PORT",
        error.source
    )
}

fn default_port_in_use_message() -> String {
    format!("off, because {DEFAULT_LISTENER} is in use; choose another port with --set {LISTENER}=HOST:PORT")
}
