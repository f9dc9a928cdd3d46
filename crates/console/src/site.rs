//! The state that all routes share: the HTTP listener's settings and, for each cluster, its lag, its
//! authenticator and its caches.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use klamm_admin::cluster::nodes::Nodes;
use klamm_admin::connect::ConnectApi;
use klamm_client::Error;
use klamm_http::{Admission, Anonymous, Authenticator, Credential, Port, Signer, Slots};
use klamm_registry::RegistryClient;

use crate::lag::cluster::ClusterLag;
use crate::monitor::SharedLag;
use crate::oidc::Provider;
use crate::page::link::Base;
use crate::snapshot::cache::UserCache;
use crate::snapshot::rows::ClusterSnapshot;

/// The limit on concurrent requests. Limits apply per cluster, so an unresponsive cluster does not affect the
/// others. One user can take half of each limit.
const REQUESTS_MAX: usize = 64;
/// The limit on concurrent requests that read records. Each may hold a batch of the maximum size.
const READERS_MAX: usize = 4;
/// The limit on concurrent sign-ins through the identity provider.
pub(crate) const SIGN_ONS_MAX: usize = 32;

/// Returns the names and values that the home page shows about this node.
pub type NodeInfo = Box<dyn Fn() -> Vec<(&'static str, String)> + Send + Sync>;

pub(crate) struct Site {
    pub(crate) port: Port,
    pub(crate) base: Base,
    pub(crate) clusters: BTreeMap<String, Cluster>,
    /// Set if the console runs inside a broker.
    pub(crate) node_info: Option<NodeInfo>,
    pub(crate) is_private: bool,
    pub(crate) is_monitoring: bool,
    pub(crate) failed_notifications: Arc<AtomicU64>,
    pub(crate) signer: Signer,
    /// Set if single sign-on is configured.
    pub(crate) provider: Option<Arc<Provider>>,
    pub(crate) sign_ons: Slots,
}

pub(crate) struct Cluster {
    pub(crate) lag: SharedLag,
    pub(crate) authenticator: Authenticator,
    /// Whether a user may have fewer permissions than the monitor, so that the monitor's data must be
    /// filtered.
    pub(crate) needs_filtering: bool,
    pub(crate) registry: Option<Registry>,
    pub(crate) connect: Option<ConnectApi>,
    pub(crate) nodes: UserCache<Result<Nodes, Error>>,
    pub(crate) snapshots: UserCache<ClusterSnapshot>,
    pub(crate) filtered_lags: UserCache<ClusterLag>,
    pub(crate) requests: Slots,
    pub(crate) readers: Slots,
    pub(crate) downloads: Slots,
}

#[derive(Clone)]
pub(crate) struct Registry {
    pub(crate) client: RegistryClient,
    pub(crate) auth: RegistryAuth,
}

/// The credentials that are used for requests to a schema registry.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RegistryAuth {
    /// The credentials of the console user.
    Caller,
    /// The credentials from the settings. They belong to the console and not to the user, so they are used
    /// only for reading.
    Configured,
    Anonymous,
}

impl Cluster {
    pub(crate) fn new(
        lag: SharedLag,
        authenticator: Authenticator,
        needs_filtering: bool,
        registry: Option<Registry>,
        connect: Option<ConnectApi>,
    ) -> Self {
        Self {
            lag,
            authenticator,
            needs_filtering,
            registry,
            connect,
            nodes: UserCache::new(false, |_| 0),
            snapshots: UserCache::new(true, ClusterSnapshot::object_count),
            filtered_lags: UserCache::new(false, |lag| lag.topics.len() + lag.groups.len()),
            requests: Slots::new(REQUESTS_MAX, REQUESTS_MAX / 2),
            readers: Slots::new(READERS_MAX, READERS_MAX / 2),
            downloads: Slots::new(READERS_MAX, READERS_MAX / 2),
        }
    }
}

impl Site {
    /// If the console denies all callers access to every cluster, returns the reason.
    pub(crate) fn closed_reason(&self) -> Option<&'static str> {
        self.clusters.values().map(|cluster| self.closed_reason_for(cluster)).min().flatten()
    }

    pub(crate) fn closed_reason_for(&self, cluster: &Cluster) -> Option<&'static str> {
        if let Admission::Closed(reason) = self.port.admission(&cluster.authenticator) {
            Some(reason)
        } else {
            None
        }
    }

    pub(crate) fn offers_sign_on(&self, cluster: &Cluster) -> bool {
        self.provider.is_some()
            && cluster.authenticator.accepts_token()
            && self.closed_reason_for(cluster).is_none()
    }

    pub(crate) fn is_lag_public(&self) -> bool {
        self.port.settings.anonymous >= Anonymous::Lag
    }

    /// If the lag monitor's routes are disabled or deny access to all callers, returns the reason.
    pub(crate) fn lag_closed_reason(&self) -> Option<&'static str> {
        match self.is_monitoring {
            true => self.closed_reason().filter(|_| !self.is_lag_public()).map(|_| {
                "closed, like the console; set klamm.console.anonymous=lag to make only \
                     the lag public"
            }),
            false => Some("disabled by klamm.lag.interval.ms=0"),
        }
    }

    /// Returns the caller's cache key. It includes the IP address, because ACLs can depend on the host.
    pub(crate) fn cache_key(&self, cluster: &Cluster, credential: Option<&Credential>, ip: IpAddr) -> String {
        let ip = ip.to_string();
        match credential.filter(|_| cluster.authenticator.requires_credential()) {
            Some(Credential::Password(user, _)) => self.signer.sign(&["user", user, &ip]),
            Some(Credential::Token(token)) => self.signer.sign(&["token", token, &ip]),
            None if cluster.needs_filtering => ip,
            None => String::new(),
        }
    }
}
