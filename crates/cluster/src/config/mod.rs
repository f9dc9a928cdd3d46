//! Kafka's configuration: what keys there are, which values they take, and which of the layers wins.
//!
//! A value may come from a topic's override, from the dynamic configs of one broker or of all, from what the operator
//! gave at start, or from the default; [`ConfigLayers`] holds the broker's part of that, [`TopicConfig`] is the typed
//! result for a topic, and the `describe_*` functions answer DescribeConfigs. Messages are Kafka's, since clients show
//! and compare them.
//!
//! Reading files and environments is the broker's business, and so is acting on a value; nothing here does I/O.
//!
//! Invariant: computing effective values never fails. Validation stands where values enter.

mod alter;
mod definition;
mod describe;
mod dynamic;
mod error;
mod group_bounds;
mod layers;
mod scope;
mod subscription;
mod topic;
mod value;

pub use klamm_protocol::nearest::nearest_key;

pub use self::{
    alter::{AlterOp, ConfigChange, apply_changes},
    definition::{
        Check, ConfigType, Definition, Definitions, Support, Synonym, UpdateMode, Visibility,
        broker_definition, broker_definitions, broker_synonyms, client_metrics_definitions,
        group_definitions, topic_definitions, without_listener_prefix,
    },
    describe::{
        ConfigEntry, ConfigSource, ConfigSynonym, describe_broker, describe_broker_defaults,
        describe_client_metrics, describe_group, describe_topic,
    },
    dynamic::{
        group_number, is_security_of_a_listener, validate_broker_configs, validate_client_metrics_configs,
        validate_group_configs, validate_log_times,
    },
    error::ConfigError,
    group_bounds::validate_group_bounds,
    layers::ConfigLayers,
    scope::ConfigScope,
    subscription::Subscription,
    topic::{
        CleanupPolicy, CompressionType, Durability, MessageTimestampType, TopicConfig,
        validate_topic_configs, validate_topic_configs_over,
    },
    value::{ConfigValue, Secret, duration_ms, parse_value, split_list},
};
