//! The request handlers, with one file per API.
//!
//! A handler is an async function that takes its API's request and returns the response, or the reason to
//! close the connection. It owns no state. The steps that all handlers share are in [`run_handler`]. Produce
//! and the fetch APIs have their own entry points because they are the hot paths. So does ApiVersions,
//! because it must respond to versions that it cannot decode.

pub(crate) mod context;

pub(crate) mod produce;

pub(crate) mod fetch;

mod acls;
mod add_offsets_to_txn;
mod add_partitions_to_txn;
mod alter_client_quotas;
mod alter_configs;
mod alter_replica_log_dirs;
mod alter_user_scram_credentials;
pub(crate) mod api_versions;
mod authorized_operations;
mod consumer_group_describe;
mod consumer_group_heartbeat;
mod create_partitions;
mod create_topics;
pub(crate) mod delegation_tokens;
mod delete_groups;
mod delete_records;
mod delete_topics;
mod describe_client_quotas;
mod describe_cluster;
pub(crate) mod describe_configs;
mod describe_groups;
pub(crate) mod describe_log_dirs;
mod describe_producers;
mod describe_quorum;
mod describe_share_group_offsets;
mod describe_topic_partitions;
mod describe_transactions;
mod describe_user_scram_credentials;
mod distinct;
mod elect_leaders;
mod end_txn;
mod find_coordinator;
mod forwarding;
mod group_requests;
mod heartbeat;
mod init_producer_id;
mod join_group;
mod leader_hints;
mod leave_group;
mod list_config_resources;
mod list_groups;
mod list_offsets;
mod list_transactions;
mod listener_changes;
mod local_configs;
mod logger_changes;
mod long_ids;
mod metadata;
mod mirror_links;
mod offset_commit;
mod offset_delete;
mod offset_fetch;
mod offset_for_leader_epoch;
mod partition_reassignments;
mod read_replicas;
mod replica_fetch;
pub(crate) mod sasl;
mod share_acknowledge;
mod share_fetch;
mod share_group_state;
mod share_groups;
mod share_requests;
mod streams_group_describe;
mod streams_group_heartbeat;
mod sync_group;
mod telemetry;
mod txn_offset_commit;
mod unregister_broker;
pub(crate) mod update_features;
mod voters;
mod write_txn_markers;

use std::future::Future;
use std::task::{self, Poll, Waker};

use futures_util::future::BoxFuture;
use klamm_cluster::acl::Operation;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::wire::Message;

use crate::request::{CloseReason, Frame, HandlerOutcome};
use crate::security::Access;
use crate::security::authorization::Guarded;
use context::{AdminContext, RequestContext};
pub(crate) use forwarding::FORWARDED;

/// A broker with a hanging disk cannot follow the metadata. It closes the connection on any other request, so that the client
/// turns to another broker.
const SERVED_WHILE_STALLED: [ApiKey; 9] = [
    ApiKey::ApiVersions,
    ApiKey::Fetch,
    ApiKey::ListOffsets,
    ApiKey::OffsetForLeaderEpoch,
    ApiKey::WriteTxnMarkers,
    ApiKey::DescribeLogDirs,
    ApiKey::DescribeConfigs,
    ApiKey::GetTelemetrySubscriptions,
    ApiKey::PushTelemetry,
];

/// Starts handling a barrier request, which is any request except Produce.
pub(crate) fn handle(cx: RequestContext, frame: Frame) -> HandlerOutcome {
    if is_inter_broker(&frame)
        && cx.access.as_ref().is_none_or(|access| access.allows_on_cluster(Operation::ClusterAction))
    {
        cx.account.mark_as_node();
    }
    if cx.broker.dirs.node.is_stalled() && !SERVED_WHILE_STALLED.contains(&frame.api) {
        let image = cx.broker.image.load();
        if image.brokers().keys().any(|node| *node != cx.broker.config.node_id && image.is_active(*node)) {
            return HandlerOutcome::Close(CloseReason::Stalled);
        }
    }

    match frame.api {
        ApiKey::IncrementalAlterConfigs => logger_changes::intercept(cx, frame, |cx, frame| {
            local_configs::intercept_incremental(cx, frame, |cx, frame| {
                if cx.broker.security.can_reload() {
                    listener_changes::intercept(cx, frame, dispatch)
                } else {
                    dispatch(cx, frame)
                }
            })
        }),
        ApiKey::AlterConfigs => local_configs::intercept_full(cx, frame, dispatch),
        _ => dispatch(cx, frame),
    }
}

/// Returns true for APIs that only nodes send. A replica's Fetch is not covered, because only its body
/// identifies it.
fn is_inter_broker(frame: &Frame) -> bool {
    match frame.api {
        ApiKey::AddPartitionsToTxn => frame.header.api_version >= 4,
        ApiKey::WriteTxnMarkers => true,
        api => (ApiKey::InitializeShareGroupState..=ApiKey::ReadShareGroupStateSummary).contains(&api),
    }
}

/// Maps each API to its handler. Every API that is listed is both advertised and dispatched.
macro_rules! serve {
    ($($api:ident => $handler:path $(, $form:ident)?;)*) => {
        /// Every API that a broker serves, and therefore advertises.
        pub(crate) const SERVED: &[ApiKey] = &[ApiKey::Produce, $(ApiKey::$api),*];

        fn dispatch(cx: RequestContext, frame: Frame) -> HandlerOutcome {
            if let Some(controller) = cx.broker.controller.remote()
                && FORWARDED.contains(&frame.api)
                && !delegation_tokens::is_rejected_before_forwarding(frame.api, &cx.session.identity)
            {
                let controller = controller.clone();
                return forwarding::forward(cx, controller, frame);
            }
            match frame.api {
                $(ApiKey::$api => serve!(@start cx, frame, $handler $(, $form)?),)*
                other => HandlerOutcome::Close(CloseReason::Unsupported(other.name().to_owned())),
            }
        }
    };
    (@start $cx:ident, $frame:ident, $handler:path) => {{
        let access = $cx.access.clone();
        run_handler($cx, access, $frame, $handler)
    }};
    // These responses are built from broker state across await points, so their concurrency is limited. See
    // `request::limits`.
    (@start $cx:ident, $frame:ident, $handler:path, limited) => {{
        let access = $cx.access.clone();
        run_handler($cx, access, $frame, |cx: RequestContext, request| async move {
            let _permit = cx.acquire_response_permit().await;
            $handler(cx, request).await
        })
    }};
    (@start $cx:ident, $frame:ident, $handler:path, raw) => { $handler($cx, $frame) };
}

serve! {
    Fetch => fetch::handle, raw;
    ListOffsets => list_offsets::handle;
    Metadata => metadata::handle;
    OffsetCommit => offset_commit::handle;
    OffsetFetch => offset_fetch::handle;
    FindCoordinator => find_coordinator::handle;
    JoinGroup => join_group::handle;
    Heartbeat => heartbeat::handle;
    LeaveGroup => leave_group::handle;
    SyncGroup => sync_group::handle;
    DescribeGroups => describe_groups::handle, limited;
    ListGroups => list_groups::handle, limited;
    SaslHandshake => sasl::handshake::<RequestContext>;
    ApiVersions => api_versions::handle, raw;
    CreateTopics => create_topics::handle;
    DeleteTopics => delete_topics::handle;
    DeleteRecords => delete_records::handle;
    InitProducerId => init_producer_id::handle;
    OffsetForLeaderEpoch => offset_for_leader_epoch::handle;
    AddPartitionsToTxn => add_partitions_to_txn::handle;
    AddOffsetsToTxn => add_offsets_to_txn::handle;
    EndTxn => end_txn::handle;
    WriteTxnMarkers => write_txn_markers::handle;
    TxnOffsetCommit => txn_offset_commit::handle;
    DescribeAcls => acls::describe;
    CreateAcls => acls::create;
    DeleteAcls => acls::delete;
    DescribeConfigs => describe_configs::handle;
    AlterConfigs => alter_configs::handle_full;
    AlterReplicaLogDirs => alter_replica_log_dirs::handle;
    DescribeLogDirs => describe_log_dirs::handle;
    SaslAuthenticate => sasl::authenticate::<RequestContext>;
    CreatePartitions => create_partitions::handle;
    CreateDelegationToken => delegation_tokens::create;
    RenewDelegationToken => delegation_tokens::renew;
    ExpireDelegationToken => delegation_tokens::expire;
    DescribeDelegationToken => delegation_tokens::describe;
    DeleteGroups => delete_groups::handle;
    ElectLeaders => elect_leaders::handle;
    IncrementalAlterConfigs => alter_configs::handle_incremental;
    AlterPartitionReassignments => partition_reassignments::alter;
    ListPartitionReassignments => partition_reassignments::list;
    OffsetDelete => offset_delete::handle;
    DescribeClientQuotas => describe_client_quotas::handle;
    AlterClientQuotas => alter_client_quotas::handle;
    DescribeUserScramCredentials => describe_user_scram_credentials::handle;
    AlterUserScramCredentials => alter_user_scram_credentials::handle;
    DescribeQuorum => describe_quorum::handle;
    UpdateFeatures => update_features::handle_standalone;
    DescribeCluster => describe_cluster::handle;
    DescribeProducers => describe_producers::handle, limited;
    UnregisterBroker => unregister_broker::handle;
    DescribeTransactions => describe_transactions::handle, limited;
    ListTransactions => list_transactions::handle, limited;
    ConsumerGroupHeartbeat => consumer_group_heartbeat::handle;
    ConsumerGroupDescribe => consumer_group_describe::handle, limited;
    GetTelemetrySubscriptions => telemetry::subscriptions;
    PushTelemetry => telemetry::push;
    ListConfigResources => list_config_resources::handle;
    DescribeTopicPartitions => describe_topic_partitions::handle;
    ShareGroupHeartbeat => share_groups::heartbeat;
    ShareGroupDescribe => share_groups::describe, limited;
    ShareFetch => share_fetch::handle, raw;
    ShareAcknowledge => share_acknowledge::handle;
    AddRaftVoter => voters::add;
    RemoveRaftVoter => voters::remove;
    UnregisterController => voters::unregister;
    InitializeShareGroupState => share_group_state::initialize;
    ReadShareGroupState => share_group_state::read;
    WriteShareGroupState => share_group_state::write;
    DeleteShareGroupState => share_group_state::delete;
    ReadShareGroupStateSummary => share_group_state::summary;
    DescribeShareGroupOffsets => describe_share_group_offsets::handle;
    AlterShareGroupOffsets => share_groups::alter_offsets;
    DeleteShareGroupOffsets => share_groups::delete_offsets;
    StreamsGroupHeartbeat => streams_group_heartbeat::handle;
    StreamsGroupDescribe => streams_group_describe::handle, limited;
    StreamsGroupTopologyDescriptionUpdate => streams_group_describe::update_description;
}

/// The admin APIs that a controller handles for clients, directly or when brokers forward them.
pub(crate) const ADMIN_APIS: &[ApiKey] = &[
    ApiKey::CreateTopics,
    ApiKey::DeleteTopics,
    ApiKey::CreatePartitions,
    ApiKey::AlterConfigs,
    ApiKey::IncrementalAlterConfigs,
    ApiKey::ElectLeaders,
    ApiKey::AlterPartitionReassignments,
    ApiKey::ListPartitionReassignments,
    ApiKey::UnregisterBroker,
    ApiKey::DescribeAcls,
    ApiKey::CreateAcls,
    ApiKey::DeleteAcls,
    ApiKey::AlterUserScramCredentials,
    ApiKey::AlterClientQuotas,
    ApiKey::CreateDelegationToken,
    ApiKey::RenewDelegationToken,
    ApiKey::ExpireDelegationToken,
    ApiKey::DescribeDelegationToken,
    ApiKey::DescribeUserScramCredentials,
];

/// Starts handling a request for one of the [`ADMIN_APIS`].
pub(crate) fn handle_admin(cx: AdminContext, frame: Frame) -> HandlerOutcome {
    let access = cx.access.clone();
    match frame.api {
        ApiKey::CreateTopics => run_handler(cx, access, frame, create_topics::handle),
        ApiKey::DeleteTopics => run_handler(cx, access, frame, delete_topics::handle),
        ApiKey::CreatePartitions => run_handler(cx, access, frame, create_partitions::handle),
        ApiKey::AlterConfigs => run_handler(cx, access, frame, alter_configs::handle_full),
        ApiKey::IncrementalAlterConfigs => run_handler(cx, access, frame, alter_configs::handle_incremental),
        ApiKey::ElectLeaders => run_handler(cx, access, frame, elect_leaders::handle),
        ApiKey::AlterPartitionReassignments => run_handler(cx, access, frame, partition_reassignments::alter),
        ApiKey::ListPartitionReassignments => run_handler(cx, access, frame, partition_reassignments::list),
        ApiKey::DescribeAcls => run_handler(cx, access, frame, acls::describe),
        ApiKey::CreateAcls => run_handler(cx, access, frame, acls::create),
        ApiKey::DeleteAcls => run_handler(cx, access, frame, acls::delete),
        ApiKey::AlterUserScramCredentials => {
            run_handler(cx, access, frame, alter_user_scram_credentials::handle)
        }
        ApiKey::AlterClientQuotas => run_handler(cx, access, frame, alter_client_quotas::handle),
        ApiKey::CreateDelegationToken => run_handler(cx, access, frame, delegation_tokens::create),
        ApiKey::RenewDelegationToken => run_handler(cx, access, frame, delegation_tokens::renew),
        ApiKey::ExpireDelegationToken => run_handler(cx, access, frame, delegation_tokens::expire),
        ApiKey::DescribeDelegationToken => run_handler(cx, access, frame, delegation_tokens::describe),
        ApiKey::DescribeUserScramCredentials => {
            run_handler(cx, access, frame, describe_user_scram_credentials::handle)
        }
        ApiKey::UnregisterBroker => run_handler(cx, access, frame, unregister_broker::handle),
        other => HandlerOutcome::Close(CloseReason::Unsupported(other.name().to_owned())),
    }
}

/// The return type of a handler: a response, or a result with a reason to close the connection.
pub(crate) trait HandlerOutput<R> {
    fn into_result(self) -> Result<R, CloseReason>;
}

impl<R: Message> HandlerOutput<R> for R {
    fn into_result(self) -> Result<R, CloseReason> {
        Ok(self)
    }
}

impl<R: Message> HandlerOutput<R> for Result<R, CloseReason> {
    fn into_result(self) -> Result<R, CloseReason> {
        self
    }
}

/// Decodes a request, authorizes it, passes its authorized parts to `handler` and encodes the response.
pub(crate) fn run_handler<C, R, F>(
    cx: impl Into<C>,
    access: Option<Access>,
    mut frame: Frame,
    handler: impl FnOnce(C, R) -> F + Send + 'static,
) -> HandlerOutcome
where
    C: Send + 'static,
    R: Guarded,
    F: Future<Output: HandlerOutput<R::Response>> + Send + 'static,
{
    let mut request: R = match frame.decode() {
        Ok(request) => request,
        Err(reason) => return HandlerOutcome::Close(reason),
    };
    let meta = frame.meta();

    let amend = match access.map(|access| request.guard(access)).transpose() {
        Ok(amend) => amend.flatten(),
        Err(denial) => return meta.reply(&denial),
    };

    let encode = move |output: F::Output| match output.into_result() {
        Ok(mut response) => {
            if let Some(amend) = amend {
                amend(&mut response);
            }
            meta.reply(&response)
        }
        Err(reason) => HandlerOutcome::Close(reason),
    };

    let cx = cx.into();
    start(Box::pin(async move { encode(handler(cx, request).await) }))
}

/// Polls `work` once. Returns its outcome if it is ready, and otherwise a future for the connection to await.
///
/// Most handlers are ready immediately, which lets a connection send the responses to pipelined requests in
/// one write.
fn start(mut work: BoxFuture<'static, HandlerOutcome>) -> HandlerOutcome {
    match work.as_mut().poll(&mut task::Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => HandlerOutcome::Pending(Box::pin(async move {
            // A task yields before it flushes, so that other tasks can append first (`DirState::commit`). The
            // poll above consumed that yield without letting any other task run, so it is repeated here.
            tokio::task::yield_now().await;
            work.await
        })),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use klamm_host::sim;

    #[test]
    fn other_tasks_can_append_before_a_flush() {
        sim::run(1, |host| async move {
            let has_appended = Arc::new(AtomicBool::new(false));
            let other = has_appended.clone();
            let seen = has_appended;
            host.spawn("other", async move { other.store(true, Ordering::SeqCst) });
            let flush = async move {
                tokio::task::yield_now().await;
                assert!(seen.load(Ordering::SeqCst), "the future resumed before the other task ran");
                HandlerOutcome::Close(CloseReason::Stalled)
            };
            let outcome = start(Box::pin(flush));
            assert!(matches!(outcome, HandlerOutcome::Pending(_)));
            assert!(matches!(outcome.finish().await, Err(CloseReason::Stalled)));
        });
    }

    #[test]
    fn a_ready_future_completes_immediately() {
        let ready = start(Box::pin(async { HandlerOutcome::Close(CloseReason::Stalled) }));
        assert!(matches!(ready, HandlerOutcome::Close(_)));
    }
}
