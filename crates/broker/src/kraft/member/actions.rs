//! Applies the state machine's actions and the controller's decisions to the log files.

use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::ControlRecord;
use klamm_cluster::replay::Replay;
use klamm_log::LogError;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::messages::fetch::FetchResponse;
use klamm_protocol::messages::fetch_snapshot::FetchSnapshotResponse;
use klamm_quorum::member::{Action, Event, Response};
use klamm_quorum::observer::{FollowerResponse, LogChange};

use super::super::active::ActiveController;
use super::super::error::MetadataError;
use super::{MemberTask, OutboundMessage};
use klamm_host::Pool;

impl MemberTask {
    /// Passes an event to the state machine and performs the resulting actions, until no further events
    /// follow.
    pub(super) async fn handle(mut self, event: Event) -> Result<Self, MetadataError> {
        self = self.write_pending().await?;

        self.events.push(event);
        if self.postponed.is_empty() && self.active.borrow().as_ref().is_some_and(ActiveController::has_ended)
        {
            self.events.push(Event::Resign);
        }

        while let Some(event) = self.events.pop() {
            let is_retry = !self.postponed.is_empty();
            let actions = if is_retry {
                std::mem::take(&mut self.postponed)
            } else {
                self.member.handle(self.host.mono(), &self.replica.summary(), event)
            };
            let changes_log = |action: &Action| {
                matches!(action, Action::ChangeLog(_) | Action::Lead(..) | Action::Write(..))
            };
            let has_changed = actions.iter().any(changes_log);

            let messages;
            (self, messages) = self.perform_actions(actions).await?;
            for message in messages {
                self.send(message);
            }
            if !self.postponed.is_empty() {
                return Ok(self);
            }

            // Flush after sending the responses, so that the leader and its followers write to their disks in
            // parallel.
            let summary = self.replica.summary();
            let has_to_flush = self.controller.is_some() && summary.durable_end < summary.end;
            if has_to_flush {
                self = self.offload(|this| this.replica.flush()).await?;
            }
            if has_changed || has_to_flush || is_retry {
                self.events.push(Event::Woken);
            }
        }

        let committed = self.replica.take_committed(self.member.committed());
        for batch in &committed {
            self.apply_committed(batch);
        }

        if !self.published.borrow().voters.is_dynamic && self.replica.summary().voters.is_dynamic {
            // Rewrite `quorum-state`, because its format shows whether the quorum is static or dynamic.
            self = self
                .offload(|this| {
                    let stored = this
                        .replica
                        .election()?
                        .map_or(Ok(()), |election| this.replica.persist_election(&election));
                    // The next election writes it too.
                    stored.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
                })
                .await?;
        }

        self = self.bind_history().await?;
        self.publish(!committed.is_empty());
        self.update_active_controller();
        self.update_metrics();
        self.compact_if_due().await
    }

    /// Writes the active controller's pending records. If the disk is full, the controller stops so that
    /// another node can lead.
    async fn write_pending(self) -> Result<Self, MetadataError> {
        let active = self.active.borrow().clone();
        let Some(ActiveController { log, epoch, .. }) = active else { return Ok(self) };
        let (decisions, version, committed) = log.take_pending();
        if decisions.is_empty() {
            return Ok(self);
        }
        self.offload(move |this| match this.replica.write(epoch, &decisions, version, this.host.wall()) {
            Err(error) if error.is_full() && this.replica.is_intact() => {
                tracing::error!(%error, "this controller cannot write metadata because the disk is full; free some disk space");
                let is_only_voter = this.replica.summary().voters.all.len() == 1;
                if is_only_voter && this.replica.end() == committed { log.reject_uncommitted() } else { log.abandon() }
                Ok(())
            }
            written => written,
        })
        .await
    }

    /// Writes control records. Pending decisions are written first, because their offsets are already
    /// assigned.
    fn write_between_decisions(
        &mut self,
        epoch: LeaderEpoch,
        records: &[ControlRecord],
    ) -> Result<(), MetadataError> {
        let now = self.host.wall();
        let active = self.active.borrow().clone();
        if let Some(active) = active {
            let (decisions, version) = active.log.take_pending_and_reserve(records.len());
            self.replica.write(epoch, &decisions, version, now)?;
        }
        self.replica.write_control(epoch, records, now)
    }

    /// Performs the actions that access the disk, in order. Returns the messages to send afterwards.
    async fn perform_actions(
        self,
        actions: Vec<Action>,
    ) -> Result<(Self, Vec<OutboundMessage>), MetadataError> {
        let needs_disk = |action: &Action| match action {
            Action::RespondWithRecords(_, _, from, _) => *from < self.replica.end(),
            Action::SendRequest(..)
            | Action::Respond(..)
            | Action::RespondToVoterChange(..)
            | Action::ReportInvalidResponse(..) => false,
            _ => true,
        };
        if !actions.iter().any(needs_disk) {
            return self.perform_actions_blocking(actions);
        }
        let host = self.host.clone();
        host.offload(Pool::Flush, move || self.perform_actions_blocking(actions)).await
    }

    fn perform_actions_blocking(
        mut self,
        actions: Vec<Action>,
    ) -> Result<(Self, Vec<OutboundMessage>), MetadataError> {
        let mut messages = Vec::new();
        let mut actions = actions.into_iter();
        while let Some(action) = actions.next() {
            let writes = matches!(
                action,
                Action::Persist(_)
                    | Action::Joined
                    | Action::ChangeLog(_)
                    | Action::Lead(..)
                    | Action::Write(..)
            );
            let repeatable = writes.then(|| action.clone());
            match (self.perform(action), repeatable) {
                (Ok(message), _) => messages.extend(message),
                (Err(error), Some(action)) if self.may_wait_after(&error) => {
                    self.postpone([action].into_iter().chain(actions).collect(), &error);
                    break;
                }
                (Err(error), _) => return Err(error),
            }
        }
        Ok((self, messages))
    }

    fn perform(&mut self, action: Action) -> Result<Option<OutboundMessage>, MetadataError> {
        let message = match action {
            Action::Persist(election) => return self.replica.persist_election(&election).map(|()| None),
            Action::Joined => return self.replica.mark_joined().map(|()| None),
            Action::ChangeLog(change) => return self.apply_change(change).map(|()| None),
            Action::Lead(epoch, records) => {
                return self.replica.write_control(epoch, &records, self.host.wall()).map(|()| None);
            }
            Action::Write(epoch, records) => {
                return self.write_between_decisions(epoch, &records).map(|()| None);
            }
            Action::RespondToVoterChange(caller, result) => {
                OutboundMessage::RespondToVoterChange(caller, result)
            }
            Action::SendRequest(request_id, to, request) => {
                OutboundMessage::SendRequest(request_id, to, request)
            }
            Action::Respond(caller, response) => OutboundMessage::Respond(caller, response),
            Action::RespondWithRecords(caller, response, from, bytes_max) => {
                OutboundMessage::Respond(caller, with_records(response, self.replica.read(from, bytes_max)?))
            }
            Action::RespondWithSnapshot(caller, response, bytes_max) => {
                OutboundMessage::Respond(caller, self.with_snapshot(response, bytes_max)?)
            }
            Action::ReportInvalidResponse(_, invalid) => {
                OutboundMessage::ReportInvalidResponse(invalid.to_string())
            }
        };
        Ok(Some(message))
    }

    /// Returns whether an action can be repeated once there is space. A starting node reports the error instead.
    fn may_wait_after(&self, error: &MetadataError) -> bool {
        let is_transient = error.is_full() || error.storage_error().is_some_and(LogError::lacks_descriptors);
        is_transient
            && (self.replica.is_intact() || self.replica.is_interrupted())
            && self.published.borrow().has_caught_up
    }

    /// Takes this node out of the quorum until the actions succeed, as if its process were paused.
    fn postpone(&mut self, actions: Vec<Action>, error: &MetadataError) {
        if self.logged_problems.set_disk_full(true) {
            tracing::error!(%error, "cannot write the metadata log; this node follows no controller until it has disk space and file descriptors");
        }
        self.postponed = actions;
        self.active.borrow().iter().for_each(|active| active.log.abandon());
        self.published.send_modify(|observed| {
            observed.leader = None;
            observed.leader_address = None;
            observed.problem = Some(error.to_string());
        });
    }

    fn apply_change(&mut self, change: LogChange) -> Result<(), MetadataError> {
        match self.replica.apply_change(change, self.host.wall()) {
            Ok(None) => {}
            Ok(Some(image)) => self.replay = Replay::from_image(image),
            // The snapshot is a separate file, so the log is unchanged.
            Err(error @ MetadataError::Snapshot { .. }) => {
                tracing::warn!(%error, "a fetched metadata snapshot is unreadable; fetching it again");
                self.member.log_change_failed(self.host.mono());
            }
            Err(error) if error.is_full() && self.replica.is_intact() => {
                if self.logged_problems.set_disk_full(true) {
                    tracing::error!(%error, "cannot apply metadata changes because the disk is full; free some disk space");
                }
                self.member.log_change_failed(self.host.mono());
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        if self.logged_problems.set_disk_full(false) {
            tracing::warn!("disk space is available again; resuming metadata changes");
        }
        // An observer could fetch the records again, but it may be the only node that can tell that the quorum has lost them.
        self.replica.flush()
    }

    fn with_snapshot(
        &self,
        mut response: FetchSnapshotResponse,
        bytes_max: i32,
    ) -> Result<Response, MetadataError> {
        for partition in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            let id = CheckpointId {
                end_offset: Offset(partition.snapshot_id.end_offset),
                epoch: LeaderEpoch(partition.snapshot_id.epoch),
            };
            let position = u64::try_from(partition.position).unwrap_or(u64::MAX);
            let error = match self.replica.read_snapshot(id, position, bytes_max)? {
                None => ErrorCode::SnapshotNotFound,
                Some((size, _)) if position >= size => ErrorCode::PositionOutOfRange,
                Some((size, bytes)) => {
                    partition.size = i64::try_from(size).unwrap_or(i64::MAX);
                    partition.unaligned_records = Some(bytes.into());
                    continue;
                }
            };
            partition.error_code = error.code();
        }
        Ok(Response::Follow(FollowerResponse::FetchSnapshot(response)))
    }
}

fn with_records(mut response: FetchResponse, records: bytes::Bytes) -> Response {
    for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.records = Some(records.clone().into());
    }
    Response::Follow(FollowerResponse::Fetch(response))
}
