//! Handles AlterClientQuotas (KIP-546). The changes to one entity are applied atomically. An invalid entity
//! fails with INVALID_REQUEST without affecting the others.

use core::net::IpAddr;
use std::collections::BTreeMap;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::metadata_records::{ClientQuotaRecord, EntityData};

use super::command::QuotaChange;
use super::command::duplicates;
use super::decision::Decision;
use super::{ApiError, Controller, ControllerReply};
use crate::image::QuotaEntity;
use crate::quota::{CLIENT_ID, IP, Quota, USER};
use crate::record::MetadataRecord;

impl Controller {
    pub(super) fn alter_quotas(&self, changes: Vec<QuotaChange>, validate_only: bool) -> Decision {
        let mut planned = BTreeMap::new();
        for change in changes {
            let records = if planned.contains_key(&change.entity) {
                Err("Ignoring duplicate entity".to_owned())
            } else {
                validate_change(&change).map(|()| self.quota_records(&change))
            };
            planned.insert(change.entity, records);
        }
        let mut records = Vec::new();
        let results = planned.into_iter().map(|(entity, result)| {
            (
                entity,
                result
                    .map(|entity_records| records.extend(entity_records))
                    .map_err(|message| ApiError::new(ErrorCode::InvalidRequest, message)),
            )
        });
        let reply = ControllerReply::AlterQuotas(results.collect());
        if validate_only { Decision::read(reply) } else { self.write(records, reply) }
    }

    fn quota_records(&self, QuotaChange { entity, values }: &QuotaChange) -> Vec<MetadataRecord> {
        let current = |key: &str| self.image().quotas().get(entity)?.get(key).copied();
        let parts = entity.iter().map(|(kind, name)| EntityData {
            entity_type: kind.to_string().into(),
            entity_name: name.as_ref().map(|name| name.to_string().into()),
        });
        let changed = values.iter().filter(|(key, value)| current(key) != *value);
        let records = changed.map(|(key, value)| ClientQuotaRecord {
            entity: parts.clone().collect(),
            key: key.clone().into(),
            value: value.unwrap_or(0.0),
            remove: value.is_none(),
        });
        records.map(Into::into).collect()
    }
}

fn validate_change(QuotaChange { entity, values }: &QuotaChange) -> Result<(), String> {
    if let Some(key) = duplicates(values.iter().map(|(key, _)| key.as_str())).first() {
        return Err(format!("Duplicate quota key {key:.200}"));
    }
    let quotas = allowed_quotas(entity, values.iter().any(|(_, value)| value.is_some()))?;
    for (key, value) in values.iter().filter_map(|(key, value)| Some((key, (*value)?))) {
        let is_integer = (value - value.round()).abs() <= 1e-6;
        let message = match quotas.iter().find(|quota| quota.key() == key) {
            None => format!("Invalid configuration key {key:.200}"),
            _ if value <= 0.0 || value.is_nan() => format!("Quota {key} must be greater than 0"),
            Some(Quota::Request | Quota::Mutation) => continue,
            Some(Quota::Connection) if value > f64::from(i32::MAX) => {
                format!("Proposed value for {key} is too large for an INT.")
            }
            _ if value > i64::MAX as f64 => format!("Proposed value for {key} is too large for a LONG."),
            _ if !is_integer => format!("{key} cannot be a fractional value."),
            _ => continue,
        };
        return Err(message);
    }
    Ok(())
}

/// Returns the quotas that `entity` can have. If Kafka stored a quota for a host name, that quota can be
/// removed but not set.
fn allowed_quotas(entity: &QuotaEntity, is_set: bool) -> Result<&'static [Quota], String> {
    for (kind, name) in entity {
        if ![USER, CLIENT_ID, IP].contains(&&**kind) {
            return Err(format!("Unhandled client quota entity type: {kind:.200}"));
        } else if name.as_deref() == Some("") {
            return Err(format!("Empty {kind} not supported"));
        }
    }
    match (entity.iter().find(|(kind, _)| &**kind == IP), entity.len()) {
        (_, 0) => Err("Invalid empty client quota entity".to_owned()),
        (None, _) => Ok(&Quota::CLIENT_QUOTAS),
        (Some(_), 2..) => {
            Err("Invalid quota entity combination, IP entity should not be combined with User or ClientId"
                .to_owned())
        }
        (Some((_, Some(name))), _) if is_set && name.parse::<IpAddr>().is_err() => {
            Err(format!("{name:.200} is not a valid IP; specify an address, not a host name."))
        }
        _ => Ok(&[Quota::Connection]),
    }
}
