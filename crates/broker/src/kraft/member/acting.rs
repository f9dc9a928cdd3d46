//! Applies the state machine's actions and the controller's decisions to the log files.

use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::ControlRecord;
use klamm_cluster::replay::Replay;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::messages::fetch::FetchResponse;
use klamm_protocol::messages::fetch_snapshot::FetchSnapshotResponse;
use klamm_quorum::member::{Action, Response};
use klamm_quorum::observer::{Answer, Change};

use super::super::active::ActiveController;
use super::super::error::MetadataError;
use super::{MemberTask, Message};
use klamm_host::{Host, Pool};

impl<H: Host> MemberTask<H> {
    /// Writes the active controller's pending records. If the disk is full, the controller stops so that
    /// another node can lead.
    pub(super) async fn write_decided(self) -> Result<Self, MetadataError> {
        let active = self.active.borrow().clone();
        let Some(ActiveController { log, epoch, .. }) = active else { return Ok(self) };
        let (decisions, version, committed) = log.take_decided();
        if decisions.is_empty() {
            return Ok(self);
        }
        self.offload(move |this| match this.replica.write(epoch, &decisions, version, this.host.wall()) {
            Err(error) if error.is_full() && this.replica.is_intact() => {
                tracing::error!(%error, "this controller cannot write metadata because the disk is full; free some disk space");
                let is_alone = this.replica.facts().voters.all.len() == 1;
                if is_alone && this.replica.end() == committed { log.refuse() } else { log.abandon() }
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
            let (decisions, version) = active.log.take_decided_before(records.len());
            self.replica.write(epoch, &decisions, version, now)?;
        }
        self.replica.write_control(epoch, records, now)
    }

    /// Performs the actions that access the disk, in order. Returns the messages to send afterwards.
    pub(super) async fn act(self, actions: Vec<Action>) -> Result<(Self, Vec<Message>), MetadataError> {
        let is_disks = |action: &Action| match action {
            Action::AnswerRecords(_, _, from, _) => *from < self.replica.end(),
            Action::Ask(..) | Action::Answer(..) | Action::AnswerChange(..) | Action::Tell(..) => false,
            _ => true,
        };
        if !actions.iter().any(is_disks) {
            return self.act_now(actions);
        }
        let host = self.host.clone();
        host.offload(Pool::Flush, move || self.act_now(actions)).await
    }

    fn act_now(mut self, actions: Vec<Action>) -> Result<(Self, Vec<Message>), MetadataError> {
        let mut messages = Vec::new();
        for action in actions {
            match action {
                Action::Persist(election) => self.replica.persist(&election)?,
                Action::Joined => self.replica.join()?,
                Action::Change(change) => self.apply_change(change)?,
                Action::Lead(epoch, records) => {
                    self.replica.write_control(epoch, &records, self.host.wall())?
                }
                Action::Write(epoch, records) => self.write_between_decisions(epoch, &records)?,
                Action::AnswerChange(asker, result) => messages.push(Message::AnswerChange(asker, result)),
                Action::Ask(question, to, request) => messages.push(Message::Ask(question, to, request)),
                Action::Answer(asker, response) => messages.push(Message::Answer(asker, response)),
                Action::AnswerRecords(asker, response, from, bytes_max) => {
                    let records = self.replica.read(from, bytes_max)?;
                    messages.push(Message::Answer(asker, with_records(response, records)));
                }
                Action::AnswerSnapshot(asker, response, bytes_max) => {
                    messages.push(Message::Answer(asker, self.with_snapshot(response, bytes_max)?));
                }
                Action::Tell(_, unfit) => messages.push(Message::Tell(unfit.to_string())),
            }
        }
        Ok((self, messages))
    }

    fn apply_change(&mut self, change: Change) -> Result<(), MetadataError> {
        match self.replica.change(change, self.host.wall()) {
            Ok(None) => {}
            Ok(Some(image)) => self.replay = Replay::from_image(image),
            // The snapshot is a separate file, so the log is unchanged.
            Err(error @ MetadataError::Snapshot { .. }) => {
                tracing::warn!(%error, "a fetched metadata snapshot is unreadable; fetching it again");
                self.member.log_refused(self.host.mono());
            }
            Err(error) if error.is_full() && self.replica.is_intact() => {
                if self.told.is_full(true) {
                    tracing::error!(%error, "cannot apply metadata changes because the disk is full; free some disk space");
                }
                self.member.log_refused(self.host.mono());
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        if self.told.is_full(false) {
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
            let refusal = match self.replica.read_snapshot(id, position, bytes_max)? {
                None => ErrorCode::SnapshotNotFound,
                Some((size, _)) if position >= size => ErrorCode::PositionOutOfRange,
                Some((size, bytes)) => {
                    partition.size = i64::try_from(size).unwrap_or(i64::MAX);
                    partition.unaligned_records = Some(bytes.into());
                    continue;
                }
            };
            partition.error_code = refusal.code();
        }
        Ok(Response::Follow(Answer::FetchSnapshot(response)))
    }
}

fn with_records(mut response: FetchResponse, records: bytes::Bytes) -> Response {
    for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.records = Some(records.clone().into());
    }
    Response::Follow(Answer::Fetch(response))
}
