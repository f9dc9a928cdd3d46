//! The state that all routes share: the port and, for each cluster, its lag, its authenticator and its
//! caches.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use klamm_gate::{Admission, Anonymous, Credential, Door, Port, Seal, Slots};
use klamm_registry::Remote;

use crate::lag::cluster::ClusterLag;
use crate::monitor::Published;
use crate::survey::kept::Kept;
use crate::survey::rows::Survey;

/// The limit on concurrent requests. Limits apply per cluster, so an unresponsive cluster does not affect the
/// others. One user can take half of each limit.
const REQUESTS_MAX: usize = 64;
/// The limit on concurrent requests that read records. Each may hold a batch of the maximum size.
const READERS_MAX: usize = 4;

/// Returns the names and values that the home page shows about this node.
pub type Facts = Box<dyn Fn() -> Vec<(&'static str, String)> + Send + Sync>;

pub(crate) struct Site {
    pub(crate) port: Port,
    pub(crate) clusters: BTreeMap<String, Cluster>,
    /// Set if the console runs inside a broker.
    pub(crate) facts: Option<Facts>,
    pub(crate) watches: bool,
    pub(crate) failed_notices: Arc<AtomicU64>,
    pub(crate) seal: Seal,
}

pub(crate) struct Cluster {
    pub(crate) lag: Published,
    pub(crate) door: Door,
    /// Whether a user may have fewer permissions than the monitor, so that the monitor's data must be
    /// filtered.
    pub(crate) is_cut: bool,
    pub(crate) registry: Option<Registry>,
    pub(crate) surveys: Kept<Survey>,
    pub(crate) cut_lags: Kept<ClusterLag>,
    pub(crate) requests: Slots,
    pub(crate) readers: Slots,
    pub(crate) downloads: Slots,
}

#[derive(Clone)]
pub(crate) struct Registry {
    pub(crate) remote: Remote,
    pub(crate) login: RegistryLogin,
}

/// The credentials that are used for requests to a schema registry.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RegistryLogin {
    /// The credentials of the console user.
    Visitor,
    /// The credentials from the settings. They belong to the console and not to the user, so they are used
    /// only for reading.
    Configured,
    Nobody,
}

impl Cluster {
    pub(crate) fn new(lag: Published, door: Door, is_cut: bool, registry: Option<Registry>) -> Self {
        Self {
            lag,
            door,
            is_cut,
            registry,
            surveys: Kept::new(true),
            cut_lags: Kept::new(false),
            requests: Slots::new(REQUESTS_MAX, REQUESTS_MAX / 2),
            readers: Slots::new(READERS_MAX, READERS_MAX / 2),
            downloads: Slots::new(READERS_MAX, READERS_MAX / 2),
        }
    }
}

impl Site {
    /// If every cluster is closed, returns the reason.
    pub(crate) fn closed(&self) -> Option<&'static str> {
        self.clusters.values().map(|it| self.closed_for(it)).min().flatten()
    }

    pub(crate) fn closed_for(&self, cluster: &Cluster) -> Option<&'static str> {
        if let Admission::Closed(why) = self.port.admission(&cluster.door) { Some(why) } else { None }
    }

    pub(crate) fn is_lag_public(&self) -> bool {
        self.port.rules.anonymous >= Anonymous::Lag
    }

    /// If the lag monitor's routes are closed, returns the reason.
    pub(crate) fn lag_closed(&self) -> Option<&'static str> {
        match self.watches {
            true => self.closed().filter(|_| !self.is_lag_public()).map(|_| {
                "closed because the console is closed; set klamm.console.anonymous=lag to make only \
                     the lag public"
            }),
            false => Some("disabled by klamm.lag.interval.ms=0"),
        }
    }

    /// Returns the caller's cache key. It includes the IP address, because ACLs can depend on the host.
    pub(crate) fn key_of(&self, cluster: &Cluster, credential: Option<&Credential>, ip: IpAddr) -> String {
        let ip = ip.to_string();
        match credential.filter(|_| cluster.door.needs_login()) {
            Some(Credential::Password(user, _)) => self.seal.of(&["user", user, &ip]),
            Some(Credential::Token(token)) => self.seal.of(&["token", token, &ip]),
            None if cluster.is_cut => ip,
            None => String::new(),
        }
    }
}
