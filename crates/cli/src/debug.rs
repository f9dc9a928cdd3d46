//! `klamm debug bundle`, and the HTTP route from which it downloads the support bundle.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs a real runtime")]

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::{Extension, Router, routing::get};
use clap::{Args, Subcommand};
use klamm_broker::BrokerServer;
use klamm_client::admin::Operation;
use klamm_client::{Bootstrap, Error, Properties};
use klamm_http::{Admission, AuthError, Authenticator, ClientLogin, Credential, Peer, Port};

use crate::{configuration, dump, logging};

const ROUTE: &str = "/debug/bundle";
const BUNDLE_BYTES_MAX: usize = 256 << 20;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The subcommands of `klamm debug`.
#[derive(Subcommand)]
pub enum DebugCommand {
    /// Write a node's settings, metadata, file names, metrics and recent log lines to one text file, without
    /// secrets.
    Bundle(BundleArgs),
    /// Print the batches and records in a segment file, and verify their checksums.
    Dump(dump::DumpArgs),
}

/// Options of `klamm debug bundle`.
#[derive(Args)]
pub struct BundleArgs {
    /// URL of the broker's HTTP port [default: 127.0.0.1:8080, with HTTPS if the file's schema registry has it]
    #[arg(long)]
    url: Option<String>,
    /// A client.properties file with a user that has the Alter permission on the cluster and, for https://,
    /// the CA to trust.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Authenticate with the OAUTHBEARER token in FILE instead.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Read the files of a stopped broker or of a controller instead of connecting. The bundle then has no
    /// metrics or log lines.
    #[arg(long, conflicts_with_all = ["url", "command_config", "token_file"])]
    offline: bool,
    /// The node's server.properties file.
    #[arg(long, value_name = "FILE", requires = "offline")]
    config: Option<PathBuf>,
    /// Set a property of the node, as for `klamm serve`. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", requires = "offline")]
    set: Vec<String>,
    /// The output file, or - for standard output.
    #[arg(short, long, value_name = "FILE", default_value = "klamm-bundle.txt")]
    output: PathBuf,
}

/// Runs `klamm debug`.
pub fn run(command: DebugCommand) -> Result<ExitCode> {
    match command {
        DebugCommand::Bundle(args) => write_bundle(args),
        DebugCommand::Dump(args) => dump::run(&args),
    }
}

/// Writes a support bundle. If the bundle cannot be collected, no file is written.
fn write_bundle(args: BundleArgs) -> Result<ExitCode> {
    let text = if args.offline {
        let config = configuration::load(&configuration::sources(args.config.as_deref(), &args.set)?)?.config;
        anyhow::ensure!(
            config.metadata_log_dir.is_dir(),
            "directory {} does not exist; pass the --config or --set log.dirs=DIR that the node was \
             started with",
            config.metadata_log_dir.display()
        );
        klamm_broker::debug_bundle_from_files(&config)
    } else {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(fetch(&args))?
    };

    if args.output == Path::new("-") {
        klamm_commands::print_stdout(text)?;
        return Ok(ExitCode::SUCCESS);
    }

    let name = args.output.display();
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&args.output);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("cannot write {name}"))?;

    println!(
        "{name}: {} KiB of text; {}",
        text.len().div_ceil(1024),
        text.lines().last().unwrap_or_default()
    );
    println!(
        "The bundle contains no records, passwords or keys. It does contain the names of topics, groups, \
         users and hosts."
    );
    Ok(ExitCode::SUCCESS)
}

async fn fetch(args: &BundleArgs) -> Result<String> {
    let file_properties =
        args.command_config.as_ref().map(Properties::from_file).transpose()?.unwrap_or_default();
    let properties = Bootstrap::from(&file_properties).common()?;
    let login = match &args.token_file {
        Some(path) => Some(ClientLogin::Fixed(Credential::Token(
            configuration::read("--token-file", path)?.trim().to_owned(),
        ))),
        None => ClientLogin::of_client(&properties),
    };
    // A node's HTTP ports have one key store.
    let has_tls = file_properties.get("schema.registry.url").is_some_and(|url| url.starts_with("https:"));
    let default_url = if has_tls { "https://127.0.0.1:8080" } else { "http://127.0.0.1:8080" };
    let url = format!("{}{ROUTE}", args.url.as_deref().unwrap_or(default_url).trim_end_matches('/'));
    let request = klamm_http::get(&url, &properties, login.as_ref(), BUNDLE_BYTES_MAX);
    let advice = "no broker is responding; use --url for a different HTTP port, or --offline to read the files of \
         a stopped broker";
    let (status, text) = match tokio::time::timeout(DOWNLOAD_TIMEOUT, request).await.context(advice)? {
        Err(error @ Error::Network { .. }) => return Err(error).context(advice),
        outcome => outcome.context("--url")?,
    };
    match status {
        200 if text.starts_with("== node") => Ok(text),
        401 => bail!("{:.200}; check --url, --command-config and --token-file", text.trim()),
        403 | 503 => bail!("{}; use --offline to read the node's files instead", text.trim()),
        _ => bail!("the response (HTTP status {status}) is not a support bundle: {advice}"),
    }
}

/// Returns the support bundle route. Requests are authenticated by `authenticator`.
pub fn router(server: &BrokerServer, port: Port, authenticator: Authenticator) -> Router {
    let broker = server.status();
    let one_at_a_time = Arc::new(tokio::sync::Mutex::new(()));
    let handler = move |Extension(peer): Extension<Peer>, headers: HeaderMap| async move {
        if let Err((status, reason)) = authorize(&port, &authenticator, peer, &headers).await {
            return (status, [(header::WWW_AUTHENTICATE, "Basic realm=\"klamm\"")], reason + "\n")
                .into_response();
        }
        let guard = one_at_a_time.lock_owned().await;
        let collect = move || {
            let _guard = guard;
            broker.debug_bundle(&logging::recent_lines())
        };
        let text = tokio::task::spawn_blocking(collect).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR);
        ([(header::CACHE_CONTROL, "no-store"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")], text)
            .into_response()
    };
    Router::new().route(ROUTE, get(handler))
}

/// Checks that the caller may download a bundle. The log contains information about all users, so this
/// requires Alter on the cluster, the permission with which a user could grant itself all others.
async fn authorize(
    port: &Port,
    authenticator: &Authenticator,
    Peer(ip): Peer,
    headers: &HeaderMap,
) -> Result<(), (StatusCode, String)> {
    let forbidden = |reason: &str| Err((StatusCode::FORBIDDEN, reason.to_owned()));
    if !port.is_allowed_host(headers) || !port.is_same_origin(headers) {
        return forbidden("the request's host or origin is not allowed on this port; see klamm.http.hosts");
    } else if !authenticator.requires_credential()
        && (!port.address.ip().is_loopback() || authenticator.requirements().configured_identity)
    {
        return forbidden(
            "support bundles require authentication; set klamm.http.login.listener to a listener that \
             uses SASL",
        );
    } else if let Admission::Closed(reason) = port.admission(authenticator) {
        return forbidden(reason);
    }

    let error_response = |error| match error {
        AuthError::Unreachable(_) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        _ => (StatusCode::UNAUTHORIZED, error.to_string()),
    };
    let user = authenticator
        .authenticate(Credential::from_headers(headers).as_ref(), ip)
        .await
        .map_err(error_response)?;

    let operations = user
        .admin
        .cluster_operations()
        .await
        .map_err(|error| error_response(AuthError::Unreachable(error)))?;

    let is_allowed = operations.contains(&Operation::Alter);
    tracing::info!(target: "klamm::audit", user = user.name, host = %ip, is_allowed, "support bundle");
    if is_allowed {
        Ok(())
    } else {
        forbidden("a support bundle requires the Alter permission on the cluster")
    }
}
