//! DescribeConfigs, versions 1 to 4. Describes topics, brokers, groups and client metrics, with their actual
//! sources and synonyms, as well as the levels of this broker's loggers.
//!
//! - Version 3: documentation for each key, on request (KIP-569). The text is Klamm's own.
//!
//! | Error | Cause |
//! |---|---|
//! | `UNKNOWN_TOPIC_OR_PARTITION` | The topic does not exist. |
//! | `INVALID_TOPIC_EXCEPTION` | The topic name is invalid. |
//! | `INVALID_REQUEST` | The ID is another broker's, the resource type is unknown, or the response would exceed `klamm.response.max.bytes`. |

use std::collections::BTreeSet;

use klamm_cluster::config::{
    ConfigEntry, ConfigLayers, ConfigScope, ConfigSource, describe_broker, describe_broker_defaults,
    describe_client_metrics, describe_group, describe_topic,
};
use klamm_cluster::controller::is_min_insync_chosen;
use klamm_cluster::image::{ConfigResource, ConfigResourceType, MetadataImage};
use klamm_config::BrokerConfig;
use klamm_protocol::cost::ITEM_COST_BYTES;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult, DescribeConfigsSynonym,
};
use klamm_protocol::mirror_link::MIRROR_SETTINGS;
use klamm_protocol::topics::{MIN_INSYNC_CHOSEN_SETTING, check_topic_name};
use klamm_util::ordered::CollectOrdered;

use super::context::RequestContext;
use crate::kraft::applier::dynamic_configs;
use crate::observability::loggers;

/// The resource type of a broker's loggers.
pub(super) const BROKER_LOGGER: i8 = 8;
const RESPONSE_TOO_LARGE: &str =
    "The response would exceed klamm.response.max.bytes; describe fewer resources at once.";

pub(super) async fn handle(cx: RequestContext, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    configs_response(&cx.broker.config, &cx.broker.config_layers.load(), &cx.broker.image.load(), &request)
}

/// Builds the response of the broker or controller that has `config`.
pub(crate) fn configs_response(
    config: &BrokerConfig,
    layers: &ConfigLayers,
    image: &MetadataImage,
    request: &DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    // Each resource has dozens of entries. The cluster's size bounds the entries of existing topics, and this
    // budget bounds all others.
    let mut entries_left = config.response_bytes_max / ITEM_COST_BYTES;
    let mut described_topics = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut results = Vec::new();

    for resource in &request.resources {
        if !seen.insert((resource.resource_type, &resource.resource_name, &resource.configuration_keys)) {
            continue;
        }

        let is_exempt = ConfigResourceType::from_code(resource.resource_type) == ConfigResourceType::Topic
            && described_topics.insert(&resource.resource_name);
        let described = if is_exempt || entries_left > 0 {
            describe(config.node_id, layers, image, resource)
        } else {
            Err((ErrorCode::InvalidRequest, RESPONSE_TOO_LARGE.to_owned()))
        };

        let mut result = DescribeConfigsResult {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            ..Default::default()
        };
        match described {
            Ok(entries) => {
                if !is_exempt {
                    entries_left = entries_left.saturating_sub(entries.len());
                }
                result.configs = requested_entries(request, resource, entries);
            }
            Err((error, message)) => {
                result.error_code = error.code();
                result.error_message = Some(message.into());
            }
        }
        results.push(result);
    }
    DescribeConfigsResponse { results, ..Default::default() }
}

/// Returns the entries that the client has named, or else all that it may list.
fn requested_entries(
    request: &DescribeConfigsRequest,
    resource: &DescribeConfigsResource,
    entries: Vec<ConfigEntry>,
) -> Vec<DescribeConfigsResourceResult> {
    let scope = if request.include_documentation { config_scope(resource.resource_type) } else { None };
    let requested_keys = resource.configuration_keys.as_deref().filter(|keys| !keys.is_empty());

    entries
        .into_iter()
        .filter(|entry| match requested_keys {
            Some(keys) => keys.iter().any(|key| **key == *entry.name),
            None => {
                !MIRROR_SETTINGS.contains(&entry.name.as_str()) && entry.name != MIN_INSYNC_CHOSEN_SETTING
            }
        })
        .map(|entry| to_response(entry, request.include_synonyms, scope))
        .collect()
}

fn describe(
    node: NodeId,
    layers: &ConfigLayers,
    image: &MetadataImage,
    requested: &DescribeConfigsResource,
) -> Result<Vec<ConfigEntry>, (ErrorCode, String)> {
    let name: &str = &requested.resource_name;
    match ConfigResourceType::from_code(requested.resource_type) {
        ConfigResourceType::Topic => {
            if check_topic_name(name).is_err() {
                return Err((ErrorCode::InvalidTopicException, format!("Topic name is invalid: {name}")));
            }
            if image.topic_by_name(name).is_none() {
                let message = "This server does not host this topic-partition.".to_owned();
                return Err((ErrorCode::UnknownTopicOrPartition, message));
            }
            Ok(describe_topic(&dynamic_configs(image, &ConfigResource::topic(name)), layers))
        }
        ConfigResourceType::Broker if name.is_empty() => {
            let chosen = ConfigEntry {
                name: MIN_INSYNC_CHOSEN_SETTING.to_owned(),
                value: Some(is_min_insync_chosen(image).to_string()),
                source: ConfigSource::Cluster,
                config_type: None,
                read_only: true,
                sensitive: false,
                synonyms: Vec::new(),
            };
            Ok([describe_broker_defaults(layers), vec![chosen]].concat())
        }
        ConfigResourceType::Broker => match name.parse::<i32>() {
            Ok(id) if id == node.0 => Ok(describe_broker(layers)),
            Ok(id) => Err((
                ErrorCode::InvalidRequest,
                format!("Unexpected broker id, expected {node} or empty string, but received {id}"),
            )),
            Err(_) => {
                Err((ErrorCode::InvalidRequest, format!("Broker id must be an integer, but it is: {name}")))
            }
        },
        ConfigResourceType::Group if !name.is_empty() => {
            let resource = ConfigResource::new(ConfigResourceType::Group, name);
            Ok(describe_group(&dynamic_configs(image, &resource), layers))
        }
        ConfigResourceType::ClientMetrics if !name.is_empty() => {
            let resource = ConfigResource::new(ConfigResourceType::ClientMetrics, name);
            Ok(describe_client_metrics(&dynamic_configs(image, &resource)))
        }
        ConfigResourceType::Group => {
            Err((ErrorCode::InvalidRequest, "Group name must not be empty".to_owned()))
        }
        ConfigResourceType::ClientMetrics => {
            Err((ErrorCode::InvalidRequest, "Client metrics subscription name must not be empty".to_owned()))
        }
        ConfigResourceType::Other(BROKER_LOGGER) => match name.parse::<i32>() {
            Ok(id) if id == node.0 => Ok(describe_loggers()),
            _ => Err((
                ErrorCode::InvalidRequest,
                format!("Unexpected broker id, expected {node} but received {name}"),
            )),
        },
        ConfigResourceType::Other(code) => {
            Err((ErrorCode::InvalidRequest, format!("Unsupported resource type: {code}")))
        }
    }
}

/// Returns the log levels as config entries, which is how Kafka's tools show them.
fn describe_loggers() -> Vec<ConfigEntry> {
    let entry = |(name, level): (String, &str)| ConfigEntry {
        name,
        value: Some(level.to_owned()),
        source: ConfigSource::BrokerLogger,
        config_type: None,
        read_only: false,
        sensitive: false,
        synonyms: Vec::new(),
    };
    // Each logger is also listed with dots, because `kafka-configs.sh` only alters listed loggers and does
    // not accept colons.
    let spellings = |(name, level): (&str, _)| [(name.to_owned(), level), (name.replace("::", "."), level)];
    loggers::levels()
        .flat_map(spellings)
        .collect_ordered::<std::collections::BTreeMap<_, _>>()
        .into_iter()
        .map(entry)
        .collect()
}

/// Returns the set of keys that applies to a resource type.
fn config_scope(resource_type: i8) -> Option<ConfigScope> {
    match ConfigResourceType::from_code(resource_type) {
        ConfigResourceType::Topic => Some(ConfigScope::Topic),
        ConfigResourceType::Broker => Some(ConfigScope::Broker),
        ConfigResourceType::Group => Some(ConfigScope::Group),
        ConfigResourceType::ClientMetrics => Some(ConfigScope::ClientMetrics),
        ConfigResourceType::Other(_) => None,
    }
}

/// Converts an entry for the response. If `documentation_scope` is given, the key's documentation in that
/// scope is included.
fn to_response(
    entry: ConfigEntry,
    include_synonyms: bool,
    documentation_scope: Option<ConfigScope>,
) -> DescribeConfigsResourceResult {
    let definition = documentation_scope.and_then(|scope| scope.definition(&entry.name));
    let synonyms = if include_synonyms { entry.synonyms.as_slice() } else { &[] };
    DescribeConfigsResourceResult {
        config_type: entry.type_code(),
        synonyms: synonyms
            .iter()
            .map(|synonym| DescribeConfigsSynonym {
                name: synonym.name.clone().into(),
                value: synonym.value.clone().map(Into::into),
                source: synonym.source.code(),
                ..Default::default()
            })
            .collect(),
        value: entry.value.clone().map(Into::into),
        read_only: entry.read_only,
        config_source: entry.source.code(),
        is_sensitive: entry.sensitive,
        documentation: definition.map(|definition| definition.documentation().into()),
        name: entry.name.into(),
        ..Default::default()
    }
}
