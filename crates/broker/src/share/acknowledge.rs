//! The acknowledgements of one request. They are applied immediately, one partition at a time, and the
//! response waits until they are written.

use std::collections::BTreeMap;

use klamm_cluster::controller::ApiError;
use klamm_coordinator::share_partition::{Acknowledgement, Acknowledgements, Rules};
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;

use super::lookup;
use crate::broker::Broker;
use crate::broker::share_partitions::partition::Written;
use crate::broker::share_partitions::sessions::{Member, TopicPartition};
use crate::security::Access;

/// The acknowledgements that a member sends in a ShareFetch or ShareAcknowledge request.
pub(crate) struct Said {
    pub(crate) batches: BTreeMap<TopicPartition, Vec<Acknowledgement>>,
    /// The request's `IsRenewAck` field.
    pub(crate) is_renewal: bool,
    /// Whether the request closes the session, which releases all other records that the member holds.
    pub(crate) is_final: bool,
}

/// Acknowledgements that have been applied. Their writes complete whether or not the caller waits for them.
pub(crate) struct Noted(Vec<(TopicPartition, Result<Option<Written>, ApiError>)>);

impl Said {
    pub(crate) fn note<H: Host>(
        self,
        broker: &Broker<H>,
        access: Option<&Access>,
        member: &Member,
        rules: Rules,
    ) -> Noted {
        let note = |of, batches: Vec<Acknowledgement>| {
            let said = Acknowledgements::check(batches, self.is_renewal)
                .map_err(|error| ApiError::new(error.error_code(), error.to_string()))?;
            lookup::led_log(broker, access, of)?;
            match broker.in_flight.get(&member.key(of)) {
                Some(live) if live.is_current() => {
                    live.acknowledge(broker.host.mono(), rules, &member.id, &said)
                }
                Some(_) => Err(ErrorCode::NotLeaderOrFollower.into()),
                None => Err(ErrorCode::UnknownTopicOrPartition.into()),
            }
        };
        let noted = self.batches.into_iter().filter(|(_, batches)| !batches.is_empty());
        let noted = noted.map(|(of, batches)| (of, note(of, batches))).collect();
        if self.is_final {
            broker.in_flight.release_all(member);
        }
        Noted(noted)
    }
}

impl Noted {
    /// Waits for the writes, and returns the result for each partition in order.
    pub(crate) async fn results(self) -> Vec<(TopicPartition, Result<(), ApiError>)> {
        let mut results = Vec::with_capacity(self.0.len());
        for (of, noted) in self.0 {
            let result = match noted {
                Ok(Some(written)) => {
                    written.await.unwrap_or(Err(ErrorCode::NotLeaderOrFollower)).map_err(Into::into)
                }
                done => done.map(drop),
            };
            results.push((of, result));
        }
        results
    }
}
