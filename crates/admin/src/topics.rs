//! The topics in which a cluster or one of its services keeps its own state, and what depends on each.

use futures_util::future::select_ok;
use klamm_client::Admin;
use klamm_client::admin::{ConfigKind, ConfigResource, TopicDescription};
use klamm_protocol::topics::{
    OFFSETS_TOPIC, REMOTE_LOG_METADATA_TOPIC, SCHEMAS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_TOPIC,
};

const REGISTRY_TOPIC_SETTING: &str = "klamm.registry.topic";

/// What a topic holds, if that is more than an application's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The offsets and members of groups.
    Groups,
    /// The state of transactions.
    Transactions,
    /// The progress of share groups.
    Queues,
    /// The list of remote segments.
    RemoteSegments,
    /// The schemas of the registry.
    Schemas,
    /// Judging by its name, the schemas of another registry.
    LikelySchemas,
    /// Judging by its name, the connectors of Kafka Connect.
    LikelyConnectors,
    /// Judging by its name, the positions of source connectors.
    LikelySourceOffsets,
}

/// Knows the role of each topic of one cluster. The default knows only the usual names.
#[derive(Clone, Debug, Default)]
pub struct Roles {
    registry_topic: Option<String>,
    /// The beginnings that `-configs`, `-offsets` and `-status` all follow in a topic's name.
    connect_prefixes: Vec<String>,
}

/// Returns whether the brokers own a topic. Applications' topics can begin with two underscores too, such as Debezium's.
#[must_use]
pub fn is_internal(topic: &TopicDescription) -> bool {
    topic.is_internal || Roles::default().of(&topic.name).is_some_and(Role::is_internal)
}

impl Roles {
    /// Asks the brokers for the name of their registry's topic, and takes the first reply. If none tells, only the usual names are known.
    pub async fn fetch(admin: &Admin) -> Self {
        let ask = async |broker: i32| {
            let resource = ConfigResource::new(ConfigKind::Broker, broker);
            admin.describe_config_keys(vec![resource], &[REGISTRY_TOPIC_SETTING]).await?.one()
        };

        let brokers = admin.describe_cluster().await.map(|cluster| cluster.brokers).unwrap_or_default();
        if brokers.is_empty() {
            return Self::default();
        }
        let reply = select_ok(Vec::from_iter(brokers.iter().map(|broker| Box::pin(ask(broker.id))))).await;
        let topics = admin.list_topics().await.unwrap_or_default();
        let is_complete = |prefix: &&str| {
            ["offsets", "status"].iter().all(|end| topics.contains_key(&format!("{prefix}-{end}")))
        };
        let prefixes = topics.keys().filter_map(|name| name.strip_suffix("-configs")).filter(is_complete);
        Self {
            connect_prefixes: prefixes.map(str::to_owned).collect(),
            registry_topic: reply
                .ok()
                .and_then(|(mut entries, _)| entries.remove(REGISTRY_TOPIC_SETTING)?.value),
        }
    }

    /// Returns `None` for an ordinary topic.
    #[must_use]
    pub fn of(&self, topic: &str) -> Option<Role> {
        let is_connects = |end: &str| {
            let prefix = topic.strip_suffix(end).unwrap_or_default();
            prefix.ends_with("connect") || self.connect_prefixes.iter().any(|known| known == prefix)
        };
        Some(match topic {
            OFFSETS_TOPIC => Role::Groups,
            TRANSACTION_TOPIC => Role::Transactions,
            SHARE_STATE_TOPIC => Role::Queues,
            REMOTE_LOG_METADATA_TOPIC => Role::RemoteSegments,
            _ if topic == SCHEMAS_TOPIC || self.registry_topic.as_deref() == Some(topic) => Role::Schemas,
            _ if topic.starts_with('_') && topic.contains("schemas") => Role::LikelySchemas,
            _ if is_connects("-configs") => Role::LikelyConnectors,
            _ if is_connects("-offsets") => Role::LikelySourceOffsets,
            _ => return None,
        })
    }
}

impl Role {
    /// Returns whether only the brokers create and write the topic.
    #[must_use]
    pub fn is_internal(self) -> bool {
        matches!(self, Self::Groups | Self::Transactions | Self::Queues | Self::RemoteSegments)
    }

    /// Returns whether the topic never gets more partitions.
    #[must_use]
    pub fn is_protected(self) -> bool {
        self.is_internal() || self == Self::Schemas
    }

    /// Says what happens without the topic's records.
    #[must_use]
    pub fn loss(self) -> &'static str {
        match self {
            Self::Groups => "it holds the offsets of all groups, which would then skip or repeat records",
            Self::Transactions => "it holds the state of all transactions, and open ones would then hang",
            Self::Queues => {
                "it holds the progress of all share groups, which would then skip or repeat records"
            }
            Self::RemoteSegments => "it lists all remote segments, whose records could then not be read",
            Self::Schemas => {
                "it holds the registry's schemas, without which no record that refers to one can be decoded"
            }
            Self::LikelySchemas => {
                "it may hold a registry's schemas, without which no record that refers to one can be decoded"
            }
            Self::LikelyConnectors => "Kafka Connect may keep all its connectors in it",
            Self::LikelySourceOffsets => {
                "it may hold the positions of source connectors, which would then skip or repeat changes"
            }
        }
    }

    /// Says what happens if the topic gets more partitions.
    #[must_use]
    pub fn growth(self) -> &'static str {
        match self {
            Self::Schemas | Self::LikelySchemas => {
                "a schema registry stops if its topic has several partitions"
            }
            Self::LikelyConnectors => "Kafka Connect stops if its config topic has several partitions",
            Self::LikelySourceOffsets => "source connectors could then resume from old positions",
            _ => "the brokers would no longer find their state in it",
        }
    }
}
