//! The cluster as a whole: brokers, versions, features, the quorum of controllers.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use klamm_protocol::api_key::ApiKey;
use klamm_protocol::messages::{describe_quorum, unregister_broker, update_features};
use klamm_protocol::ordered::CollectOrdered;

use super::scatter::{Route, item, metadata_of};
use super::{Admin, Call, DryRun, Each, known};
use crate::core::api::greeting;
use crate::error::Error;

/// A cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterDescription {
    /// Its id.
    pub cluster_id: String,
    /// Those that live, by id.
    pub brokers: Vec<Broker>,
}

/// A broker.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Broker {
    /// Its `node.id`.
    pub id: i32,
    /// As it is advertised.
    pub host: String,
    /// As it is advertised.
    pub port: i32,
    /// Its `broker.rack`.
    pub rack: Option<String>,
}

/// One API, as a broker and this client have it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ApiVersion {
    /// Its number.
    pub key: i16,
    /// Kafka's name, or `UNKNOWN`.
    pub name: &'static str,
    /// The broker's versions.
    pub served: Option<RangeInclusive<i16>>,
    /// Those that this client can write and read.
    pub known: Option<RangeInclusive<i16>>,
}

/// The cluster's features (KIP-584).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Features {
    /// By name.
    pub features: BTreeMap<String, Feature>,
    /// Of the metadata that they are from.
    pub epoch: Option<i64>,
}

/// One feature, such as `metadata.version`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Feature {
    /// The levels that the broker which was asked has.
    pub supported: RangeInclusive<i16>,
    /// The cluster's; 0 is off.
    pub level: i16,
}

/// Which way a feature's level may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// Up only.
    Up = 1,
    /// Down, if no metadata is lost.
    SafeDown = 2,
    /// Down, whatever is lost.
    UnsafeDown = 3,
}

/// The controllers, and who follows their log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Quorum {
    /// The one that leads.
    pub leader_id: i32,
    /// Its epoch.
    pub leader_epoch: i32,
    /// How far the log is committed.
    pub high_watermark: i64,
    /// The controllers.
    pub voters: Vec<QuorumReplica>,
    /// The others.
    pub observers: Vec<QuorumReplica>,
}

/// A node with a copy of the metadata log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QuorumReplica {
    /// Its `node.id`.
    pub id: i32,
    /// As Kafka's tools print it; all `A` in a static quorum.
    pub directory_id: String,
    /// How much of the log it has.
    pub log_end_offset: i64,
    /// In milliseconds since 1970.
    pub last_fetch_ms: Option<i64>,
    /// In milliseconds since 1970.
    pub last_caught_up_ms: Option<i64>,
    /// `CONTROLLER://host:port`.
    pub endpoints: Vec<String>,
}

type Levels = BTreeMap<String, (i16, Upgrade)>;

impl Admin {
    /// Its id and its brokers.
    pub async fn describe_cluster(&self) -> Result<ClusterDescription, Error> {
        self.describe_cluster_boxed().await
    }

    fn describe_cluster_boxed(&self) -> Call<'_, ClusterDescription> {
        Box::pin(async move {
            self.one(Route::Any, metadata_of([""; 0]), |mut answer| {
                answer.brokers.sort_by_key(|it| it.node_id);
                let brokers = answer.brokers.iter().map(|it| Broker {
                    id: it.node_id,
                    host: it.host.to_string(),
                    port: it.port,
                    rack: it.rack.as_ref().map(String::from),
                });
                item(
                    "the cluster",
                    answer.error_code,
                    None,
                    ClusterDescription {
                        cluster_id: answer.cluster_id.unwrap_or_default().to_string(),
                        brokers: brokers.collect(),
                    },
                )
                .1
            })
            .await
        })
    }

    /// For each broker all APIs that it serves or that brokers can, by number.
    pub async fn api_versions(&self) -> Result<Each<i32, Vec<ApiVersion>>, Error> {
        self.api_versions_boxed().await
    }

    fn api_versions_boxed(&self) -> Call<'_, Each<i32, Vec<ApiVersion>>> {
        Box::pin(async move {
            self.everywhere(greeting(), |id, answer| {
                let mut served: BTreeMap<_, _> = ApiKey::ALL
                    .iter()
                    .filter(|api| api.is_for_brokers())
                    .map(|api| (api.code(), None))
                    .collect_ordered();
                served.extend(
                    answer.api_keys.iter().map(|it| (it.api_key, Some(it.min_version..=it.max_version))),
                );
                let all = served.into_iter().map(|(key, served)| {
                    let api = ApiKey::from_code(key);
                    ApiVersion {
                        key,
                        name: api.map_or("UNKNOWN", ApiKey::name),
                        served,
                        known: api.map(ApiKey::versions),
                    }
                });
                item(id, answer.error_code, None, all.collect()).1
            })
            .await
        })
    }

    /// The features and their levels.
    pub async fn describe_features(&self) -> Result<Features, Error> {
        self.describe_features_boxed().await
    }

    fn describe_features_boxed(&self) -> Call<'_, Features> {
        Box::pin(async move {
            self.one(Route::Any, greeting(), |answer| {
                let level = |name| {
                    answer
                        .finalized_features
                        .iter()
                        .find(|it| &it.name == name)
                        .map_or(0, |it| it.max_version_level)
                };
                let features = answer.supported_features.iter().map(|it| {
                    (
                        it.name.to_string(),
                        Feature { supported: it.min_version..=it.max_version, level: level(&it.name) },
                    )
                });
                item(
                    "features",
                    answer.error_code,
                    None,
                    Features {
                        features: features.collect_ordered(),
                        epoch: known(answer.finalized_features_epoch),
                    },
                )
                .1
            })
            .await
        })
    }

    /// Sets levels; since Kafka 4.0 all or none.
    pub async fn update_features(&self, levels: Levels) -> Result<(), Error> {
        self.level(levels, false).await
    }

    fn level(&self, levels: Levels, validate_only: bool) -> Call<'_, ()> {
        Box::pin(async move {
            use update_features::*;
            let feature_updates = levels
                .into_iter()
                .map(|(name, (level, way))| FeatureUpdateKey {
                    feature: name.into(),
                    max_version_level: level,
                    upgrade_type: way as i8,
                    ..Default::default()
                })
                .collect();
            self.one(
                Route::Any,
                UpdateFeaturesRequest { timeout_ms: self.timeout_ms(), feature_updates, validate_only },
                |answer| {
                    Error::check(answer.error_code, "features", answer.error_message.as_deref())?;
                    answer.results.iter().try_for_each(|it| {
                        Error::check(it.error_code, &it.feature, it.error_message.as_deref())
                    })
                },
            )
            .await
        })
    }

    /// The quorum, as its leader sees it.
    pub async fn describe_quorum(&self) -> Result<Quorum, Error> {
        self.describe_quorum_boxed().await
    }

    fn describe_quorum_boxed(&self) -> Call<'_, Quorum> {
        Box::pin(async move {
            use describe_quorum::*;
            let topics = vec![RequestTopicData {
                topic_name: "__cluster_metadata".into(),
                partitions: vec![Default::default()],
            }];
            self.one(Route::Any, DescribeQuorumRequest { topics }, |answer| {
                Error::check(answer.error_code, "the quorum", answer.error_message.as_deref())?;
                let own = answer
                    .topics
                    .iter()
                    .flat_map(|it| &it.partitions)
                    .next()
                    .ok_or_else(|| Error::left_out("the quorum"))?;
                let listeners = |id| {
                    answer
                        .nodes
                        .iter()
                        .filter(move |node| node.node_id == id)
                        .flat_map(|node| &node.listeners)
                };
                let replica = |it: &ReplicaState| QuorumReplica {
                    id: it.replica_id,
                    directory_id: it.replica_directory_id.to_string(),
                    log_end_offset: it.log_end_offset,
                    last_fetch_ms: known(it.last_fetch_timestamp),
                    last_caught_up_ms: known(it.last_caught_up_timestamp),
                    endpoints: listeners(it.replica_id)
                        .map(|it| format!("{}://{}:{}", it.name, it.host, it.port))
                        .collect(),
                };
                let [voters, observers] =
                    [&own.current_voters, &own.observers].map(|all| all.iter().map(replica).collect());
                let quorum = Quorum {
                    leader_id: own.leader_id,
                    leader_epoch: own.leader_epoch,
                    high_watermark: own.high_watermark,
                    voters,
                    observers,
                };
                item("the quorum", own.error_code, own.error_message.as_deref(), quorum).1
            })
            .await
        })
    }

    /// Forgets a broker that is gone for good.
    pub async fn unregister_broker(&self, broker_id: i32) -> Result<(), Error> {
        self.unregister_broker_boxed(broker_id).await
    }

    fn unregister_broker_boxed(&self, broker_id: i32) -> Call<'_, ()> {
        Box::pin(async move {
            self.one(Route::Any, unregister_broker::UnregisterBrokerRequest { broker_id }, |answer| {
                Error::check(
                    answer.error_code,
                    format_args!("broker {broker_id}"),
                    answer.error_message.as_deref(),
                )
            })
            .await
        })
    }
}

impl DryRun<'_> {
    /// As [`Admin::update_features`].
    pub async fn update_features(self, levels: Levels) -> Result<(), Error> {
        self.0.level(levels, true).await
    }
}
