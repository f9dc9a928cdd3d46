//! Kafka's configuration model: the known keys, their valid values, and the precedence of config sources.
//!
//! A value can come from a topic override, the dynamic config of one broker, the cluster-wide dynamic config,
//! the static config supplied at startup, or the default. [`ConfigLayers`] holds the broker-level sources,
//! [`TopicConfig`] is the typed effective config of a topic, and the `describe_*` functions build
//! DescribeConfigs responses. Error messages match Kafka's, because clients display and compare them.
//!
//! This module does no I/O. The broker reads files and environment variables, and it applies the values.
//!
//! Invariant: computing an effective value never fails, because values are validated when they are set.

mod alter;
mod definition;
mod describe;
mod disk_cap;
mod dynamic;
mod error;
mod group_bounds;
mod layers;
mod retry_backoff;
mod scope;
mod subscription;
mod topic;
mod topic_patterns;
mod value;

pub use klamm_util::nearest::nearest_key;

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
    disk_cap::{DiskCap, InvalidDiskCap},
    dynamic::{
        clamped_group_override, is_listener_security_override, validate_broker_change,
        validate_broker_configs, validate_client_metrics_configs, validate_cordons, validate_group_configs,
        validate_group_values, validate_log_times,
    },
    error::ConfigError,
    group_bounds::validate_group_bounds,
    layers::ConfigLayers,
    retry_backoff::RetryBackoff,
    scope::ConfigScope,
    subscription::Subscription,
    topic::{
        CleanupPolicy, CompressionType, Durability, MessageTimestampType, ThrottledReplicas, TopicConfig,
        validate_tiering_change, validate_topic_configs, validate_topic_configs_with_layers,
    },
    topic_patterns::{InvalidPattern, PatternProblem, TopicPatterns},
    value::{ConfigValue, Secret, duration_ms, parse_value, split_list},
};
