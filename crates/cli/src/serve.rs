//! `klamm serve`: loads the configuration, sets up logging, starts the broker and the HTTP port, and handles
//! signals.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and starts the real host")]

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use klamm_broker::config::{self, BrokerConfig, HostPort, Image, Listener, SecurityProtocol, Sources};
use klamm_broker::host::Host;
use klamm_broker::{BrokerServer, ControllerServer, StartError, StartupProgress, http};
use klamm_declaration::DeclarationFile;
use klamm_http::HttpPort;
use klamm_security::scram;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::banner::{Banner, STARTED_LINE};
use crate::free_port::suggest_free_port;
use crate::http_auth::HttpAuth;
use crate::logging::{self, LogFormat};
use crate::metrics_access::AnonymousView;
use crate::probe::{self, ProbeSocket};
use crate::process::{raise_open_files_limit, shutdown_signal};
use crate::secure::SecureSetup;
use crate::secure_cluster::ClusterArgs;
use crate::supervised::Duties;
use crate::{
    configuration, console, debug, dev_cluster, exporter, metrics_access, notify, registry, server_log, setup,
};

/// Options of `klamm serve`.
#[derive(Args)]
pub struct ServeArgs {
    /// Read the configuration from FILE, in the format of Kafka's server.properties.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a property, overriding the environment (KAFKA_*) and the file. May be repeated. For example, to
    /// change the ports: listeners=PLAINTEXT://127.0.0.1:19092, klamm.http.listener=127.0.0.1:18080 (empty to
    /// disable). A number of bytes may have a unit, as in log.retention.bytes=1.5GiB.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// The cluster ID for formatting new directories. It must be the same on all nodes.
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster_id: Option<String>,
    /// Start a development cluster of N nodes on loopback, with their data under one directory (log.dirs).
    /// The first node uses the ports in listeners, klamm.http.listener and klamm.registry.listener, and the
    /// others use the next free ports.
    #[arg(long, value_name = "N", conflicts_with = "config", value_parser = clap::value_parser!(u8).range(3..=9))]
    dev_cluster: Option<u8>,
    /// Require TLS, authentication and ACLs. Generates a certificate authority, an admin user and client
    /// configuration files in DIR.
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true, default_missing_value = "klamm-secure", conflicts_with = "dev_cluster")]
    secure: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Bootstrap a new cluster with a SCRAM user: 'SCRAM-SHA-512=[name=NAME,password=PASSWORD]', or @FILE
    /// with one user per line.
    #[arg(long, value_name = "USER", conflicts_with = "dev_cluster")]
    add_scram: Vec<String>,
    /// Create the topics, users, quotas and ACLs in FILE before reporting ready, as `klamm apply` does.
    #[arg(long, value_name = "FILE")]
    apply: Option<PathBuf>,
    /// The format of the log on stderr. Set the log level with KLAMM_LOG (default: warn).
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    log: LogFormat,
    /// Read the configuration as Kafka would. kafka-server-start.sh passes this option.
    #[arg(long, hide = true, value_parser = ["kafka.Kafka"])]
    in_place_of: Option<String>,
}

/// What the node's surroundings expect of it.
#[derive(Clone, Copy)]
struct Surroundings {
    image: Option<Image>,
    /// Whether scripts may be waiting for the lines that Kafka logs.
    expect_kafka: bool,
}

/// The signals to which a node reacts.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
    /// `None` under `nohup`, where closing the terminal must not affect the broker.
    hangup: Option<Signal>,
}

impl Signals {
    fn install(terminate: Signal) -> anyhow::Result<Self> {
        Ok(Self {
            terminate,
            interrupt: signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?,
            quit: signal(SignalKind::quit()).context("cannot listen for SIGQUIT")?,
            hangup: if klamm_broker::host::process::is_hangup_ignored() {
                None
            } else {
                Some(signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?)
            },
        })
    }
}

/// Runs the node until a signal stops it.
pub fn run(args: ServeArgs) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    // A SIGTERM that arrives while the configuration is loaded must not kill the process.
    let early = args.dev_cluster.is_none().then(start_runtime).transpose()?;
    logging::init(args.log)?;
    let duties = Duties::accept()?;
    if args.dev_cluster.is_some() {
        dev_cluster::check(&configuration::sources(None, &args.set)?.merge()?.0)?;
    }

    let is_kafka_script = args.in_place_of.is_some();
    if let Some(dir) = std::env::var_os("LOG_DIR").filter(|dir| is_kafka_script && !dir.is_empty())
        && let Err(error) = server_log::open(Path::new(&dir))
    {
        tracing::warn!(%error, "cannot write server.log in LOG_DIR; logging only to standard error");
    }

    crate::process::hide_new_files();

    let collect_sources =
        if is_kafka_script { configuration::script_sources } else { configuration::sources };
    let sources = collect_sources(args.config.as_deref(), &args.set)?;
    let image = sources.image();
    let surroundings = Surroundings { image, expect_kafka: is_kafka_script || image == Some(Image::DropIn) };
    let (mut config, mut secure) = load_config(&args, sources)?;
    let declared = args.apply.as_deref().map(DeclarationFile::read).transpose()?;
    if let Some(file) = &declared {
        anyhow::ensure!(config.is_broker, "--apply needs a broker, but this node is only a controller");
        let needed = file.declaration.brokers_needed();
        anyhow::ensure!(
            args.dev_cluster.is_none_or(|count| needed <= count.into()),
            "{} needs --dev-cluster {needed}",
            file.name
        );
        config.declared_topics.extend(file.declaration.topic_names());
    }
    if let Some(secure) = &mut secure {
        secure.prepare(&mut config)?;
    }

    if let Some(count) = args.dev_cluster {
        let options = dev_cluster::Options {
            set: args.set,
            cluster_id: config.cluster_id.clone(),
            log: args.log,
            apply: args.apply,
        };
        return dev_cluster::run(usize::from(count), &config, options);
    }
    dev_cluster::check_not_in(&config.log_dirs)?;

    raise_open_files_limit();
    let (runtime, terminate) = early.expect("only a development cluster has no runtime");
    let outcome = runtime.block_on(async {
        serve(config, secure, declared, duties, surroundings, Signals::install(terminate)?, started).await
    });

    // A thread that waits for a hanging disk must not keep a failed node from exiting.
    runtime.shutdown_timeout(Duration::from_secs(5));
    outcome.map_err(|error| if image.is_some() { with_owner_advice(error) } else { error })
}

/// Starts the worker threads, and listens for SIGTERM.
fn start_runtime() -> anyhow::Result<(tokio::runtime::Runtime, Signal)> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("klamm")
        // Jobs rotate among the idle threads, so a light load keeps as many as it has jobs in this time.
        .thread_keep_alive(Duration::from_secs(1))
        .build()
        .context("cannot start the worker threads")?;
    let terminate = runtime.block_on(async { signal(SignalKind::terminate()) });
    Ok((runtime, terminate.context("cannot listen for SIGTERM")?))
}

/// The other images run as other users, some as root, so their volumes often have another owner.
fn with_owner_advice(error: anyhow::Error) -> anyhow::Error {
    let is_denied = |cause: &(dyn std::error::Error + 'static)| {
        cause
            .downcast_ref::<std::io::Error>()
            .is_some_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    let is_about_port = error.is::<klamm_http::ListenError>()
        || matches!(error.downcast_ref(), Some(StartError::Listen { .. }));
    if is_about_port || !error.chain().any(is_denied) {
        return error;
    }

    let text = klamm_commands::format_error(&error);
    let user = rustix::process::getuid().as_raw();
    anyhow::anyhow!(
        "{text}; give the volume to user {user} with chown, run the container as its owner, or set KAFKA_LOG_DIRS \
         if the volume is not meant for the data"
    )
}

async fn serve(
    config: BrokerConfig,
    secure: Option<SecureSetup>,
    declared: Option<DeclarationFile>,
    duties: Duties,
    surroundings: Surroundings,
    mut signals: Signals,
    started: Instant,
) -> anyhow::Result<ExitCode> {
    if let Some(secure) = secure.clone() {
        secure.keep_renewing();
    }

    let console = console::PreparedConsole::from_config(&config)?;
    let http_auth = HttpAuth::from_config(&config)?;
    let mut http_port = match &config.http_listener {
        Some(HostPort { host, port }) => Some(
            HttpPort::bind(host, *port, config.is_http_listener_default, &http_auth.port_settings).await?,
        ),
        None => None,
    };

    let is_cluster = config.controller_quorum.is_some();
    let may_wait_at_startup = is_cluster || config.awaits_own_address;
    let progress = StartupProgress::default();
    if may_wait_at_startup && let Some(port) = &mut http_port {
        let progress = progress.clone();
        port.serve(http::starting_router(move || progress.text())).await?;
    }

    if !config.is_broker {
        return serve_controller(&config, http_port, &progress, surroundings, signals, started).await;
    }

    let probes = ProbeSocket::bind_in(surroundings.image, &config);
    let closing_lines = closing_lines(&config, surroundings);
    let exporter = exporter::PreparedExporter::bind(&config).await?;
    let registry = registry::PreparedRegistry::from_config(&config, &http_auth.port_settings).await?;
    let log_dirs = config.log_dirs.iter().map(|dir| absolute(dir)).collect::<Vec<_>>();
    let is_plaintext = config.protocols[&config.listeners[0].name] == SecurityProtocol::Plaintext;
    let listeners = config.listeners.clone();
    let has_only_sasl = listeners.iter().all(|listener| config.protocols[&listener.name].has_sasl());
    let anonymous_view = match &secure {
        Some(SecureSetup { cluster: Some(_), .. }) => AnonymousView::Nothing,
        _ if config.has_authorizer || has_only_sasl => AnonymousView::Totals,
        _ => AnonymousView::Everything,
    };

    let start = BrokerServer::start(Host::real(), config, &progress);
    let server = match await_start(start, &progress, &probes, &mut signals).await {
        Err(StartError::Stopped { has_failed }) => return Ok(exit_code(!has_failed)),
        // The user has not typed this command line, so another one is no help.
        server if surroundings.expect_kafka || Duties::has_supervisor() => server?,
        server => server.map_err(|error| suggest_free_port(error, &listeners))?,
    };

    let applying = Box::pin(async {
        duties.await_cluster(&server).await?;
        setup::apply(declared.as_ref(), &server, is_cluster, &progress).await
    });
    let applied = tokio::select! { biased;
        line = probes.respond_during(applying, || probe::starting(&progress.text())) => line,
        () = shutdown_signal(&mut signals.terminate, &mut signals.interrupt) => {
            return Ok(exit_code(server.stop().await));
        }
        reason = server.fatal_error() => anyhow::bail!("{reason}"),
    };
    let applied_line = match applied {
        Ok(line) => line,
        Err(error) => {
            server.stop().await;
            return Err(error);
        }
    };

    let registry = registry.start(&server, http_auth.authenticator(&server)).await;
    let schemas = registry.registry.as_ref().map(klamm_registry::Registry::router);
    let console = console.start(
        &server,
        http_port.as_ref().map(HttpPort::port),
        http_auth.authenticator(&server),
        schemas,
        anonymous_view == AnonymousView::Nothing,
    )?;
    if let Some(port) = &mut http_port {
        let status = metrics_access::guard(
            server.status().router(),
            port.port(),
            http_auth.authenticator(&server),
            anonymous_view,
        );
        let router = console
            .router()
            .merge(debug::router(&server, port.port(), http_auth.authenticator(&server)))
            .fallback_service(status);
        if let Err(error) = port.serve(router).await {
            server.stop().await;
            return Err(error.into());
        }
    }
    let http_port = http_port.map(|port| port.port());

    let advertised = first_advertised_address(&listeners, &server);
    let hints = secure
        .zip(advertised)
        .map(|(secure, advertised)| secure.finish(&advertised, registry.port.as_ref()))
        .transpose()?;
    let banner = Banner {
        hints: hints.or_else(|| (!is_plaintext).then(Vec::new)),
        cluster_id: server.cluster_id(),
        node_id: server.node_id().0,
        listeners: server.addresses(),
        http: http_port.as_ref().map(klamm_http::Port::url),
        console: http_port.iter().flat_map(|port| console::banner_lines(&console, port)).collect(),
        registry: &registry.banner_line,
        log_dirs: &log_dirs,
        durability: server.durability(),
        start_ms: started.elapsed().as_millis(),
    };
    let exporter_line = exporter.serve(server.kafka_metrics()).await?;
    announce(&(banner.render() + &applied_line + &exporter_line + &closing_lines));

    wait_for_stop(&server, &probes, &mut signals).await?;

    notify::report(notify::State::Stopping);
    console.stop().await;
    Ok(exit_code(server.stop().await))
}

/// Runs `start` while responding to probes, and passes a signal on to it.
async fn await_start<T>(
    start: impl Future<Output = T>,
    progress: &StartupProgress,
    probes: &ProbeSocket,
    signals: &mut Signals,
) -> T {
    let mut start = std::pin::pin!(probes.respond_during(start, || probe::starting(&progress.text())));
    tokio::select! { biased;
        () = shutdown_signal(&mut signals.terminate, &mut signals.interrupt) => progress.request_stop(),
        started = &mut start => return started,
    }
    start.await
}

fn exit_code(is_clean: bool) -> ExitCode {
    if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the first advertised address, with the bound port in place of port 0.
fn first_advertised_address(listeners: &[Listener], server: &BrokerServer) -> Option<HostPort> {
    listeners.iter().zip(server.addresses()).find_map(|(listener, (_, bound))| {
        let advertised = listener.advertised.clone()?;
        Some(if advertised.port == 0 { HostPort { port: bound.port(), ..advertised } } else { advertised })
    })
}

/// Responds to probes and signals until a signal stops the broker. Fails if the broker does.
async fn wait_for_stop(
    server: &BrokerServer,
    probes: &ProbeSocket,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let Signals { terminate, interrupt, quit, hangup } = signals;
    loop {
        tokio::select! {
            _ = terminate.recv() => tracing::info!("SIGTERM: stopping"),
            _ = interrupt.recv() => tracing::info!("SIGINT: stopping"),
            () = async { match hangup.as_mut() {
                Some(hangup) => drop(hangup.recv().await),
                None => std::future::pending().await,
            } } => {
                // Certificate renewal tools send SIGHUP to request a reload, not a shutdown.
                if server.reload() {
                    continue;
                }
                tracing::info!("SIGHUP: stopping");
            }
            // SIGQUIT makes a JVM print a thread dump, and Kafka keeps running.
            _ = quit.recv() => {
                tracing::warn!("SIGQUIT: thread dumps are not supported; ignoring the signal");
                continue;
            }
            reason = probes.respond_during(server.fatal_error(), || server.status().health()) => {
                anyhow::bail!("{reason}")
            }
        }
        return Ok(());
    }
}

/// Runs a controller-only node until a signal stops it.
async fn serve_controller(
    config: &BrokerConfig,
    http_port: Option<HttpPort>,
    progress: &StartupProgress,
    surroundings: Surroundings,
    mut signals: Signals,
    started: Instant,
) -> anyhow::Result<ExitCode> {
    let probes = ProbeSocket::bind_in(surroundings.image, config);
    let exporter = exporter::PreparedExporter::bind(config).await?;
    let start = ControllerServer::start(config, progress);
    let server = match await_start(start, progress, &probes, &mut signals).await {
        Err(StartError::Stopped { has_failed }) => return Ok(exit_code(!has_failed)),
        server => server?,
    };

    let http = match http_port {
        None => "off".to_owned(),
        Some(mut port) => {
            port.serve(server.router()).await?;
            format!("{}/metrics, /livez, /readyz, /syncedz", port.port().url())
        }
    };

    let (name, address) = server.address();
    let text = format!(
        "klamm {} serves cluster {} as controller {}, started in {} ms\n  nodes      {name}://{address}\n  http       {http}\n  \
         data       {}\n",
        env!("CARGO_PKG_VERSION"),
        server.cluster_id(),
        server.node_id(),
        started.elapsed().as_millis(),
        absolute(&config.metadata_log_dir),
    );
    let exporter_line = exporter.serve(server.kafka_metrics()).await?;
    announce(&(text + &exporter_line + &closing_lines(config, surroundings)));

    tokio::select! {
        () = shutdown_signal(&mut signals.terminate, &mut signals.interrupt) => {}
        reason = probes.respond_during(server.fatal_error(), || server.health()) => anyhow::bail!("{reason}"),
    }

    notify::report(notify::State::Stopping);
    Ok(exit_code(server.stop().await))
}

/// Returns the lines that follow the banner.
fn closing_lines(config: &BrokerConfig, surroundings: Surroundings) -> String {
    let mut text =
        config.replaced_image.as_ref().map_or(String::new(), |image| format!("  replaces   {image}\n"));
    if surroundings.expect_kafka {
        if config.zookeeper.is_some() {
            text += &format!("[KafkaServer id={}] started (kafka.server.KafkaServer)\n", config.node_id);
        }
        text += STARTED_LINE;
    }
    text
}

/// Reports that the node serves, on standard output and to systemd.
fn announce(text: &str) {
    server_log::append(text.as_bytes());
    // Standard output may be closed. The node keeps running regardless.
    let _ = std::io::stdout().write_all(text.as_bytes());
    let _ = std::io::stdout().flush();
    notify::report(notify::State::Ready);
}

fn load_config(
    args: &ServeArgs,
    mut sources: Sources,
) -> anyhow::Result<(BrokerConfig, Option<SecureSetup>)> {
    let mut secure = args
        .secure
        .as_deref()
        .map(|dir| SecureSetup::configure(dir, &args.cluster, &mut sources))
        .transpose()?;
    let mut loaded = configuration::load(&sources)?;
    if secure.is_none()
        && let Some(dir) = SecureSetup::remembered(&loaded.config)?
    {
        secure = Some(SecureSetup::configure(&dir, &args.cluster, &mut sources)?);
        loaded = configuration::load(&sources)?;
    }

    let config::LoadedConfig { mut config, warnings, .. } = loaded;
    for warning in &warnings {
        tracing::warn!("{warning}");
    }

    if let Some(remote) = config.remote.as_mut().filter(|_| config.is_broker) {
        remote.client = Some(config::StoreClient(crate::store::open(&remote.store)?));
    }

    config.cluster_id = args.cluster_id.clone().or(config.cluster_id);
    for argument in &args.add_scram {
        let users = argument.strip_prefix('@').map_or_else(
            || Ok(argument.clone()),
            |path| configuration::read("--add-scram", Path::new(path)),
        )?;
        for user in users.lines().filter(|line| !line.trim().is_empty()) {
            let user = scram::parse_user(user, Host::real().random())
                .map_err(|reason| anyhow::anyhow!("--add-scram: {reason}"))?;
            config.bootstrap_users.for_new_cluster.push(user);
        }
    }
    Ok((config, secure))
}

fn parse_cluster_id(text: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        config::is_cluster_id(text),
        "a cluster ID must have 22 characters, like the output of kafka-storage.sh random-uuid"
    );
    Ok(text.to_owned())
}

fn absolute(dir: &Path) -> String {
    std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).display().to_string()
}
