//! AlterClientQuotas, versions 0 and 1 (KIP-546). The controller applies the changes.

use std::collections::BTreeMap;

use klamm_cluster::controller::{QuotaChange, requests};
use klamm_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, ResponseEntityData, ResponseEntryData,
};
use klamm_util::ordered::CollectOrdered;

use super::context::AdminContext;
use crate::request::{CloseReason, error_code_and_message};

pub(super) async fn handle(
    cx: AdminContext,
    request: AlterClientQuotasRequest,
) -> Result<AlterClientQuotasResponse, CloseReason> {
    let changes = request.entries.iter().map(|entry| {
        // As in Kafka, the last entry wins if an entity type is listed twice.
        let parts = entry
            .entity
            .iter()
            .map(|part| ((&*part.entity_type).into(), part.entity_name.as_deref().map(Into::into)));
        QuotaChange {
            entity: parts.collect_ordered::<BTreeMap<_, _>>().into_iter().collect(),
            values: entry
                .ops
                .iter()
                .map(|op| (op.key.to_string(), (!op.remove).then_some(op.value)))
                .collect(),
        }
    });

    let command = requests::alter_quotas(changes.collect(), request.validate_only);
    let entries = cx.call_controller(command).await?.into_iter().map(|(entity, result)| {
        let (error_code, error_message) = error_code_and_message(result);
        let entity = entity.into_iter().map(|(kind, name)| ResponseEntityData {
            entity_type: kind.to_string().into(),
            entity_name: name.map(|name| name.to_string().into()),
        });
        ResponseEntryData { error_code, error_message, entity: entity.collect() }
    });
    Ok(AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() })
}
