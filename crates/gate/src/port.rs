//! What an address allows before anybody has logged in.
//!
//! **Invariant:** an upgrade opens nothing. Many listen on an outside address for `/metrics` alone.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::http::{HeaderMap, header};
use klamm_security::rustls::ServerConfig;

use crate::door::{Door, names_loopback, without_port};
use crate::tls::Tls;

/// The other end of a request's socket, as an extension of the request. No header is believed about that.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub IpAddr);

/// `klamm.console.anonymous`: what is open to whoever reaches the port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anonymous {
    /// Nothing beyond loopback.
    #[default]
    None,
    /// The names and the lag of all groups and topics, also of clusters with logins.
    Lag,
    /// That, and all that a cluster without logins shows; nothing can be changed, on loopback neither.
    Read,
    /// That, with changes.
    Full,
}

/// The settings that all HTTP ports of a process share.
#[derive(Clone, Default)]
pub struct Rules {
    /// See there.
    pub anonymous: Anonymous,
    hosts: Vec<String>,
    allows_plaintext: bool,
    tls: Option<Arc<Tls>>,
}

/// An address with those rules.
#[derive(Clone)]
pub struct Port {
    /// Where it listens.
    pub address: SocketAddr,
    /// How.
    pub rules: Rules,
}

/// What can be done with one cluster at one port, as far as the cluster itself allows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Nothing; with the reason and the key to set.
    Closed(&'static str),
    /// It can be looked at.
    ReadOnly,
    /// It can be changed too.
    Full,
}

impl Rules {
    /// All that it reads.
    pub const KEYS: [&str; 6] = [
        "klamm.console.anonymous",
        "klamm.http.hosts",
        "klamm.http.allow.plaintext",
        "klamm.http.ssl.keystore.location",
        "klamm.http.ssl.keystore.password",
        "klamm.http.ssl.key.password",
    ];

    /// Reads its keys among `given`, and opens the key store.
    ///
    /// # Errors
    /// The key, and what is wrong with it.
    pub fn of(given: &BTreeMap<String, String>) -> Result<Self, String> {
        let [anonymous, hosts, plaintext, store, store_password, key_password] = Self::KEYS;
        let get = |key| given.get(key).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
        let one_of = |key, all: &[&str]| {
            let Some(value) = get(key) else { return Ok(0) };
            all.iter()
                .position(|it| it.eq_ignore_ascii_case(&value))
                .ok_or_else(|| format!("{key}: {value:?} is not allowed; allowed: {}", all.join(", ")))
        };
        let tls =
            get(store).map(|path| Tls::open(path, get(store_password), get(key_password)).map(Arc::new));
        Ok(Self {
            anonymous: [Anonymous::None, Anonymous::Lag, Anonymous::Read, Anonymous::Full]
                [one_of(anonymous, &["none", "lag", "read", "full"])?],
            hosts: get(hosts)
                .iter()
                .flat_map(|all| all.split(','))
                .map(|it| it.trim().to_lowercase())
                .filter(|it| !it.is_empty())
                .collect(),
            allows_plaintext: one_of(plaintext, &["false", "true"])? == 1,
            tls: tls.transpose().map_err(|why| format!("{store}: {why}"))?,
        })
    }

    /// Whether the port itself speaks TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// For the next connection, with a renewed certificate if there is one. May block.
    #[must_use]
    pub fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.as_ref().map(|tls| tls.in_force())
    }
}

impl Port {
    /// `http://HOST:PORT`, for people: with the first of `klamm.http.hosts`.
    #[must_use]
    pub fn url(&self) -> String {
        let scheme = if self.rules.has_tls() { "https" } else { "http" };
        match self.rules.hosts.first() {
            Some(host) if host.contains(':') => format!("{scheme}://{host}"),
            Some(host) => format!("{scheme}://{host}:{}", self.address.port()),
            None => format!("{scheme}://{}", self.address),
        }
    }

    /// For the cluster behind `door`.
    #[must_use]
    pub fn admission(&self, door: &Door) -> Admission {
        let (is_loopback, rules) = (self.address.ip().is_loopback(), &self.rules);
        match rules.anonymous {
            Anonymous::None | Anonymous::Lag if door.wants().certificate => Admission::Closed(
                "closed, as the cluster wants a client certificate, which no visitor can bring; klamm.console.anonymous=read or full lends all visitors the configured one, if there is any",
            ),
            _ if door.wants().cleartext => Admission::Closed(
                "closed, as passwords would go to the cluster as they are; reach it by SASL_SSL or with SCRAM",
            ),
            _ if door.needs_login() && (is_loopback || rules.has_tls() || rules.allows_plaintext) => {
                Admission::Full
            }
            _ if door.needs_login() => Admission::Closed(
                "closed, as passwords would come here as they are; set klamm.http.ssl.keystore.location, or behind a proxy with TLS klamm.http.allow.plaintext=true",
            ),
            Anonymous::Read => Admission::ReadOnly,
            Anonymous::None | Anonymous::Lag if !is_loopback => Admission::Closed(
                "closed, as this port is not on loopback and nobody logs in; klamm.console.anonymous=read or full opens it to all",
            ),
            _ => Admission::Full,
        }
    }

    /// Whether `Host` is a name of this port: any web page can have a browser ask it under a name that the page's owner
    /// points here. An outside address takes all names unless some are configured.
    #[must_use]
    pub fn is_own_host(&self, headers: &HeaderMap) -> bool {
        let (host, hosts) =
            (text(headers, header::HOST.as_str()).unwrap_or_default().to_lowercase(), &self.rules.hosts);
        // A proxy that was put there for `/metrics` writes loopback's name for all the world.
        if hosts.is_empty()
            && self.address.ip().is_loopback()
            && ["forwarded", "x-forwarded-for", "x-real-ip"].iter().any(|name| headers.contains_key(*name))
        {
            return false;
        }
        let name = without_port(&host);
        names_loopback(&host)
            || hosts.iter().any(|it| *it == name || *it == host)
            || !self.address.ip().is_loopback() && (hosts.is_empty() || name.parse::<IpAddr>().is_ok())
    }

    /// False for what a browser sends on behalf of another site, or another port of this machine.
    #[must_use]
    pub fn is_own_origin(&self, headers: &HeaderMap) -> bool {
        let is_own = |(_, origin): (&str, &str)| {
            self.rules
                .hosts
                .iter()
                .map(String::as_str)
                .chain(text(headers, "host"))
                .any(|host| host.eq_ignore_ascii_case(origin))
        };
        matches!(text(headers, "sec-fetch-site"), None | Some("same-origin" | "none"))
            && text(headers, "origin").is_none_or(|origin| origin.split_once("://").is_some_and(is_own))
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use klamm_client::Properties;

    use super::*;

    fn port(ip: &str, setting: &str) -> Port {
        let given = setting.split_once('=').map(|(key, value)| (format!("klamm.{key}"), value.to_owned()));
        Port {
            address: (ip.parse::<IpAddr>().unwrap(), 80).into(),
            rules: Rules::of(&given.into_iter().collect()).unwrap(),
        }
    }

    #[test]
    fn nothing_is_open_that_was_not_asked_for() {
        let (scram, plain) = (
            "security.protocol=sasl_plaintext\nsasl.mechanisms=SCRAM-SHA-256",
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN",
        );
        for (ip, setting, cluster, expected) in [
            ("::1", "", "", "Full"),
            ("::1", "console.anonymous=read", "", "ReadOnly"),
            ("::1", "", scram, "Full"),
            ("::1", "", plain, "go to the cluster"),
            ("::1", "", "security.protocol=SSL\nssl.key.pem=x", "certificate"),
            ("0.0.0.0", "", "", "not on loopback"),
            ("0.0.0.0", "console.anonymous=lag", "", "not on loopback"),
            ("0.0.0.0", "http.allow.plaintext=true", "", "not on loopback"),
            ("0.0.0.0", "console.anonymous=full", "", "Full"),
            ("0.0.0.0", "console.anonymous=full", scram, "come here"),
            ("0.0.0.0", "http.allow.plaintext=true", scram, "Full"),
        ] {
            let door =
                Door::to(&Properties::parse("", cluster.as_bytes()).unwrap().set("bootstrap.servers", "k:1"))
                    .unwrap();
            assert!(
                format!("{:?}", port(ip, setting).admission(&door)).contains(expected),
                "{ip} {setting} {cluster}"
            );
        }
    }

    #[test]
    fn a_proxy_must_be_named() {
        let headers = [("host", "localhost"), ("x-forwarded-for", "10.0.0.1")]
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .into_iter()
            .collect();
        assert_eq!(
            ["", "http.hosts=a"].map(|setting| port("::1", setting).is_own_host(&headers)),
            [false, true]
        );
    }

    #[test]
    fn other_sites_and_other_ports_are_foreign() {
        for (headers, is_own) in [
            ("host=localhost:80", true),
            ("host=[::1]:80 origin=http://[::1]:80 sec-fetch-site=same-origin", true),
            ("host=127.0.0.1:80 origin=https://proxy.example", true),
            ("host=localhost.example", false),
            ("host=localhost:80 origin=http://localhost:81", false),
            ("host=localhost:80 origin=null", false),
            ("host=localhost:80 sec-fetch-site=same-site", false),
        ] {
            let pairs = headers.split(' ').filter_map(|it| it.split_once('='));
            let all = pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            let port = port("127.0.0.1", "http.hosts=proxy.example");
            assert_eq!(port.is_own_host(&all) && port.is_own_origin(&all), is_own, "{headers}");
        }
    }
}
