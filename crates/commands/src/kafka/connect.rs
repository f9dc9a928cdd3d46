//! Creates clients from a tool's options. Contexts and `KLAMM_*` variables are ignored, so a script always
//! connects to the cluster that it names.

use std::time::Duration;

use anyhow::Result;
use klamm_client::{Admin, Error, Properties};
use tokio::time::Instant;

use super::options::Options;
use crate::support::exit::print_stderr;

/// The default of Kafka's `default.api.timeout.ms`.
const DEFAULT_API_TIMEOUT_MS: u64 = 60_000;
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

impl Options {
    pub(super) async fn admin(&self) -> Result<Admin> {
        self.excludes("bootstrap-server", &["bootstrap-controller"])?;
        let properties = match self.get("bootstrap-controller") {
            Some(list) => self
                .client_properties(&[])?
                .set("bootstrap.servers", "")
                .set("bootstrap.controllers", with_hosts(list)),
            None => self.required::<String>("bootstrap-server").and_then(|_| self.client_properties(&[]))?,
        };
        connect_with_retry(&properties, || Admin::connect(&properties)).await
    }

    /// Returns the client properties. In increasing order of precedence, they come from `defaults`,
    /// `--command-config`, `--command-property` and `--bootstrap-server`.
    pub(super) fn client_properties(&self, defaults: &[(&str, &str)]) -> Result<Properties> {
        let defaults =
            defaults.iter().fold(Properties::new(), |properties, (key, value)| properties.set(key, value));
        let properties = defaults.and(&self.properties("command-config", "command-property")?);
        let servers = self.get("bootstrap-server").map(with_hosts);
        Ok(crate::support::session::with_flags(properties, [("bootstrap.servers", servers.as_deref())]))
    }

    /// For each option in `keys_by_option` that was given, sets the corresponding property.
    pub(super) fn with_overrides(
        &self,
        properties: Properties,
        keys_by_option: &[(&str, &str)],
    ) -> Properties {
        crate::support::session::with_flags(
            properties,
            keys_by_option.iter().map(|(option, key)| (*key, self.get(option))),
        )
    }

    /// Reads the properties file named by `file_option`, and overrides it with the `KEY=VALUE` pairs of
    /// `pair_option`.
    pub(super) fn properties(&self, file_option: &str, pair_option: &str) -> Result<Properties> {
        let file_properties =
            self.get(file_option).map(Properties::from_file).transpose()?.unwrap_or_default();
        // The pairs are parsed as a file, because in a file a key that only the Java client knows is a
        // warning and not an error.
        let escaped =
            |text: &str| String::from_iter(text.encode_utf16().map(|unit| format!("\\u{unit:04x}")));
        let pairs = self.all(pair_option).into_iter().map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let text: String =
            pairs.map(|(key, value)| format!("{}={}\n", escaped(key), escaped(value))).collect();
        Ok(file_properties.and(&Properties::parse(&format!("--{pair_option}"), text.as_bytes())?))
    }
}

/// Java resolves an empty host to the loopback address, and health checks rely on that.
fn with_hosts(list: &str) -> String {
    let with_host =
        |server: &str| if server.starts_with(':') { format!("localhost{server}") } else { server.to_owned() };
    list.split(',').map(with_host).collect::<Vec<_>>().join(",")
}

/// Calls `connect` repeatedly until a broker is reachable or the timeout expires. Startup scripts rely on
/// Kafka's tools waiting like this.
pub(super) async fn connect_with_retry<T, F: Future<Output = Result<T, Error>>>(
    properties: &Properties,
    connect: impl Fn() -> F,
) -> Result<T> {
    let property = "default.api.timeout.ms";
    let started = Instant::now();
    let mut has_warned = false;
    let after_ms = properties
        .get(property)
        .and_then(|value| value.trim().parse().ok())
        .unwrap_or(DEFAULT_API_TIMEOUT_MS);

    loop {
        match connect().await {
            Err(error @ Error::Network { .. }) if started.elapsed() >= Duration::from_millis(after_ms) => {
                return Err(Error::TimedOut { property, after_ms, last: Some(error.into()) }.into());
            }
            Err(error @ Error::Network { .. }) => {
                if !has_warned {
                    has_warned = true;
                    print_stderr(format_args!("WARN {error}; retrying for up to {after_ms} ms ({property})"));
                    if properties.get("bootstrap.controllers").is_some() {
                        print_stderr(
                            "WARN a single Klamm node may have no controller port; for one, use --bootstrap-server",
                        );
                    }
                }
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            outcome => return Ok(outcome?),
        }
    }
}
