//! The keys of the console, out of a server's properties.

use std::collections::BTreeMap;

use axum::http::{HeaderName, HeaderValue};
use klamm_client::wire::Http;
use klamm_client::{Bootstrap, Properties};
use klamm_gate::{Door, Rules};
use klamm_protocol::ordered::CollectOrdered;
use klamm_registry::Remote;
use regex::Regex;

use crate::lag::incident::Policy;
use crate::lag::pair::{Grain, Status};
use crate::site::{Registry, RegistryLogin};

/// With their defaults; the broker's definitions have the same, and say what each means.
const KEYS: [(&str, &str); 11] = [
    ("klamm.cluster.name", "local"),
    ("klamm.clusters", ""),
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

/// What is watched, how, and who is told.
pub struct Settings {
    pub(crate) own_name: String,
    pub(crate) others: BTreeMap<String, (Bootstrap, Door)>,
    /// By cluster, the own one too.
    pub(crate) registries: BTreeMap<String, Registry>,
    /// An interval of 0 is off.
    pub(crate) grain: Grain,
    pub(crate) follows_log: bool,
    pub(crate) policy: Policy,
    pub(crate) webhook: Option<Webhook>,
}

pub(crate) struct Webhook {
    pub(crate) http: Http,
    pub(crate) format: Format,
    pub(crate) headers: Vec<(String, String)>,
}

#[derive(Clone, Copy)]
pub(crate) enum Format {
    Json,
    Slack,
    Alertmanager,
}

struct Given<'a>(&'a BTreeMap<String, String>);

impl Given<'_> {
    fn text(&self, key: &str) -> &str {
        self.0.get(key).map_or(KEYS.iter().find(|it| it.0 == key).map_or("", |it| it.1), |value| value.trim())
    }

    fn list(&self, key: &str) -> impl Iterator<Item = &str> {
        self.text(key).split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    fn refusal(&self, key: &str, allowed: &str) -> String {
        format!("{key}: {:?} is not allowed; allowed: {allowed}", self.text(key))
    }

    fn ms(&self, key: &str) -> Result<i64, String> {
        self.text(key)
            .parse::<u32>()
            .map(i64::from)
            .map_err(|_| self.refusal(key, "a number of milliseconds"))
    }

    fn one_of<T: Copy>(&self, key: &str, all: &[(&str, T)]) -> Result<T, String> {
        let found = all.iter().find(|it| it.0.eq_ignore_ascii_case(self.text(key)));
        found
            .map(|it| it.1)
            .ok_or_else(|| self.refusal(key, &all.iter().map(|it| it.0).collect::<Vec<_>>().join(", ")))
    }

    /// Its messages show neither the URL nor a header: both hold tokens.
    fn webhook(&self) -> Result<Option<Webhook>, String> {
        let format = self.one_of(
            "klamm.lag.notify.format",
            &[("json", Format::Json), ("slack", Format::Slack), ("alertmanager", Format::Alertmanager)],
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
            .ok_or("klamm.lag.notify.headers: write them as NAME: VALUE, NAME: VALUE")?;
        let http = Some(self.text("klamm.lag.notify.url"))
            .filter(|url| !url.is_empty())
            .map(|url| Http::new(url, &Properties::new()));
        Ok(http.transpose().map_err(|error| format!("klamm.lag.notify.url: {error}"))?.map(|http| Webhook {
            http,
            format,
            headers,
        }))
    }
}

impl Settings {
    /// Reads its keys among `given`, and passes over all others.
    ///
    /// # Errors
    /// The key, and what is wrong with it.
    pub fn of(given: &BTreeMap<String, String>) -> Result<Self, String> {
        let (read, groups) = (Given(given), "klamm.lag.notify.groups");
        let interval_ms = read.ms("klamm.lag.interval.ms")?;
        let mut this = Self {
            own_name: checked(read.text("klamm.cluster.name"))?,
            others: BTreeMap::new(),
            registries: BTreeMap::new(),
            grain: Grain { interval_ms, patience_ms: read.ms("klamm.lag.patience.ms")?.max(3 * interval_ms) },
            follows_log: read.one_of("klamm.lag.commits", &[("auto", true), ("api", false)])?,
            policy: Policy {
                status_min: read
                    .one_of("klamm.lag.notify.min.status", &[("WARN", Status::Warn), ("ERR", Status::Err)])?,
                groups: Regex::new(&format!("^(?s:{})$", read.text(groups)))
                    .map_err(|_| read.refusal(groups, "a regular expression"))?,
                repeat_ms: read.ms("klamm.lag.notify.repeat.ms")?,
            },
            webhook: read.webhook()?,
        };
        let mut clusters: BTreeMap<_, _> =
            read.list("klamm.clusters").map(|name| (name, Properties::new())).collect_ordered();
        let own_name = read.text("klamm.cluster.name");
        if clusters.insert(own_name, Properties::new()).is_some() {
            return Err(format!(
                "klamm.clusters: {own_name} is the own cluster's name; see klamm.cluster.name"
            ));
        }
        for (key, value) in given
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix("klamm.cluster.")?, value)))
            .filter(|it| it.0 != "name")
        {
            // From the end, so that `eu.west` comes before `eu`.
            let own = clusters
                .iter_mut()
                .rev()
                .find_map(|(name, all)| Some((key.strip_prefix(*name)?.strip_prefix('.')?, all)));
            let (property, all) =
                own.ok_or_else(|| format!("klamm.cluster.{key}: klamm.clusters does not name its cluster"))?;
            *all = all.clone().set(property, value);
        }
        let own = clusters.remove(own_name).unwrap_or_default();
        if let Some((key, _)) = own.iter().find(|it| {
            !["schema.registry.", "basic.auth.", "bearer.auth."].iter().any(|prefix| it.0.starts_with(prefix))
        }) {
            return Err(format!(
                "klamm.cluster.{own_name}.{key}: for this cluster only a registry is set here, by schema.registry.url"
            ));
        }
        this.add_registry(own_name, &own)?;
        clusters.into_iter().try_for_each(|(name, properties)| this.watch(Some(name), properties))?;
        Ok(this)
    }

    /// For who has no other keys beside these.
    ///
    /// # Errors
    /// It is none of the console's; with the nearest that is.
    pub fn check_key(key: &str) -> Result<(), String> {
        match klamm_protocol::nearest::nearest_key(key, KEYS.iter().map(|it| it.0).chain(Rules::KEYS)) {
            nearest if nearest == Some(key) || key.starts_with("klamm.cluster.") => Ok(()),
            Some(nearest) => Err(format!("{key} is no key of the console; did you mean {nearest}?")),
            None => {
                Err(format!("{key} is no key of the console; a client's properties go into --command-config"))
            }
        }
    }

    /// One more cluster; without a name it has `klamm.cluster.name`.
    ///
    /// # Errors
    /// The name or a property is wrong.
    pub fn watch(&mut self, name: Option<&str>, properties: Properties) -> Result<(), String> {
        let name = checked(name.unwrap_or(&self.own_name))?;
        properties
            .get("bootstrap.servers")
            .ok_or_else(|| format!("cluster {name}: bootstrap.servers is not set"))?;
        self.add_registry(&name, &properties)?;
        let door = Bootstrap::from(&properties)
            .check()
            .and_then(|_| Door::to(&properties))
            .map_err(|error| format!("cluster {name}: {error}"))?;
        self.others
            .insert(name.clone(), (properties.into(), door))
            .map_or(Ok(()), |_| Err(format!("cluster {name} is named twice")))
    }

    fn add_registry(&mut self, cluster: &str, properties: &Properties) -> Result<(), String> {
        let Some(url) = properties.get("schema.registry.url").filter(|it| !it.trim().is_empty()) else {
            return Ok(());
        };
        let has = |part| properties.iter().any(|(key, value)| key.contains(part) && !value.trim().is_empty());
        let login =
            match properties.iter().filter(|it| it.0.ends_with("basic.auth.credentials.source")).last() {
                Some((_, source)) if source.trim().eq_ignore_ascii_case("SASL_INHERIT") => {
                    RegistryLogin::Visitor
                }
                _ if url.contains('@') || ["basic.auth.", "bearer.auth.", "ssl.key"].into_iter().any(has) => {
                    RegistryLogin::Configured
                }
                _ => RegistryLogin::Nobody,
            };
        let remote = Remote::at(url, properties)
            .map_err(|why| format!("cluster {cluster}: schema.registry.url: {why}"))?;
        self.registries.insert(cluster.to_owned(), Registry { remote, login });
        Ok(())
    }

    /// The names of the clusters beside the own.
    pub fn clusters(&self) -> impl Iterator<Item = &str> {
        self.others.keys().map(String::as_str)
    }
}

fn checked(name: &str) -> Result<String, String> {
    let is_plain = (1..=64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain {
        Ok(name.to_owned())
    } else {
        Err(format!("{name:?}: a cluster's name is 1 to 64 of a-z, A-Z, 0-9, '.', '_' and '-'"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_key_is_named_and_no_token_is_shown() {
        let of = |text: &str| {
            let given = text
                .split(' ')
                .filter_map(|it| it.split_once('='))
                .map(|(key, value)| (format!("klamm.{key}"), value.to_owned()));
            Settings::of(&given.collect()).map_or_else(|error| error, |it| it.clusters().collect())
        };
        assert_eq!(
            of("clusters=a,a.b cluster.a.bootstrap.servers=x cluster.a.b.bootstrap.servers=y"),
            "aa.b"
        );
        assert!(of("cluster.a.bootstrap.servers=x").contains("klamm.clusters does not name"));
        assert!(
            of("clusters=a cluster.a.bootstrap.servers=x cluster.a.securty.protocol=SSL")
                .contains("did you mean security.protocol")
        );
        for refusal in ["lag.notify.url=hooks/TOKEN", "lag.notify.headers=TOKEN"].map(of) {
            assert!(refusal.starts_with("klamm.lag.notify") && !refusal.contains("TOKEN"));
        }
    }

    #[test]
    fn the_defaults_are_the_brokers() {
        let definitions =
            include_str!("../../cluster/src/config/definitions/broker.txt").replace("null", "\"\"");
        for (key, default) in KEYS {
            let words = definitions.lines().find_map(|line| line.strip_prefix(&format!("{key} ")));
            assert_eq!(
                words.and_then(|it| it.split_whitespace().nth(1)).map(|it| it.trim_matches('"')),
                Some(default),
                "{key}"
            );
        }
    }
}
