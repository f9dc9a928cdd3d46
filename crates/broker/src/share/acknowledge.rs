//! The acknowledgements of one request. They are applied immediately, one partition at a time, and the
//! response waits until they are written.

use std::collections::BTreeMap;

use klamm_cluster::controller::ApiError;
use klamm_coordinator::share_partition::{Acknowledgement, Acknowledgements, DeliveryRules};
use klamm_protocol::error_code::ErrorCode;

use super::lookup;
use crate::broker::Broker;
use crate::broker::share_partitions::partition::WriteReceiver;
use crate::broker::share_partitions::sessions::{ShareMember, TopicPartition};
use crate::security::Access;

/// The acknowledgements that a member sends in a ShareFetch or ShareAcknowledge request.
pub(crate) struct RequestAcknowledgements {
    pub(crate) batches: BTreeMap<TopicPartition, Vec<Acknowledgement>>,
    /// The request's `IsRenewAck` field.
    pub(crate) is_renewal: bool,
    /// Whether the request closes the session, which releases all other records that the member holds.
    pub(crate) is_final: bool,
}

/// Acknowledgements that have been applied. Their writes complete whether or not the caller waits for them.
pub(crate) struct PendingAcknowledgements(Vec<(TopicPartition, Result<Option<WriteReceiver>, ApiError>)>);

impl RequestAcknowledgements {
    pub(crate) fn apply(
        self,
        broker: &Broker,
        access: Option<&Access>,
        member: &ShareMember,
        rules: DeliveryRules,
    ) -> PendingAcknowledgements {
        let apply_one = |partition, batches: Vec<Acknowledgement>| {
            let acknowledgements = Acknowledgements::check(batches, self.is_renewal)
                .map_err(|error| ApiError::new(error.error_code(), error.to_string()))?;
            lookup::leader_partition(broker, access, partition)?;
            match broker.share_partitions.get(&member.key(partition)) {
                Some(live) if live.is_current() => {
                    live.acknowledge(broker.host.mono(), rules, &member.id, &acknowledgements)
                }
                Some(_) => Err(ErrorCode::NotLeaderOrFollower.into()),
                None => Err(ErrorCode::UnknownTopicOrPartition.into()),
            }
        };
        let applied = self.batches.into_iter().filter(|(_, batches)| !batches.is_empty());
        let applied =
            applied.map(|(partition, batches)| (partition, apply_one(partition, batches))).collect();
        if self.is_final {
            broker.share_partitions.release_all(member);
        }
        PendingAcknowledgements(applied)
    }
}

impl PendingAcknowledgements {
    /// Waits for the writes, and returns the result for each partition in order.
    pub(crate) async fn results(self) -> Vec<(TopicPartition, Result<(), ApiError>)> {
        let mut results = Vec::with_capacity(self.0.len());
        for (partition, applied) in self.0 {
            let result = match applied {
                Ok(Some(written)) => {
                    written.await.unwrap_or(Err(ErrorCode::NotLeaderOrFollower)).map_err(Into::into)
                }
                done => done.map(drop),
            };
            results.push((partition, result));
        }
        results
    }
}
