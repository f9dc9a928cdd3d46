//! Cluster-wide information: brokers, API versions, features and the controller quorum.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use klamm_protocol::api_key::ApiKey;
use klamm_protocol::messages::{describe_quorum, metadata, unregister_broker, update_features};
use klamm_protocol::topics::METADATA_TOPIC;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::scatter::{Route, metadata_request};
use super::{Admin, AdminResults, Call, DryRun, non_negative};
use crate::core::api::{api_versions_request, controllers_as_metadata, controllers_request};
use crate::error::Error;

/// A cluster's ID and brokers, as returned by [`Admin::describe_cluster`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterDescription {
    /// The cluster ID.
    pub cluster_id: String,
    /// The live brokers, sorted by ID.
    pub brokers: Vec<Broker>,
}

/// A broker and the address at which clients reach it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Broker {
    /// The broker's `node.id`.
    pub id: i32,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: i32,
    /// The broker's `broker.rack`, if it has one.
    pub rack: Option<String>,
}

/// The versions of one API that a broker and this client support.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ApiVersion {
    /// The API key.
    pub key: i16,
    /// Kafka's name for the API, or `UNKNOWN`.
    pub name: &'static str,
    /// The versions that the broker supports, or `None` if it does not serve the API.
    pub served: Option<RangeInclusive<i16>>,
    /// The versions that this client can encode and decode, or `None` if it does not know the API.
    pub known: Option<RangeInclusive<i16>>,
}

/// The cluster's features (KIP-584).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Features {
    /// The features, by name.
    pub features: BTreeMap<String, Feature>,
    /// The epoch of the metadata that the feature levels come from.
    pub epoch: Option<i64>,
}

/// One feature, such as `metadata.version`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Feature {
    /// The levels that the responding broker supports.
    pub supported: RangeInclusive<i16>,
    /// The cluster's finalized level. Level 0 means that the feature is disabled.
    pub level: i16,
}

/// The direction in which [`Admin::update_features`] may change a feature's level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// Allows only an upgrade.
    Up = 1,
    /// Allows a downgrade that loses no metadata.
    SafeDown = 2,
    /// Allows a downgrade even if it loses metadata.
    UnsafeDown = 3,
}

/// The state of the controller quorum and of the nodes that replicate its metadata log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Quorum {
    /// The node ID of the quorum leader.
    pub leader_id: i32,
    /// The current leader epoch.
    pub leader_epoch: i32,
    /// The offset up to which the metadata log is committed.
    pub high_watermark: i64,
    /// The controllers that vote in the quorum.
    pub voters: Vec<QuorumReplica>,
    /// The nodes that replicate the log but do not vote.
    pub observers: Vec<QuorumReplica>,
}

/// A node with a copy of the metadata log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QuorumReplica {
    /// The node's `node.id`.
    pub id: i32,
    /// The directory ID, as Kafka's tools print it. In a static quorum it consists only of `A`s.
    pub directory_id: String,
    /// The end offset of the node's copy of the log.
    pub log_end_offset: i64,
    /// When the node last fetched from the leader, in milliseconds since the Unix epoch.
    pub last_fetch_ms: Option<i64>,
    /// When the node was last caught up with the leader, in milliseconds since the Unix epoch.
    pub last_caught_up_ms: Option<i64>,
    /// The node's listeners, each in the form `CONTROLLER://host:port`.
    pub endpoints: Vec<String>,
}

type FeatureLevels = BTreeMap<String, (i16, Upgrade)>;

impl Admin {
    /// Returns the cluster's ID and its live brokers. With `bootstrap.controllers`, it lists the controllers instead.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// for broker in admin.describe_cluster().await?.brokers {
    ///     println!("broker {} is on {}", broker.id, broker.host);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn describe_cluster(&self) -> Result<ClusterDescription, Error> {
        self.describe_cluster_boxed().await
    }

    fn describe_cluster_boxed(&self) -> Call<'_, ClusterDescription> {
        Box::pin(async move {
            let read = |mut response: metadata::MetadataResponse| {
                response.brokers.shared_sort_by_key(|broker| broker.node_id);
                let brokers = response.brokers.iter().map(|broker| Broker {
                    id: broker.node_id,
                    host: broker.host.to_string(),
                    port: broker.port,
                    rack: broker.rack.as_ref().map(String::from),
                });
                Error::check(response.error_code, "the cluster", None)?;
                Ok(ClusterDescription {
                    cluster_id: response.cluster_id.unwrap_or_default().to_string(),
                    brokers: brokers.collect(),
                })
            };

            if self.cluster.values.addresses_controllers() {
                self.call_one(Route::Any, controllers_request(), |response| {
                    read(controllers_as_metadata(response)?)
                })
                .await
            } else {
                self.call_one(Route::Any, metadata_request([""; 0]), read).await
            }
        })
    }

    /// Returns the API versions of each broker, keyed by broker ID.
    ///
    /// A broker's list is sorted by API key. It contains the APIs that the broker serves, and also the broker
    /// APIs that it does not serve.
    pub async fn api_versions(&self) -> Result<AdminResults<i32, Vec<ApiVersion>>, Error> {
        self.api_versions_boxed().await
    }

    fn api_versions_boxed(&self) -> Call<'_, AdminResults<i32, Vec<ApiVersion>>> {
        Box::pin(async move {
            self.call_all_brokers(api_versions_request(), |id, response| {
                let mut served: BTreeMap<_, _> = ApiKey::ALL
                    .iter()
                    .filter(|api| api.is_for_brokers())
                    .map(|api| (api.code(), None))
                    .collect_ordered();
                served.extend(
                    response
                        .api_keys
                        .iter()
                        .map(|api| (api.api_key, Some(api.min_version..=api.max_version))),
                );

                let versions = served.into_iter().map(|(key, served)| {
                    let api = ApiKey::from_code(key);
                    ApiVersion {
                        key,
                        name: api.map_or("UNKNOWN", ApiKey::name),
                        served,
                        known: api.map(ApiKey::versions),
                    }
                });
                Error::check(response.error_code, id, None)?;
                Ok(versions.collect())
            })
            .await
        })
    }

    /// Returns the cluster's features and their levels.
    pub async fn describe_features(&self) -> Result<Features, Error> {
        self.describe_features_boxed().await
    }

    fn describe_features_boxed(&self) -> Call<'_, Features> {
        Box::pin(async move {
            self.call_one(Route::Any, api_versions_request(), |response| {
                let level = |name| {
                    response
                        .finalized_features
                        .iter()
                        .find(|finalized| &finalized.name == name)
                        .map_or(0, |finalized| finalized.max_version_level)
                };
                let features = response.supported_features.iter().map(|feature| {
                    (
                        feature.name.to_string(),
                        Feature {
                            supported: feature.min_version..=feature.max_version,
                            level: level(&feature.name),
                        },
                    )
                });
                Error::check(response.error_code, "features", None)?;
                Ok(Features {
                    features: features.collect_ordered(),
                    epoch: non_negative(response.finalized_features_epoch),
                })
            })
            .await
        })
    }

    /// Sets the levels of features.
    ///
    /// `levels` maps a feature's name to its new level and the direction in which the level may change. Kafka
    /// 4.0 and later apply either all of the updates or none.
    pub async fn update_features(&self, levels: FeatureLevels) -> Result<(), Error> {
        self.update_features_boxed(levels, false).await
    }

    fn update_features_boxed(&self, levels: FeatureLevels, validate_only: bool) -> Call<'_, ()> {
        Box::pin(async move {
            use update_features::*;
            let feature_updates = levels
                .into_iter()
                .map(|(name, (new_level, upgrade))| FeatureUpdateKey {
                    feature: name.into(),
                    max_version_level: new_level,
                    upgrade_type: upgrade as i8,
                    ..Default::default()
                })
                .collect();

            self.call_one(
                Route::Any,
                UpdateFeaturesRequest { timeout_ms: self.timeout_ms(), feature_updates, validate_only },
                |response| {
                    Error::check(response.error_code, "features", response.error_message.as_deref())?;
                    response.results.iter().try_for_each(|result| {
                        Error::check(result.error_code, &result.feature, result.error_message.as_deref())
                    })
                },
            )
            .await
        })
    }

    /// Returns the state of the controller quorum, as its leader sees it.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let quorum = admin.describe_quorum().await?;
    /// println!("node {} leads {} voters", quorum.leader_id, quorum.voters.len());
    /// # Ok(()) }
    /// ```
    pub async fn describe_quorum(&self) -> Result<Quorum, Error> {
        self.describe_quorum_boxed().await
    }

    fn describe_quorum_boxed(&self) -> Call<'_, Quorum> {
        Box::pin(async move {
            use describe_quorum::*;
            let topics = vec![RequestTopicData {
                topic_name: METADATA_TOPIC.into(),
                partitions: vec![Default::default()],
            }];

            self.call_one(Route::Forwarded, DescribeQuorumRequest { topics }, |response| {
                Error::check(response.error_code, "the quorum", response.error_message.as_deref())?;
                let metadata_partition = response
                    .topics
                    .iter()
                    .flat_map(|topic| &topic.partitions)
                    .next()
                    .ok_or_else(|| Error::missing_from_response("the quorum"))?;

                let listeners = |id| {
                    response
                        .nodes
                        .iter()
                        .filter(move |node| node.node_id == id)
                        .flat_map(|node| &node.listeners)
                };
                let replica = |state: &ReplicaState| QuorumReplica {
                    id: state.replica_id,
                    directory_id: state.replica_directory_id.to_string(),
                    log_end_offset: state.log_end_offset,
                    last_fetch_ms: non_negative(state.last_fetch_timestamp),
                    last_caught_up_ms: non_negative(state.last_caught_up_timestamp),
                    endpoints: listeners(state.replica_id)
                        .map(|listener| format!("{}://{}:{}", listener.name, listener.host, listener.port))
                        .collect(),
                };

                let voters = metadata_partition.current_voters.iter().map(replica).collect();
                let observers = metadata_partition.observers.iter().map(replica).collect();
                let quorum = Quorum {
                    leader_id: metadata_partition.leader_id,
                    leader_epoch: metadata_partition.leader_epoch,
                    high_watermark: metadata_partition.high_watermark,
                    voters,
                    observers,
                };
                Error::check(
                    metadata_partition.error_code,
                    "the quorum",
                    metadata_partition.error_message.as_deref(),
                )?;
                Ok(quorum)
            })
            .await
        })
    }

    /// Removes the registration of a broker that has been shut down permanently.
    pub async fn unregister_broker(&self, broker_id: i32) -> Result<(), Error> {
        self.unregister_broker_boxed(broker_id).await
    }

    fn unregister_broker_boxed(&self, broker_id: i32) -> Call<'_, ()> {
        Box::pin(async move {
            self.call_one(Route::Any, unregister_broker::UnregisterBrokerRequest { broker_id }, |response| {
                Error::check(
                    response.error_code,
                    format_args!("broker {broker_id}"),
                    response.error_message.as_deref(),
                )
            })
            .await
        })
    }
}

impl DryRun<'_> {
    /// Validates a call to [`Admin::update_features`] without applying it.
    pub async fn update_features(self, levels: FeatureLevels) -> Result<(), Error> {
        self.0.update_features_boxed(levels, true).await
    }
}
