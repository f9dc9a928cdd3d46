//! The resource types that have configs. Each type has its own set of keys.

use super::definition::{
    Definition, Definitions, broker_definition, broker_definitions, client_metrics_definitions,
    group_definitions, topic_definitions,
};

/// The type of resource that a set of configs belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConfigScope {
    /// One topic.
    Topic,
    /// One broker, or all brokers if the name is empty.
    Broker,
    /// One group.
    Group,
    /// One client metrics subscription.
    ClientMetrics,
}

impl ConfigScope {
    /// Returns the config definitions for this resource type.
    pub fn definitions(self) -> &'static Definitions {
        match self {
            Self::Topic => topic_definitions(),
            Self::Broker => broker_definitions(),
            Self::Group => group_definitions(),
            Self::ClientMetrics => client_metrics_definitions(),
        }
    }

    /// Returns the definition of a key. A broker key may have a listener prefix.
    pub fn definition(self, name: &str) -> Option<&'static Definition> {
        match self {
            Self::Broker => broker_definition(name),
            other => other.definitions().get(name),
        }
    }
}
