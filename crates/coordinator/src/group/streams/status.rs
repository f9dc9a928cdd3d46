//! What the answer to a heartbeat tells a member beside its tasks. Every answer has all that holds.

use std::sync::Arc;

use klamm_protocol::messages::streams_group_heartbeat::Status;

use super::super::{GroupCoordinator, GroupCtx};
use super::group::{Profile, Soft};
use super::target::Plan;
use super::{StreamsHeartbeat, configs};

/// Of a reason that is added to a status: it may quote what a member sent, and a status has to fit a string.
const REASON_BYTES_MAX: usize = 4_096;
/// Older members fail on a status that they do not know.
const CLIENT_TAGS_VERSION_MIN: i16 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StatusCode {
    StaleTopology = 0,
    MissingSourceTopics = 1,
    IncorrectlyPartitionedTopics = 2,
    MissingInternalTopics = 3,
    ShutdownApplication = 4,
    AssignmentDelayed = 5,
    MissingClientTags = 6,
}

impl StreamsHeartbeat {
    /// Tells the member why internal topics stay missing.
    pub fn explain_missing_topics(&mut self, reason: &str) {
        let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
        for status in self.response.status.iter_mut().flatten() {
            if status.status_code == StatusCode::MissingInternalTopics as i8 {
                status.status_detail = format!("{}; {reason}", status.status_detail).into();
            }
        }
    }

    fn tell(&mut self, code: StatusCode, detail: String) {
        self.response
            .status
            .get_or_insert_default()
            .push(Status { status_code: code as i8, status_detail: detail.into() });
    }
}

impl Plan<'_, '_> {
    /// An answer with nothing but its statuses. `delay` names the setting for which the target waits.
    pub fn statuses(
        &self,
        soft: &Soft,
        member: &Profile,
        delay: Option<&str>,
        version: i16,
    ) -> StreamsHeartbeat {
        let mut answer = StreamsHeartbeat::default();
        answer.response.status = Some(Vec::new());
        let (has, current) = (member.topology_epoch, self.topology.epoch());
        if has < current {
            let detail =
                format!("The member's topology epoch {has} is behind the group's topology epoch {current}.");
            answer.tell(StatusCode::StaleTopology, detail);
        }
        if let Some(delay) = delay {
            answer.tell(
                StatusCode::AssignmentDelayed,
                format!("Assignment delayed due to the configured {delay}."),
            );
        }
        if let Some((code, detail)) = &self.layout.obstacle {
            answer.tell(*code, detail.clone());
        }
        match &soft.creation_failure {
            Some((reason, until)) if self.cx.mono < *until => answer.explain_missing_topics(reason),
            _ => answer.missing_topics.clone_from(&self.layout.missing_topics),
        }
        if let Some(id) = &soft.shutdown_by {
            let detail = format!(
                "Streams group member {id:.256} encountered a fatal error and requested a shutdown for the entire \
                 application."
            );
            answer.tell(StatusCode::ShutdownApplication, detail);
        }
        let tags = self.configs.rack_tags.iter().map(String::as_str);
        let missing: Vec<_> =
            tags.filter(|key| !member.client_tags.iter().any(|tag| *tag.key == **key)).collect();
        if version >= CLIENT_TAGS_VERSION_MIN && !missing.is_empty() {
            let detail = format!(
                "Missing required client tags for rack-aware standby assignment: [{}]. Configure them via \
                 'client.tag.<tagKey>' in your Streams config.",
                missing.join(", ")
            );
            answer.tell(StatusCode::MissingClientTags, detail);
        }
        answer
    }
}

impl GroupCoordinator {
    /// For two heartbeat intervals, so that every member hears of it.
    pub(in crate::group) fn note_creation_failure(&mut self, cx: &GroupCtx<'_>, id: &str, reason: String) {
        let interval_ms =
            u64::try_from(configs::of(cx, &Arc::from(id)).timing.heartbeat_interval_ms).unwrap_or(0);
        if let Some(soft) = self.streams_soft.get_mut(id) {
            soft.creation_failure = Some((reason, cx.mono.plus_ms(2 * interval_ms)));
        }
    }
}
