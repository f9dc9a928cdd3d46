//! The port on which a node stands in for the Prometheus JMX exporter.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs a real runtime")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use anyhow::{Context, Result, anyhow, ensure};
use axum::Router;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use klamm_broker::config::{BrokerConfig, EXPORTER_LISTENER, EXPORTER_RULES, EXPORTER_VERSION, decode_text};
use klamm_broker::host::process;
use klamm_broker::{KafkaMetrics, MBean, MBeanValue};
use klamm_commands::format_error;
use klamm_exporter::{Attribute, Config, Exporter, Generation, Protection, Value};
use klamm_http::{Credential, HttpPort, PortSettings, Signer};
use klamm_util::prometheus::{kind_of, write_family, write_sample};
use tokio::sync::Mutex;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The bound port, if the configuration asks for one.
pub struct PreparedExporter(Option<(HttpPort, Setup)>);

impl PreparedExporter {
    /// Reads the rules and binds the port.
    pub async fn bind(config: &BrokerConfig) -> Result<Self> {
        let Some(address) = &config.exporter_listener else { return Ok(Self(None)) };
        let setup = Setup::read(config).map_err(with_advice)?;
        setup.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));

        let port = HttpPort::bind(&address.host, address.port, false, &setup.port_settings).await;
        let port =
            port.map_err(|error| with_advice(anyhow!("cannot listen on {address}: {}", error.source)))?;
        Ok(Self(Some((port, setup))))
    }

    /// Serves `metrics` for the rest of the process's life. Returns a line for the banner, if the port is open.
    pub async fn serve(self, metrics: KafkaMetrics) -> Result<String> {
        let Some((mut port, Setup { rules, login, .. })) = self.0 else { return Ok(String::new()) };
        let state = Arc::new(State {
            scraper: Arc::new(Mutex::new(Scraper { rules, metrics })),
            login,
            signer: Signer::default(),
        });

        // Before version 1, the exporter served the metrics under every path.
        let router = Router::new()
            .fallback(get(async move |uri: Uri, headers: HeaderMap| state.respond(&uri, &headers).await));
        let served = port.serve(router).await.map(drop);
        served.map_err(|error| {
            with_advice(anyhow!("cannot listen on {}: {}", port.port().address, error.source))
        })?;
        Ok(format!("  exporter   {}/metrics\n", port.port().url()))
    }
}

/// Reads the exporter's file as startup would, and returns the warnings.
pub fn check(config: &BrokerConfig) -> Result<Vec<String>> {
    match config.exporter_listener {
        Some(_) => Ok(Setup::read(config).map_err(with_advice)?.warnings),
        None => Ok(Vec::new()),
    }
}

fn with_advice(error: anyhow::Error) -> anyhow::Error {
    anyhow!(
        "cannot open the JMX exporter's port: {}; correct that, or turn the port off with an empty {EXPORTER_LISTENER}",
        format_error(&error)
    )
}

struct Setup {
    rules: Rules,
    port_settings: PortSettings,
    login: Option<[String; 2]>,
    warnings: Vec<String>,
}

impl Setup {
    fn read(config: &BrokerConfig) -> Result<Self> {
        let path = config
            .layers
            .text(EXPORTER_RULES)
            .map(str::trim)
            .filter(|path| !path.is_empty())
            .map(PathBuf::from);
        let generation =
            if config.layers.integer(EXPORTER_VERSION) == Some(0) { Generation::V0 } else { Generation::V1 };
        let stamp = path.as_deref().and_then(stamp);
        let (file, warnings) = match &path {
            Some(path) => read_file(path)?,
            None => (Config::parse("")?, Vec::new()),
        };

        let protection = file.protection.clone();
        let login = protection
            .login
            .as_ref()
            .map(|(user, password)| anyhow::Ok([expanded(user)?, expanded(password)?]));
        Ok(Self {
            port_settings: port_settings(&protection, config)?,
            login: login.transpose()?,
            rules: Rules {
                path,
                stamp,
                generation,
                protection,
                exporter: Exporter::new(file, generation),
                loaded_at: SystemTime::now(),
                needs_restart: false,
                reload_count: 0,
                failed_reload_count: 0,
            },
            warnings,
        })
    }
}

fn read_file(path: &Path) -> Result<(Config, Vec<String>)> {
    let name = path.display();
    // Opening a pipe would block, and Docker creates a directory in place of a missing file.
    ensure!(path.is_file() || !path.exists(), "{name} is not a regular file");
    let bytes = crate::files::read_limited(path).with_context(|| format!("cannot read {name}"))?;

    let text = decode_text(&bytes).with_context(|| name.to_string())?;
    let config = Config::parse(&text).with_context(|| name.to_string())?;
    let warnings = config.warnings.iter().map(|warning| format!("{name}: {warning}")).collect();
    Ok((config, warnings))
}

fn stamp(path: &Path) -> Option<(SystemTime, u64)> {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// Replaces `${NAME}` with that variable, as the exporter does for credentials.
fn expanded(text: &str) -> Result<String> {
    let Some(name) = text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) else {
        return Ok(text.to_owned());
    };
    let value = std::env::var(name).ok().filter(|value| !value.is_empty());
    value.with_context(|| format!("httpServer refers to the variable {name}, which is not set"))
}

fn port_settings(protection: &Protection, config: &BrokerConfig) -> Result<PortSettings> {
    const LOCATION: &str = "klamm.http.ssl.keystore.location";
    let Some(store) = &protection.key_store else { return Ok(PortSettings::default()) };
    let path = store.path.as_ref().or(config.java_properties.get("javax.net.ssl.keyStore"));
    let path =
        path.filter(|path| !path.trim().is_empty()).context("httpServer.ssl needs keyStore.filename")?;

    let mut properties = BTreeMap::new();
    properties.insert(LOCATION.to_owned(), path.clone());
    if let Some(password) =
        store.password.as_ref().or(config.java_properties.get("javax.net.ssl.keyStorePassword"))
    {
        properties.insert("klamm.http.ssl.keystore.password".to_owned(), expanded(password)?);
    }
    PortSettings::from_properties(&properties)
        .map_err(|reason| anyhow!(reason.to_string().replace(LOCATION, "httpServer.ssl")))
}

/// The rules in use, and the file that they come from.
struct Rules {
    path: Option<PathBuf>,
    /// The file's modification time and length when it was last read.
    stamp: Option<(SystemTime, u64)>,
    generation: Generation,
    /// What the port has been opened with.
    protection: Protection,
    /// Whether the file now asks for another protection.
    needs_restart: bool,
    exporter: Exporter,
    /// When the file was first read, which is at the start of the process.
    loaded_at: SystemTime,
    reload_count: u64,
    failed_reload_count: u64,
}

impl Rules {
    fn reload_if_changed(&mut self) {
        let Some(path) = self.path.as_deref().filter(|path| stamp(path) != self.stamp) else { return };
        self.stamp = stamp(path);

        match read_file(path) {
            Ok((file, warnings)) => {
                warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
                self.needs_restart = file.protection != self.protection;
                if self.needs_restart {
                    tracing::error!(
                        "{}: httpServer has changed, so no metrics are served until the node is restarted",
                        path.display()
                    );
                }
                self.exporter = Exporter::new(file, self.generation);
                self.reload_count += 1;
            }
            Err(error) => {
                tracing::error!("{}; keeping the previous rules", format_error(&error));
                self.failed_reload_count += 1;
            }
        }
    }
}

struct State {
    /// One scrape runs at a time.
    scraper: Arc<Mutex<Scraper>>,
    login: Option<[String; 2]>,
    signer: Signer,
}

impl State {
    async fn respond(&self, uri: &Uri, headers: &HeaderMap) -> Response {
        if !self.is_authenticated(headers) {
            return (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Basic realm=\"/\"")])
                .into_response();
        } else if uri.path() == "/-/healthy" {
            return "Exporter is healthy.\n".into_response();
        }

        let query = uri.query().unwrap_or_default().replace("%5B%5D", "[]").replace("%3A", ":");
        let names = Vec::from_iter(
            query.split('&').filter_map(|pair| pair.strip_prefix("name[]=")).map(str::to_owned),
        );
        let mut scraper = self.scraper.clone().lock_owned().await;
        let scrape =
            move || scraper.scrape(&|name| names.is_empty() || names.iter().any(|wanted| wanted == name));

        let text = tokio::task::spawn_blocking(scrape).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR);
        ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response()
    }

    fn is_authenticated(&self, headers: &HeaderMap) -> bool {
        let Some([expected_user, expected_password]) = &self.login else { return true };
        let Some(Credential::Password(user, password)) = Credential::from_headers(headers) else {
            return false;
        };
        self.signer.sign(&[&user, &password]) == self.signer.sign(&[expected_user, expected_password])
    }
}

struct Scraper {
    rules: Rules,
    metrics: KafkaMetrics,
}

impl Scraper {
    fn scrape(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Result<String, StatusCode> {
        let started = Instant::now();
        let rules = &mut self.rules;
        rules.reload_if_changed();
        if rules.needs_restart {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }

        self.metrics.collect(&mut |MBean { domain, properties }, name, value| {
            let value = match value {
                MBeanValue::Integer(number) => Value::Integer(number),
                MBeanValue::Float(number) => Value::Float(number),
                MBeanValue::Text(text) => Value::Text(text),
            };
            rules.exporter.add(&Attribute { domain, properties, name, value });
        });
        let mut text = rules.exporter.finish(is_wanted);

        let count = |count: Option<u64>| count.map(|count| count as f64);
        for (name, value) in [
            ("jmx_config_reload_failure_total", count(Some(rules.failed_reload_count))),
            ("jmx_config_reload_success_total", count(Some(rules.reload_count))),
            ("jmx_scrape_duration_seconds", Some(started.elapsed().as_secs_f64())),
            // A scrape that fails has no metrics at all.
            ("jmx_scrape_error", Some(0.0)),
            ("process_cpu_seconds_total", Some(process::cpu_time().as_secs_f64())),
            ("process_max_fds", count(process::open_files_limit())),
            ("process_open_fds", count(process::open_file_count())),
            ("process_resident_memory_bytes", count(process::resident_bytes())),
            (
                "process_start_time_seconds",
                rules.loaded_at.duration_since(SystemTime::UNIX_EPOCH).ok().map(|time| time.as_secs_f64()),
            ),
        ] {
            let Some(value) = value.filter(|_| is_wanted(name)) else { continue };
            write_family(&mut text, name, kind_of(name), "");
            write_sample(&mut text, name, &[], &format_args!("{value:?}"));
        }
        Ok(text)
    }
}
