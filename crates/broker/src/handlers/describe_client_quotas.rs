//! DescribeClientQuotas, versions 0 and 1 (KIP-546).

use std::collections::BTreeMap;

use klamm_cluster::image::QuotaEntity;
use klamm_cluster::quota::{CLIENT_ID, IP, USER};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_client_quotas::{
    ComponentData, DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntityData, EntryData,
    ValueData,
};

use super::context::RequestContext;

const ENTITY_TYPES: [&str; 3] = [USER, CLIENT_ID, IP];

/// The values of a filter component's `match_type`.
const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_SPECIFIED: i8 = 2;

/// The condition on an entity's name.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NameMatch {
    /// Matches this name. `None` matches the default entity.
    Exactly(Option<String>),
    Any,
}

pub(super) async fn handle(
    cx: RequestContext,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let filter = match parse_filter(&request.components) {
        Ok(filter) => filter,
        Err((error, message)) => {
            return DescribeClientQuotasResponse {
                error_code: error.code(),
                error_message: Some(message.into()),
                entries: None,
                ..Default::default()
            };
        }
    };

    let image = cx.broker.image.load();
    let entries = image.quotas().iter().filter(|(entity, _)| matches_filter(entity, &filter, request.strict));
    let entries = entries.map(|(entity, quotas)| EntryData {
        entity: entity
            .iter()
            .map(|(entity_type, name)| EntityData {
                entity_type: entity_type.to_string().into(),
                entity_name: name.as_ref().map(|name| name.to_string().into()),
                ..Default::default()
            })
            .collect(),
        values: quotas
            .iter()
            .map(|(key, value)| ValueData {
                key: key.to_string().into(),
                value: *value,
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    });
    DescribeClientQuotasResponse { entries: Some(entries.collect()), ..Default::default() }
}

type Filter = BTreeMap<String, NameMatch>;

fn parse_filter(components: &[ComponentData]) -> Result<Filter, (ErrorCode, String)> {
    let invalid = |message: String| Err((ErrorCode::InvalidRequest, message));
    let mut filter = Filter::new();
    for component in components {
        let entity_type = &*component.entity_type;
        if entity_type.is_empty() {
            return invalid("Invalid empty entity type.".to_owned());
        }
        if filter.contains_key(entity_type) {
            return invalid(format!("Entity type {entity_type} cannot appear more than once in the filter."));
        }
        if !ENTITY_TYPES.contains(&entity_type) {
            return Err((ErrorCode::UnsupportedVersion, format!("Unsupported entity type {entity_type}")));
        }

        let name_match = match (component.match_type, &component.r#match) {
            (MATCH_EXACT, Some(name)) => NameMatch::Exactly(Some(name.to_string())),
            (MATCH_EXACT, None) => {
                return invalid(
                    "Request specified MATCH_TYPE_EXACT, but set match string to null.".to_owned(),
                );
            }
            (MATCH_DEFAULT, None) => NameMatch::Exactly(None),
            (MATCH_SPECIFIED, None) => NameMatch::Any,
            (kind @ (MATCH_DEFAULT | MATCH_SPECIFIED), Some(_)) => {
                let kind = if kind == MATCH_DEFAULT { "DEFAULT" } else { "SPECIFIED" };
                return invalid(format!(
                    "Request specified MATCH_TYPE_{kind}, but also specified a match string."
                ));
            }
            (kind, _) => return invalid(format!("Unknown match type {kind}")),
        };
        filter.insert(entity_type.to_owned(), name_match);
    }

    if filter.contains_key(IP) && filter.len() > 1 {
        return invalid(
            "Invalid entity filter component combination. IP filter component should not be used with user or \
             clientId filter component."
                .to_owned(),
        );
    }
    Ok(filter)
}

fn matches_filter(entity: &QuotaEntity, filter: &Filter, is_strict: bool) -> bool {
    let matches = |(filter_type, name_match): (&String, &NameMatch)| {
        entity.iter().any(|(entity_type, name)| {
            **entity_type == **filter_type
                && match name_match {
                    NameMatch::Exactly(expected) => name.as_deref() == expected.as_deref(),
                    NameMatch::Any => true,
                }
        })
    };
    (!is_strict || entity.len() == filter.len()) && filter.iter().all(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn component(entity_type: &str, match_type: i8, name: Option<&str>) -> ComponentData {
        ComponentData {
            entity_type: entity_type.to_owned().into(),
            match_type,
            r#match: name.map(|name| name.to_owned().into()),
            ..Default::default()
        }
    }

    #[test]
    fn filters_match_the_same_entities_as_in_kafka() {
        let entity = |parts: &[(&str, Option<&str>)]| -> QuotaEntity {
            parts.iter().map(|(kind, name)| ((*kind).into(), name.map(Into::into))).collect()
        };
        let alice = entity(&[("user", Some("alice"))]);
        let default = entity(&[("user", None)]);
        let both = entity(&[("client-id", Some("app")), ("user", Some("alice"))]);
        for (components, is_strict, expected) in [
            (vec![], false, [true, true, true]),
            (vec![], true, [false; 3]),
            (vec![component("user", 0, Some("alice"))], false, [true, false, true]),
            (vec![component("user", 0, Some("alice"))], true, [true, false, false]),
            (vec![component("user", 1, None)], true, [false, true, false]),
            (vec![component("user", 2, None)], false, [true, true, true]),
            (vec![component("client-id", 2, None)], false, [false, false, true]),
        ] {
            let filter = parse_filter(&components).unwrap();
            let actual = [&alice, &default, &both].map(|entity| matches_filter(entity, &filter, is_strict));
            assert_eq!(actual, expected, "{components:?} {is_strict}");
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        for (components, error) in [
            (vec![component("", 0, Some("a"))], ErrorCode::InvalidRequest),
            (vec![component("planet", 0, Some("a"))], ErrorCode::UnsupportedVersion),
            (vec![component("user", 0, None)], ErrorCode::InvalidRequest),
            (vec![component("user", 1, Some("a"))], ErrorCode::InvalidRequest),
            (vec![component("user", 9, None)], ErrorCode::InvalidRequest),
            (vec![component("user", 2, None), component("user", 2, None)], ErrorCode::InvalidRequest),
            (vec![component("user", 2, None), component("ip", 2, None)], ErrorCode::InvalidRequest),
        ] {
            assert_eq!(parse_filter(&components).unwrap_err().0, error, "{components:?}");
        }
    }
}
