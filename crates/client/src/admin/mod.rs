//! The admin client, which manages topics, groups, configuration, ACLs and the cluster itself.
//!
//! Start with [`Admin`]. A call sends one request to each broker that it concerns. A call that takes several
//! items returns an [`AdminResults`], which holds a separate result for every item.
//!
//! The body of an `async fn` is compiled again in every crate that awaits it. Each public method therefore only converts
//! its arguments and awaits a private, non-generic function that returns a boxed future, which is compiled once, here.

mod acls;
#[cfg(feature = "wire")]
mod batches;
mod cluster;
mod conditions;
mod configs;
mod fetch;
mod groups;
mod items;
#[cfg(feature = "wire")]
pub(crate) mod mirroring;
mod nodes;
mod operations;
mod quotas;
#[cfg(feature = "wire")]
mod repairs;
#[cfg(feature = "wire")]
mod replica_reads;
mod replicas;
mod results;
mod scatter;
mod schedules;
mod share_offsets;
mod tokens;
mod topics;
mod transactions;
#[cfg(feature = "tls")]
mod users;

use std::sync::Arc;

pub use self::acls::{Acl, AclFilter, Operation, PatternType, Permission, ResourceType};
pub use self::cluster::{
    ApiVersion, Broker, ClusterDescription, Feature, Features, Quorum, QuorumReplica, Upgrade,
};
pub use self::conditions::BrokerCondition;
pub use self::configs::{ConfigChange, ConfigEntry, ConfigKind, ConfigResource, ConfigSource};
pub use self::fetch::Fetched;
pub use self::groups::{GroupDescription, GroupListing, GroupMember};
pub use self::nodes::{ControllerEndpoint, RegisteredBroker};
pub use self::quotas::QuotaEntity;
pub use self::replicas::{LogDir, Reassignment, ReplicaSize};
pub use self::results::AdminResults;
pub use self::schedules::ScheduledRecords;
pub use self::share_offsets::ShareOffset;
pub use self::tokens::DelegationToken;
pub use self::topics::{ListedOffset, NewPartitions, NewTopic, PartitionDescription, TopicDescription};
pub use self::transactions::{HangingTransaction, ProducerState, TransactionDescription, TransactionListing};
#[cfg(feature = "tls")]
pub use self::users::{ScramChange, ScramMechanism};
use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::metadata::Address;
use crate::driver::cluster::Cluster;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;

/// The boxed future behind a public method.
type Call<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// A client that inspects and changes a cluster.
///
/// `Admin` is cheap to clone, and clones share their connections.
///
/// # Retries and errors
///
/// Every call retries transient errors until `default.api.timeout.ms` has passed.
///
/// A call that takes several items can fail in two ways. It returns `Err` if no broker responded, or if no
/// broker supports the API. Otherwise it returns an [`AdminResults`], in which individual items may still have
/// failed. Call [`AdminResults::all`] to treat any failed item as an error.
///
/// # Examples
///
/// ```no_run
/// use klamm_client::{Admin, Error, NewTopic};
///
/// async fn create_orders(address: &str) -> Result<(), Error> {
///     let admin = Admin::connect(address).await?;
///     let results = admin.create_topics([NewTopic::new("orders").partitions(3)]).await?;
///     results.all()?;
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) cluster: Arc<Cluster>,
    /// The time that a call may take in addition to the configured timeouts.
    extra_timeout_ms: u64,
    /// The time after which a call fails even if the configured timeouts are longer.
    time_limit_ms: u64,
    /// The broker that is taken to lead every partition. With it, nothing is retried.
    leader: Option<Address>,
    /// Whether changes of group offsets are marked as a mirror's.
    is_mirror: bool,
}

impl Admin {
    /// Connects to a cluster and fetches its metadata.
    ///
    /// `to` is an address, a set of [`Properties`](crate::Properties), or a reference to another client. See
    /// [`Bootstrap`].
    ///
    /// With `bootstrap.controllers` in place of `bootstrap.servers`, the client connects to the controllers. They serve only
    /// the calls for the quorum, features, configuration, ACLs and the membership of the cluster.
    ///
    /// The properties of producers and consumers are ignored, including `isolation.level`. Use
    /// [`stable_offsets`](Self::stable_offsets) to find where a partition's committed records end.
    ///
    /// # Errors
    ///
    /// Fails if a property is invalid, if no broker responds, or if the TLS handshake or authentication
    /// fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let admin = Admin::connect("localhost:9092").await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(to: impl Into<Bootstrap>) -> Result<Self, Error> {
        let to = to.into();
        let values = to.values(Role::Any)?;
        to.connect(values).await.map(Self::from_cluster)
    }

    pub(crate) fn from_cluster(cluster: Arc<Cluster>) -> Self {
        Self { cluster, extra_timeout_ms: 0, time_limit_ms: u64::MAX, leader: None, is_mirror: false }
    }

    /// Returns a handle on the same connections whose calls may take `extra` longer than `request.timeout.ms`
    /// and `default.api.timeout.ms` allow.
    ///
    /// Use it for calls with large responses, such as [`fetch`](Self::fetch), if the timeouts are short.
    #[must_use]
    pub fn with_extra_timeout(&self, extra: std::time::Duration) -> Self {
        let extra_timeout_ms = u32::try_from(extra.as_millis()).unwrap_or(u32::MAX).into();
        Self { extra_timeout_ms, ..self.clone() }
    }

    /// Returns a handle on the same connections whose calls fail after `limit_ms`. This is not covered by semver.
    #[cfg(feature = "wire")]
    #[must_use]
    pub fn with_time_limit(&self, limit_ms: u64) -> Self {
        Self { time_limit_ms: limit_ms, ..self.clone() }
    }

    /// Returns a handle whose calls the broker validates but does not carry out.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let topic = NewTopic::new("orders").replication_factor(3);
    /// let is_possible = admin.dry_run().create_topics([topic]).await?.one().is_ok();
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn dry_run(&self) -> DryRun<'_> {
        DryRun(self)
    }
}

/// The calls of [`Admin`] that a broker can validate without carrying them out.
///
/// Created by [`Admin::dry_run`].
#[derive(Clone, Copy, Debug)]
pub struct DryRun<'a>(&'a Admin);

impl From<&Admin> for Bootstrap {
    fn from(admin: &Admin) -> Self {
        Self::from_cluster(&admin.cluster)
    }
}

/// Defines an enum for a protocol code, which is displayed and parsed with Kafka's names.
macro_rules! coded {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $code:literal $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum $name {
            /// A code that this client does not know.
            Unknown = 0,
            $(#[doc = concat!("Kafka's `", $text, "`.")] $variant = $code,)*
        }

        impl $name {
            /// All variants except `Unknown`.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub(super) fn of(code: i8) -> Self {
                Self::ALL.iter().copied().find(|variant| *variant as i8 == code).unwrap_or(Self::Unknown)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(match self { Self::Unknown => "UNKNOWN", $(Self::$variant => $text,)* })
            }
        }

        /// Parses Kafka's name, ignoring case, `_` and `-`.
        impl std::str::FromStr for $name {
            type Err = Error;

            fn from_str(text: &str) -> Result<Self, Error> {
                let plain = |text: &str| text.replace(['_', '-'], "").to_lowercase();
                let found = Self::ALL.iter().copied().find(|variant| plain(&variant.to_string()) == plain(text));
                found.ok_or_else(|| Error::Invalid(format!("allowed: {}", [$($text),*].join(", ").replace('_', "-").to_lowercase())))
            }
        }
    };
}
use coded;

fn owned_names(names: impl IntoIterator<Item: AsRef<str>>) -> Vec<String> {
    names.into_iter().map(|name| name.as_ref().to_owned()).collect()
}

/// Converts a negative number, which the protocol uses for "none", to `None`.
fn non_negative<T: PartialOrd + Default>(number: T) -> Option<T> {
    Some(number).filter(|number| *number >= T::default())
}
