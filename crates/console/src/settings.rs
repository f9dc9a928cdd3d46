//! Reads the console's settings from a server's properties.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::{HeaderName, HeaderValue};
use klamm_admin::connect::{ConnectApi, URL_KEY};
use klamm_client::{Bootstrap, Properties};
use klamm_http::HttpClient;
use klamm_http::{Authenticator, PortSettings};
use klamm_registry::{RegistryClient, RegistryError};
use klamm_util::ordered::CollectOrdered;
use regex::Regex;

use crate::lag::incident::NotificationPolicy;
use crate::lag::pair::{Status, Timing};
use crate::oidc::{self, OidcSettings, OidcSettingsError};
use crate::page::link::Base;
use crate::site::{Registry, RegistryAuth};

/// The console's keys and their defaults. The broker's config definitions have the same defaults and document
/// each key.
const KEYS: [(&str, &str); 12] = [
    ("klamm.cluster.name", "local"),
    ("klamm.clusters", ""),
    ("klamm.console.path", ""),
    ("klamm.lag.commits", "auto"),
    ("klamm.lag.interval.ms", "10000"),
    ("klamm.lag.patience.ms", "90000"),
    ("klamm.lag.notify.format", "json"),
    ("klamm.lag.notify.groups", ".*"),
    ("klamm.lag.notify.headers", ""),
    ("klamm.lag.notify.min.status", "WARN"),
    ("klamm.lag.notify.repeat.ms", "3600000"),
    ("klamm.lag.notify.url", ""),
];

const WORKER_TIMEOUT: Duration = Duration::from_secs(10);

/// Which clusters the console monitors, how it monitors them, and where it sends notifications.
pub struct ConsoleSettings {
    pub(crate) local_name: String,
    pub(crate) base: Base,
    pub(crate) remote_clusters: BTreeMap<String, (Bootstrap, Authenticator)>,
    /// The schema registries by cluster name, including the local cluster.
    pub(crate) registries: BTreeMap<String, Registry>,
    /// The Kafka Connect workers by cluster name, including the local cluster.
    pub(crate) workers: BTreeMap<String, ConnectApi>,
    /// An interval of 0 disables monitoring.
    pub(crate) timing: Timing,
    pub(crate) follows_log: bool,
    pub(crate) policy: NotificationPolicy,
    pub(crate) webhook: Option<Webhook>,
    pub(crate) oidc: Option<OidcSettings>,
}

pub(crate) struct Webhook {
    pub(crate) http: HttpClient,
    pub(crate) format: WebhookFormat,
    pub(crate) headers: Vec<(String, String)>,
}

#[derive(Clone, Copy)]
pub(crate) enum WebhookFormat {
    Json,
    Slack,
    Alertmanager,
}

/// A setting of the console that is invalid or unknown.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ConsoleSettingsError(#[from] Problem);

#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{key} is not a console setting; did you mean {nearest}?")]
    MisspeltKey { key: String, nearest: &'static str },
    #[error("{0} is not a console setting; put client properties in the --command-config file")]
    UnknownKey(String),
    #[error("{key}: {value:?} is not allowed; allowed: {allowed}")]
    NotAllowed { key: String, value: String, allowed: String },

    #[error("klamm.lag.notify.headers: expected a list of the form NAME: VALUE, NAME: VALUE")]
    WebhookHeaders,
    #[error("klamm.lag.notify.url: {0}")]
    WebhookUrl(klamm_client::Error),
    #[error(transparent)]
    Oidc(OidcSettingsError),
    #[error(
        "klamm.console.oidc.issuer: single sign-on needs OAUTHBEARER; enable it on the listener that \
         klamm.http.login.listener names, or use it as a monitored cluster's sasl.mechanism"
    )]
    NoTokenCluster,

    #[error("invalid cluster name {0:?}: use 1 to 64 characters from a-z, A-Z, 0-9, '.', '_' and '-'")]
    InvalidClusterName(String),
    #[error("cluster {0} is configured twice")]
    DuplicateCluster(String),
    #[error("klamm.clusters: {0} is already the name of the local cluster; see klamm.cluster.name")]
    LocalClusterListed(String),
    #[error("{key}: its cluster is not listed in klamm.clusters")]
    UnlistedCluster { key: String },
    #[error(
        "klamm.cluster.{cluster}.{key}: only {URL_KEY} and schema registry settings, such as \
         schema.registry.url, can be set for the local cluster"
    )]
    NotForLocalCluster { cluster: String, key: String },

    #[error("cluster {cluster}: bootstrap.servers is not set")]
    NoBootstrapServers { cluster: String },
    #[error("cluster {cluster}: {cause}")]
    Client { cluster: String, cause: klamm_client::Error },
    #[error("cluster {cluster}: {reason}")]
    Worker { cluster: String, reason: String },
    #[error("cluster {cluster}: schema.registry.url: {cause}")]
    Registry { cluster: String, cause: RegistryError },
}

struct SettingsReader<'a>(&'a BTreeMap<String, String>);

impl SettingsReader<'_> {
    fn text(&self, key: &str) -> &str {
        let default = KEYS.iter().find(|(name, _)| *name == key).map_or("", |(_, default)| *default);
        self.0.get(key).map_or(default, |value| value.trim())
    }

    fn list(&self, key: &str) -> impl Iterator<Item = &str> {
        self.text(key).split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    fn invalid_value(&self, key: &str, allowed: &str) -> Problem {
        Problem::NotAllowed {
            key: key.to_owned(),
            value: self.text(key).to_owned(),
            allowed: allowed.to_owned(),
        }
    }

    fn ms(&self, key: &str) -> Result<i64, Problem> {
        self.text(key)
            .parse::<u32>()
            .map(i64::from)
            .map_err(|_| self.invalid_value(key, "a number of milliseconds"))
    }

    fn one_of<T: Copy>(&self, key: &str, options: &[(&str, T)]) -> Result<T, Problem> {
        let selected = options.iter().find(|(name, _)| name.eq_ignore_ascii_case(self.text(key)));
        selected.map(|(_, value)| *value).ok_or_else(|| {
            self.invalid_value(key, &options.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", "))
        })
    }

    /// Sorts the `klamm.cluster.NAME.*` settings by cluster. The local cluster is included.
    fn properties_by_cluster(&self) -> Result<BTreeMap<&str, Properties>, Problem> {
        let mut clusters: BTreeMap<_, _> =
            self.list("klamm.clusters").map(|name| (name, Properties::new())).collect_ordered();
        let local_name = self.text("klamm.cluster.name");
        if clusters.insert(local_name, Properties::new()).is_some() {
            return Err(Problem::LocalClusterListed(local_name.to_owned()));
        }

        for (key, value) in self.0 {
            let Some(rest) = key.strip_prefix("klamm.cluster.").filter(|rest| *rest != "name") else {
                continue;
            };

            // Search in reverse order, so that `eu.west` is tried before `eu`.
            let matched = clusters.iter_mut().rev().find_map(|(name, properties)| {
                Some((rest.strip_prefix(*name)?.strip_prefix('.')?, properties))
            });
            let (property, properties) =
                matched.ok_or_else(|| Problem::UnlistedCluster { key: key.clone() })?;
            *properties = properties.clone().set(property, value);
        }
        Ok(clusters)
    }

    /// Reads the webhook settings. Error messages never include the URL or a header, because both can contain
    /// tokens.
    fn webhook(&self) -> Result<Option<Webhook>, Problem> {
        let format = self.one_of(
            "klamm.lag.notify.format",
            &[
                ("json", WebhookFormat::Json),
                ("slack", WebhookFormat::Slack),
                ("alertmanager", WebhookFormat::Alertmanager),
            ],
        )?;
        let header = |text: &str| {
            let (name, value) = text
                .split_once(':')
                .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))?;
            (name.parse::<HeaderName>().is_ok() && value.parse::<HeaderValue>().is_ok())
                .then_some((name, value))
        };
        let headers = self
            .list("klamm.lag.notify.headers")
            .map(header)
            .collect::<Option<_>>()
            .ok_or(Problem::WebhookHeaders)?;

        let url = self.text("klamm.lag.notify.url");
        if url.is_empty() {
            return Ok(None);
        }
        let http = HttpClient::new(url, &Properties::new()).map_err(Problem::WebhookUrl)?;
        Ok(Some(Webhook { http, format, headers }))
    }
}

impl ConsoleSettings {
    /// Reads the console's settings from `properties`, and ignores all other keys.
    ///
    /// # Errors
    /// Returns an error that names the invalid key and says what is wrong with it.
    pub fn from_properties(properties: &BTreeMap<String, String>) -> Result<Self, ConsoleSettingsError> {
        let reader = SettingsReader(properties);
        let groups_key = "klamm.lag.notify.groups";
        let interval_ms = reader.ms("klamm.lag.interval.ms")?;
        let base = Base::parse(reader.text("klamm.console.path")).ok_or_else(|| {
            reader.invalid_value(
                "klamm.console.path",
                "a path such as /kafka, which begins with none of the console's own",
            )
        })?;
        let mut settings = Self {
            local_name: validated_name(reader.text("klamm.cluster.name"))?,
            remote_clusters: BTreeMap::new(),
            registries: BTreeMap::new(),
            workers: BTreeMap::new(),
            timing: Timing {
                interval_ms,
                grace_ms: reader.ms("klamm.lag.patience.ms")?.max(3 * interval_ms),
            },
            follows_log: reader.one_of("klamm.lag.commits", &[("auto", true), ("api", false)])?,
            policy: NotificationPolicy {
                status_min: reader
                    .one_of("klamm.lag.notify.min.status", &[("WARN", Status::Warn), ("ERR", Status::Err)])?,
                groups: Regex::new(&format!("^(?s:{})$", reader.text(groups_key)))
                    .map_err(|_| reader.invalid_value(groups_key, "a regular expression"))?,
                repeat_ms: reader.ms("klamm.lag.notify.repeat.ms")?,
            },
            webhook: reader.webhook()?,
            oidc: OidcSettings::from_properties(properties, base.as_str()).map_err(Problem::Oidc)?,
            base,
        };

        let local_name = reader.text("klamm.cluster.name");
        let mut clusters = reader.properties_by_cluster()?;
        let local = clusters.remove(local_name).unwrap_or_default();
        if let Some((key, _)) = local.iter().find(|(key, _)| {
            !["schema.registry.", "basic.auth.", "bearer.auth.", URL_KEY]
                .iter()
                .any(|prefix| key.starts_with(prefix))
        }) {
            return Err(
                Problem::NotForLocalCluster { cluster: local_name.to_owned(), key: key.to_owned() }.into()
            );
        }

        settings.add_registry(local_name, &local)?;
        settings.add_worker(local_name, &local)?;
        clusters
            .into_iter()
            .try_for_each(|(name, properties)| settings.add_cluster(Some(name), properties))?;
        Ok(settings)
    }

    /// Checks that `key` is a console setting. This is for callers that accept no other settings.
    ///
    /// # Errors
    /// Fails if the key is unknown. The message suggests the most similar key.
    pub fn check_key(key: &str) -> Result<(), ConsoleSettingsError> {
        match klamm_util::nearest::nearest_key(
            key,
            KEYS.iter().chain(&oidc::KEYS).map(|(name, _)| *name).chain(PortSettings::KEYS),
        ) {
            nearest if nearest == Some(key) || key.starts_with("klamm.cluster.") => Ok(()),
            Some(nearest) => Err(Problem::MisspeltKey { key: key.to_owned(), nearest }.into()),
            None => Err(Problem::UnknownKey(key.to_owned()).into()),
        }
    }

    /// Adds a cluster to monitor. Its name defaults to `klamm.cluster.name`.
    ///
    /// # Errors
    /// Fails if the name or a property is invalid.
    pub fn add_cluster(
        &mut self,
        name: Option<&str>,
        properties: Properties,
    ) -> Result<(), ConsoleSettingsError> {
        let name = validated_name(name.unwrap_or(&self.local_name))?;
        properties
            .get("bootstrap.servers")
            .ok_or_else(|| Problem::NoBootstrapServers { cluster: name.clone() })?;
        self.add_registry(&name, &properties)?;
        self.add_worker(&name, &properties)?;
        let authenticator = Bootstrap::from(&properties)
            .check()
            .and_then(|_| Authenticator::from_properties(&properties))
            .map_err(|cause| Problem::Client { cluster: name.clone(), cause })?;
        if self.remote_clusters.insert(name.clone(), (properties.into(), authenticator)).is_some() {
            return Err(Problem::DuplicateCluster(name).into());
        }
        Ok(())
    }

    fn add_worker(&mut self, cluster: &str, properties: &Properties) -> Result<(), Problem> {
        let Some(url) = properties.get(URL_KEY).filter(|url| !url.trim().is_empty()) else { return Ok(()) };
        let connection = Bootstrap::from(properties)
            .common()
            .map_err(|cause| Problem::Client { cluster: cluster.to_owned(), cause })?;
        let api = ConnectApi::new(url, connection, WORKER_TIMEOUT)
            .map_err(|cause| Problem::Worker { cluster: cluster.to_owned(), reason: cause.to_string() })?;
        self.workers.insert(cluster.to_owned(), api);
        Ok(())
    }

    fn add_registry(&mut self, cluster: &str, properties: &Properties) -> Result<(), Problem> {
        let Some(url) = properties.get("schema.registry.url").filter(|url| !url.trim().is_empty()) else {
            return Ok(());
        };
        let has = |part| properties.iter().any(|(key, value)| key.contains(part) && !value.trim().is_empty());
        let auth = match properties
            .iter()
            .filter(|(key, _)| key.ends_with("basic.auth.credentials.source"))
            .last()
        {
            Some((_, source)) if source.trim().eq_ignore_ascii_case("SASL_INHERIT") => RegistryAuth::Caller,
            _ if url.contains('@') || ["basic.auth.", "bearer.auth.", "ssl.key"].into_iter().any(has) => {
                RegistryAuth::Configured
            }
            _ => RegistryAuth::Anonymous,
        };
        let remote = RegistryClient::from_url(url, properties)
            .map_err(|cause| Problem::Registry { cluster: cluster.to_owned(), cause })?;
        self.registries.insert(cluster.to_owned(), Registry { client: remote, auth });
        Ok(())
    }

    /// Checks that single sign-on, if it is configured, has a cluster to sign in to.
    ///
    /// # Errors
    /// Fails if no cluster accepts tokens.
    pub fn check_sign_on(&self, local_accepts_token: bool) -> Result<(), ConsoleSettingsError> {
        let is_usable =
            local_accepts_token || self.remote_clusters.values().any(|(_, users)| users.accepts_token());
        if self.oidc.is_none() || is_usable { Ok(()) } else { Err(Problem::NoTokenCluster.into()) }
    }

    /// Returns the names of all clusters except the local one.
    pub fn clusters(&self) -> impl Iterator<Item = &str> {
        self.remote_clusters.keys().map(String::as_str)
    }
}

fn validated_name(name: &str) -> Result<String, Problem> {
    let is_valid = (1..=64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_valid { Ok(name.to_owned()) } else { Err(Problem::InvalidClusterName(name.to_owned())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_key_and_never_show_a_token() {
        let parse = |text: &str| {
            let properties = text
                .split(' ')
                .filter_map(|pair| pair.split_once('='))
                .map(|(key, value)| (format!("klamm.{key}"), value.to_owned()));
            ConsoleSettings::from_properties(&properties.collect())
                .map_or_else(|error| error.to_string(), |settings| settings.clusters().collect())
        };
        assert_eq!(
            parse("clusters=a,a.b cluster.a.bootstrap.servers=x cluster.a.b.bootstrap.servers=y"),
            "aa.b"
        );
        assert!(parse("cluster.a.bootstrap.servers=x").contains("not listed in klamm.clusters"));
        assert!(
            parse("clusters=a cluster.a.bootstrap.servers=x cluster.a.securty.protocol=SSL")
                .contains("did you mean security.protocol")
        );
        for message in ["lag.notify.url=hooks/TOKEN", "lag.notify.headers=TOKEN"].map(parse) {
            assert!(message.starts_with("klamm.lag.notify") && !message.contains("TOKEN"));
        }
    }

    #[test]
    fn defaults_match_the_broker_config_definitions() {
        let definitions =
            include_str!("../../cluster/src/config/definitions/broker.txt").replace("null", "\"\"");
        for (key, default) in KEYS.into_iter().chain(oidc::KEYS) {
            let definition = definitions.lines().find_map(|line| line.strip_prefix(&format!("{key} ")));
            assert_eq!(
                definition.and_then(|line| line.split_whitespace().nth(1)).map(|word| word.trim_matches('"')),
                Some(default),
                "{key}"
            );
        }
    }
}
