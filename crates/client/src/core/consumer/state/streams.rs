//! The operations that a stream processor needs because it tracks the offsets to commit by itself.

use bytes::Bytes;
use klamm_protocol::time::MonoMs;

use super::{Core, partitions_lost_error};
use crate::core::consumer::chunk::OffsetAndEpoch;
use crate::core::consumer::member::streams::{TaskAssignment, TaskOffsets};
use crate::core::consumer::positions::Stage;
use crate::core::timing::Timer;
use crate::error::Error;
use crate::partition::TopicPartition;

impl Core {
    /// Returns whether the member is ready to join, and the application has received every earlier event.
    pub(crate) fn is_waiting_to_join(&self) -> bool {
        self.member.needs_user_data() && self.member.target.is_none() && self.lost.is_empty()
    }

    /// Lets the member join with `user_data`.
    ///
    /// The data is discarded if partitions were lost in the meantime, because it may claim them.
    pub(crate) fn join(&mut self, user_data: Bytes) {
        if self.is_waiting_to_join() {
            self.member.custom.subscription_data = Some(user_data);
            self.member.custom.generation_max = Some(self.member.generation.saturating_add(1));
        }
    }

    pub(crate) fn loss_count(&self) -> u64 {
        self.member.loss_count
    }

    /// Fails if the member has lost partitions more than `loss_count` times, or the clock says that it has.
    pub(crate) fn check_session(&mut self, now: MonoMs, loss_count: u64) -> Result<(), Error> {
        self.expire(&mut Timer::at(now));
        self.check_member()?;
        if self.member.loss_count == loss_count { Ok(()) } else { Err(partitions_lost_error()) }
    }

    pub(crate) fn set_group_session_ms(&mut self, timeout_ms: u64) {
        self.member.group_session_ms = Some(timeout_ms);
        self.needs_poll = true;
    }

    pub(crate) fn request_rejoin(&mut self) {
        self.member.request_rejoin();
    }

    pub(crate) fn accept_assignment(&mut self) -> Bytes {
        self.member.custom.generation_max = None;
        self.member.custom.assignment_data.clone()
    }

    /// Fails if a generation has passed during the join, in which another member may have had this one's partitions.
    ///
    /// The generation that directly follows an assignment is safe, because a cooperative assignor gives nobody a
    /// partition that its owner has claimed.
    pub(crate) fn check_generation(&self) -> Result<(), Error> {
        let has_skipped = self.member.custom.generation_max.is_some_and(|max| self.member.generation > max);
        if has_skipped { Err(partitions_lost_error()) } else { Ok(()) }
    }

    pub(crate) fn task_assignment(&self) -> TaskAssignment {
        self.member.streams.assignment.clone()
    }

    pub(crate) fn release_tasks(&mut self, assignment: &TaskAssignment) {
        self.member.release_tasks(assignment);
    }

    pub(crate) fn set_task_offsets(&mut self, offsets: TaskOffsets) {
        self.member.task_offsets = offsets;
    }

    /// Discards a partition's position, and fetches the group's committed offset again. The new position is at
    /// least `lower_bound`.
    pub(crate) fn reload_position(
        &mut self,
        topic_partition: &TopicPartition,
        lower_bound: Option<i64>,
    ) -> Result<(), Error> {
        let cursor = self.positions().cursor(topic_partition)?;
        cursor.committed_lower_bound = lower_bound.map(|offset| OffsetAndEpoch { offset, epoch: -1 });
        self.positions().restart(topic_partition, Stage::Committed, None);
        Ok(())
    }
}
