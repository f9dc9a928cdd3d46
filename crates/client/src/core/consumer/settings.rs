//! A consumer's settings, and the checks that involve more than one property.

use std::sync::Arc;

use klamm_protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;
use klamm_protocol::wire::WireStr;
use klamm_util::duration::parse_iso_ms;

use super::assignor::Assignor;
use super::custom_assignor::CustomAssignor;
use crate::config::{ConfigValues, Key};
use crate::error::Error;
use crate::partition::to_wire_str;

/// The policy of `auto.offset.reset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reset {
    Earliest,
    Latest,
    /// Resets to the offset of this many milliseconds ago (KIP-1106).
    ByDuration(u64),
    None,
}

impl Reset {
    fn from_values(values: &ConfigValues) -> Result<Self, Error> {
        match &*values.text(Key::AutoOffsetReset).to_ascii_lowercase() {
            "earliest" | "smallest" | "beginning" => Ok(Self::Earliest),
            "latest" | "largest" | "end" => Ok(Self::Latest),
            "none" | "error" => Ok(Self::None),
            other => {
                let duration = other.strip_prefix("by_duration:");
                let Some(ms) = duration.and_then(parse_iso_ms) else {
                    let problem = format!(
                        "{other:?} is not allowed; allowed: latest, earliest, none, by_duration:PT1H"
                    );
                    return Err(values.error(Key::AutoOffsetReset, problem));
                };
                Ok(Self::ByDuration(ms.unsigned_abs()))
            }
        }
    }
}

pub(crate) struct ConsumerSettings {
    pub(crate) group_id: Option<WireStr>,
    pub(crate) instance_id: Option<WireStr>,
    pub(crate) is_classic: bool,
    pub(crate) assignors: Vec<Assignor>,
    /// Replaces `assignors` in a classic group.
    pub(crate) custom_assignor: Option<Arc<dyn CustomAssignor>>,
    /// Set in a streams group. It has the fields that the member sends when it joins.
    pub(crate) streams_identity: Option<Box<StreamsGroupHeartbeatRequest>>,
    /// Whether a static member of a classic group leaves the group when it closes.
    pub(crate) static_member_leaves: bool,
    pub(crate) remote_assignor: Option<WireStr>,
    pub(crate) session_timeout_ms: u64,
    pub(crate) heartbeat_interval_ms: u64,
    pub(crate) poll_interval_ms_max: u64,
    pub(crate) poll_records_max: usize,
    pub(crate) auto_commit_ms: Option<u64>,
    pub(crate) reset: Reset,
    pub(crate) reads_committed: bool,
    pub(crate) checks_crcs: bool,
    pub(crate) excludes_internal: bool,
    pub(crate) rack: Option<WireStr>,
    pub(crate) fetch_bytes_min: i32,
    pub(crate) fetch_wait_ms_max: i32,
    pub(crate) fetch_bytes_max: usize,
    pub(crate) partition_bytes_max: i32,
    pub(crate) buffer_bytes: usize,
    pub(crate) decompressed_bytes_max: usize,
    pub(crate) metadata_age_ms_max: u64,
    pub(crate) request_timeout_ms: i32,
    pub(crate) api_timeout_ms: u64,
}

impl ConsumerSettings {
    pub(crate) fn from_values(values: &ConfigValues) -> Result<Self, Error> {
        let protocol = values.text(Key::GroupProtocol);
        let group_id = values.optional(Key::GroupId).map(to_wire_str);
        let strategy = Key::PartitionAssignmentStrategy;
        let inapplicable: &[_] = if protocol == "classic" {
            &[Key::GroupRemoteAssignor]
        } else {
            &[Key::SessionTimeoutMs, Key::HeartbeatIntervalMs, strategy]
        };
        if let Some(key) = inapplicable.iter().copied().find(|key| values.is_set(*key)) {
            return Err(
                values.error(key, format!("does not apply with group.protocol={protocol}; remove it"))
            );
        }

        let session_timeout_ms = values.number(Key::SessionTimeoutMs);
        let heartbeat_interval_ms = values.number(Key::HeartbeatIntervalMs);
        if heartbeat_interval_ms >= session_timeout_ms {
            return Err(values.error(
                Key::HeartbeatIntervalMs,
                format!(
                    "{heartbeat_interval_ms} must be less than session.timeout.ms, which is \
                     {session_timeout_ms}"
                ),
            ));
        }

        if values.optional(strategy).is_none() {
            return Err(values.error(strategy, "must name at least one assignor"));
        }

        let reset = Reset::from_values(values)?;
        Ok(Self {
            auto_commit_ms: (group_id.is_some() && values.flag(Key::EnableAutoCommit))
                .then(|| values.number(Key::AutoCommitIntervalMs)),
            group_id,
            session_timeout_ms,
            heartbeat_interval_ms,
            reset,
            instance_id: values.optional(Key::GroupInstanceId).map(to_wire_str),
            is_classic: protocol == "classic",
            assignors: values.list(strategy).filter_map(Assignor::from_name).collect(),
            custom_assignor: None,
            streams_identity: None,
            static_member_leaves: false,
            remote_assignor: values.optional(Key::GroupRemoteAssignor).map(to_wire_str),
            poll_interval_ms_max: values.number(Key::MaxPollIntervalMs),
            poll_records_max: values.number(Key::MaxPollRecords),
            reads_committed: values.text(Key::IsolationLevel) == "read_committed",
            checks_crcs: values.flag(Key::CheckCrcs),
            excludes_internal: values.flag(Key::ExcludeInternalTopics),
            rack: values.optional(Key::ClientRack).map(to_wire_str),
            fetch_bytes_min: values.number(Key::FetchMinBytes),
            fetch_wait_ms_max: values.number(Key::FetchMaxWaitMs),
            fetch_bytes_max: values.number(Key::FetchMaxBytes),
            partition_bytes_max: values.number(Key::MaxPartitionFetchBytes),
            buffer_bytes: values.number(Key::KlammFetchBufferBytes),
            decompressed_bytes_max: values.number(Key::ReceiveMessageMaxBytes),
            metadata_age_ms_max: values.number(Key::MetadataMaxAgeMs),
            request_timeout_ms: values.number(Key::RequestTimeoutMs),
            api_timeout_ms: values.number(Key::DefaultApiTimeoutMs),
        })
    }
}
