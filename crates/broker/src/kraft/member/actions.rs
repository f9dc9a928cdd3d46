//! Applies the state machine's actions and the controller's decisions to the log files.

use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::ControlRecord;
use klamm_cluster::replay::Replay;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::messages::fetch::FetchResponse;
use klamm_protocol::messages::fetch_snapshot::FetchSnapshotResponse;
use klamm_quorum::member::{Action, Response};
use klamm_quorum::observer::{FollowerResponse, LogChange};

use super::super::active::ActiveController;
use super::super::error::MetadataError;
use super::{MemberTask, OutboundMessage};
use klamm_host::Pool;

impl MemberTask {
    /// Writes the active controller's pending records. If the disk is full, the controller stops so that
    /// another node can lead.
    pub(super) async fn write_pending(self) -> Result<Self, MetadataError> {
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
    pub(super) async fn perform_actions(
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
        for action in actions {
            match action {
                Action::Persist(election) => self.replica.persist_election(&election)?,
                Action::Joined => self.replica.mark_joined()?,
                Action::ChangeLog(change) => self.apply_change(change)?,
                Action::Lead(epoch, records) => {
                    self.replica.write_control(epoch, &records, self.host.wall())?
                }
                Action::Write(epoch, records) => self.write_between_decisions(epoch, &records)?,
                Action::RespondToVoterChange(caller, result) => {
                    messages.push(OutboundMessage::RespondToVoterChange(caller, result))
                }
                Action::SendRequest(request_id, to, request) => {
                    messages.push(OutboundMessage::SendRequest(request_id, to, request))
                }
                Action::Respond(caller, response) => {
                    messages.push(OutboundMessage::Respond(caller, response))
                }
                Action::RespondWithRecords(caller, response, from, bytes_max) => {
                    let records = self.replica.read(from, bytes_max)?;
                    messages.push(OutboundMessage::Respond(caller, with_records(response, records)));
                }
                Action::RespondWithSnapshot(caller, response, bytes_max) => {
                    messages.push(OutboundMessage::Respond(caller, self.with_snapshot(response, bytes_max)?));
                }
                Action::ReportInvalidResponse(_, invalid) => {
                    messages.push(OutboundMessage::ReportInvalidResponse(invalid.to_string()))
                }
            }
        }
        Ok((self, messages))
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
        if self.controller.is_some() { self.replica.flush() } else { Ok(()) }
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
