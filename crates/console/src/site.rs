//! What all routes share: the port, and for each cluster its monitor, its door and what is kept of it.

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

/// Each is counted by cluster, so that one that hangs takes nothing from the others. One user gets half.
const REQUESTS_MAX: usize = 64;
/// One may hold a batch of the largest size.
const READERS_MAX: usize = 4;

/// Names and values for the first page.
pub type Facts = Box<dyn Fn() -> Vec<(&'static str, String)> + Send + Sync>;

pub(crate) struct Site {
    pub(crate) port: Port,
    pub(crate) clusters: BTreeMap<String, Cluster>,
    /// Of the broker that it runs in.
    pub(crate) facts: Option<Facts>,
    pub(crate) watches: bool,
    pub(crate) failed_notices: Arc<AtomicU64>,
    pub(crate) seal: Seal,
}

pub(crate) struct Cluster {
    pub(crate) lag: Published,
    pub(crate) door: Door,
    /// A visitor may have fewer rights than the monitor.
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

/// As whom a registry is asked.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RegistryLogin {
    Visitor,
    /// As the settings say. That is a power of the console's own, so it is used to read only.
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
    /// Why no cluster is shown, if none is.
    pub(crate) fn closed(&self) -> Option<&'static str> {
        self.clusters.values().map(|it| self.closed_for(it)).min().flatten()
    }

    pub(crate) fn closed_for(&self, cluster: &Cluster) -> Option<&'static str> {
        if let Admission::Closed(why) = self.port.admission(&cluster.door) { Some(why) } else { None }
    }

    pub(crate) fn is_lag_public(&self) -> bool {
        self.port.rules.anonymous >= Anonymous::Lag
    }

    /// The same for the monitor's routes.
    pub(crate) fn lag_closed(&self) -> Option<&'static str> {
        match self.watches {
            true => self
                .closed()
                .filter(|_| !self.is_lag_public())
                .map(|_| "closed as the console is; klamm.console.anonymous=lag opens this alone to all"),
            false => Some("off by klamm.lag.interval.ms=0"),
        }
    }

    /// Under which answers are kept. Rights go by address too.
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
