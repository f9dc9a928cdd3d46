//! Interprets the responses of controllers.

use bytes::Bytes;
use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{FetchResponse, PartitionData};
use klamm_protocol::messages::fetch_snapshot::{FetchSnapshotResponse, ResponsePartitionSnapshot};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::Records;

use super::records::whole_batches;
use super::{Address, Change, Download, Leader, METADATA_TOPIC, Observer, Told, Unfit};
use crate::log_facts::LogFacts;

impl Observer {
    pub(super) fn take_fetch(
        &mut self,
        now: MonoMs,
        log: &LogFacts,
        response: FetchResponse,
    ) -> Result<Change, Unfit> {
        self.check(response.error_code)?;
        let FetchResponse { responses, node_endpoints, .. } = response;
        let is_ours = |topic: &klamm_protocol::messages::fetch::FetchableTopicResponse| {
            topic.topic_id == METADATA_TOPIC_ID.0 || &*topic.topic == METADATA_TOPIC
        };
        let partitions = responses.into_iter().filter(is_ours).flat_map(|topic| topic.partitions);
        let partition = partitions.into_iter().find(|partition| partition.partition_index == 0);
        let partition = partition.ok_or(Unfit::OffTopic)?;
        let leader = NodeId(partition.current_leader.leader_id);
        let address = node_endpoints.iter().find(|node| node.node_id == leader.0).and_then(|node| {
            Some(Address { host: node.host.to_string(), port: u16::try_from(node.port).ok()? })
        });
        let epoch = LeaderEpoch(partition.current_leader.leader_epoch);
        if !self.hear(now, Told { epoch, leader, address }, partition.error_code)? {
            return Ok(Change::None);
        }
        self.heard_at = now;
        self.take_partition(log, partition)
    }

    /// Handles the leader's data for the metadata partition.
    fn take_partition(&mut self, log: &LogFacts, partition: PartitionData) -> Result<Change, Unfit> {
        let diverging = &partition.diverging_epoch;
        if diverging.epoch >= 0 && diverging.end_offset >= 0 {
            let to = log.common_end(LeaderEpoch(diverging.epoch), Offset(diverging.end_offset));
            if to < self.committed {
                return Err(Unfit::CutsCommitted { to, committed: self.committed });
            }
            // Truncating nothing and repeating the same fetch would loop forever.
            return if to < log.end { Ok(Change::Truncate(to)) } else { Err(Unfit::OffTopic) };
        }
        let snapshot = &partition.snapshot_id;
        if snapshot.epoch >= 0 && snapshot.end_offset >= 0 {
            let end_offset = Offset(snapshot.end_offset);
            let epoch = LeaderEpoch(snapshot.epoch);
            if end_offset <= self.committed {
                return Err(Unfit::CutsCommitted { to: end_offset, committed: self.committed });
            }
            self.download = Some(Download { id: CheckpointId { end_offset, epoch }, position: 0 });
            return Ok(Change::None);
        }
        let region = inline(partition.records);
        let batches = whole_batches(&region, log, self.asked_epoch)
            .map_err(|reason| Unfit::Records { end: log.end, reason })?;
        // A new leader does not know the high watermark yet, and sends -1.
        self.watermark = self.watermark.max(Offset(partition.high_watermark));
        self.knows_watermark |= partition.high_watermark >= 0;
        if batches.is_empty() {
            self.log_changed(log.end);
            return Ok(Change::None);
        }
        Ok(Change::Append(batches))
    }

    pub(super) fn take_snapshot(
        &mut self,
        now: MonoMs,
        response: FetchSnapshotResponse,
    ) -> Result<Change, Unfit> {
        self.check(response.error_code)?;
        let FetchSnapshotResponse { topics, node_endpoints, .. } = response;
        let partitions = topics.into_iter().filter(|topic| &*topic.name == METADATA_TOPIC);
        let mut partitions = partitions.flat_map(|topic| topic.partitions);
        let partition = partitions.find(|partition| partition.index == 0).ok_or(Unfit::OffTopic)?;
        let leader = NodeId(partition.current_leader.leader_id);
        let address = node_endpoints.iter().find(|node| node.node_id == leader.0);
        let address = address.map(|node| Address { host: node.host.to_string(), port: node.port });
        let epoch = LeaderEpoch(partition.current_leader.leader_epoch);
        let is_gone = [ErrorCode::SnapshotNotFound, ErrorCode::PositionOutOfRange]
            .iter()
            .any(|gone| gone.code() == partition.error_code);
        if !self.hear(now, Told { epoch, leader, address }, partition.error_code)? {
            if is_gone {
                // The leader has a newer snapshot, which the next fetch response will identify.
                self.download = None;
            }
            return Ok(Change::None);
        }
        self.heard_at = now;
        self.take_chunk(partition)
    }

    fn take_chunk(&mut self, partition: ResponsePartitionSnapshot) -> Result<Change, Unfit> {
        let Some(Download { id, position }) = self.download else { return Ok(Change::None) };
        let answered = (partition.snapshot_id.end_offset, partition.snapshot_id.epoch, partition.position);
        let bytes = inline(partition.unaligned_records);
        let next = position.saturating_add(bytes.len() as i64);
        let is_last = next == partition.size;
        if answered != (id.end_offset.0, id.epoch.0, position)
            || next > partition.size
            || bytes.is_empty() && !is_last
        {
            self.download = None;
            return Err(Unfit::OffTopic);
        }
        self.download = (!is_last).then_some(Download { id, position: next });
        if is_last {
            // A snapshot contains only committed records, whatever high watermark was last reported.
            self.watermark = self.watermark.max(id.end_offset);
        }
        Ok(Change::Snapshot { id, position: position as u64, bytes, is_last })
    }

    /// Checks the top-level error code, which carries no information about the leader.
    fn check(&self, code: i16) -> Result<(), Unfit> {
        match ErrorCode::from_code(code) {
            Some(ErrorCode::None) => Ok(()),
            Some(ErrorCode::InconsistentClusterId) => {
                Err(Unfit::OtherCluster(self.settings.cluster_id.clone()))
            }
            other => Err(Unfit::Refuses(other.unwrap_or(ErrorCode::UnknownServerError))),
        }
    }

    /// Updates the leader from a response. Returns `true` if the response is a successful one from the
    /// leader, in the epoch of the request.
    fn hear(&mut self, now: MonoMs, told: Told, code: i16) -> Result<bool, Unfit> {
        let is_success = match ErrorCode::from_code(code) {
            Some(ErrorCode::None) => true,
            Some(
                ErrorCode::NotLeaderOrFollower
                | ErrorCode::FencedLeaderEpoch
                | ErrorCode::UnknownLeaderEpoch
                | ErrorCode::BrokerNotAvailable
                | ErrorCode::SnapshotNotFound
                | ErrorCode::PositionOutOfRange,
            ) => false,
            other => return Err(Unfit::Refuses(other.unwrap_or(ErrorCode::UnknownServerError))),
        };
        let epoch = told.epoch;
        let is_news = self.learn(now, told)?;
        if is_success && epoch == self.asked_epoch {
            if let Some(leader) = &mut self.leader {
                leader.has_answered = true;
            }
            return Ok(true);
        }
        if !is_news {
            self.ask_elsewhere(now, self.settings.retry_backoff_ms);
        }
        Ok(false)
    }

    /// Updates the epoch and leader from a hint of any origin. Returns `true` if anything changed. In that
    /// case the leader is contacted immediately, and its fetch timeout restarts.
    pub(crate) fn learn(&mut self, now: MonoMs, told: Told) -> Result<bool, Unfit> {
        let Told { epoch, leader, address } = told;
        if epoch < self.epoch {
            return Ok(false);
        }
        if epoch == LeaderEpoch(i32::MAX) {
            // No election could follow this epoch.
            return Err(Unfit::OffTopic);
        }
        if leader == self.settings.node {
            return Err(Unfit::NamesThisNode(leader));
        }
        let mut is_news = epoch > self.epoch;
        if is_news {
            self.epoch = epoch;
            self.leader = None;
            self.download = None;
        }
        if leader.0 >= 0 {
            match &mut self.leader {
                Some(known) if known.node != leader => {
                    return Err(Unfit::SecondLeader { epoch, known: known.node, named: leader });
                }
                Some(known) => {
                    is_news |= address.is_some() && known.address != address;
                    known.address = address.or(known.address.take());
                }
                None => {
                    self.leader = Some(Leader { node: leader, address, has_answered: false });
                    is_news = true;
                }
            }
        }
        if is_news {
            self.heard_at = now;
            self.retry_at = now;
        }
        Ok(is_news)
    }
}

fn inline(records: Option<Records>) -> Bytes {
    records.and_then(|records| records.as_inline().cloned()).unwrap_or_default()
}
