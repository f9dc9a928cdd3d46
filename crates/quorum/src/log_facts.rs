//! What the metadata log of this node holds, as far as the protocol asks: kept in memory by who has the files.

use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::Voter;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_replication::copying::common_end;

/// Ends, epochs, snapshot and voters of a metadata log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogFacts {
    /// The newest snapshot; what lies below its end may be gone.
    pub snapshot: Option<CheckpointId>,
    /// What the log begins behind: a snapshot's end, and the epoch of the record before it. `None` if it begins at 0.
    pub start: Option<CheckpointId>,
    /// Where each epoch of the log begins, rising.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// Behind the last record.
    pub end: Offset,
    /// Behind the last record that survives a power cut.
    pub durable_end: Offset,
    /// The latest voters, committed or not (Q27); empty for who only observes.
    pub voters: Voters,
    /// Who voted before them, for as long as that change may not be committed.
    pub earlier_voters: Vec<Voter>,
}

/// Who votes, by the latest record that says so.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// All of them. Those of a static quorum have no directory.
    pub all: Vec<Voter>,
    /// Behind the record that names them; `None` if neither log nor snapshot has one, but what formatting left, or
    /// configuration.
    pub end: Option<Offset>,
    /// They stand in the log and can change (`kraft.version` 1).
    pub is_dynamic: bool,
}

/// How a copy goes on that ends at an offset, with a last record of some epoch (Q15).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuation {
    /// With the records from there on.
    Records,
    /// With this snapshot.
    Snapshot(CheckpointId),
    /// It goes back: here this epoch ends at this offset.
    Diverging(LeaderEpoch, Offset),
}

impl LogFacts {
    /// The epoch of the last record; 0 if there never was one.
    #[must_use]
    pub fn last_epoch(&self) -> LeaderEpoch {
        let of_log = self.epochs.last().map(|(epoch, _)| *epoch);
        of_log.or(self.snapshot.map(|snapshot| snapshot.epoch)).unwrap_or(LeaderEpoch(0))
    }

    /// Where to cut this log, of which its leader says that `epoch` ends at `end` there (Q17).
    #[must_use]
    pub fn common_end(&self, epoch: LeaderEpoch, end: Offset) -> Offset {
        common_end(&self.epochs, self.end, (epoch, end))
    }

    /// How a copy of this log goes on that ends at `end` with a record of `epoch`.
    #[must_use]
    pub fn continuation(&self, end: Offset, epoch: LeaderEpoch) -> Continuation {
        if let Some(snapshot) = self.snapshot {
            let is_gone = |start: CheckpointId| {
                end < start.end_offset
                    || end == start.end_offset && epoch != start.epoch
                    || epoch < start.epoch
            };
            if end <= Offset(0) || self.start.is_some_and(is_gone) {
                return Continuation::Snapshot(snapshot);
            }
        }
        let (known, known_end) = self.end_of(epoch);
        if known == epoch && (Offset(0)..=known_end).contains(&end) {
            Continuation::Records
        } else {
            Continuation::Diverging(known, known_end)
        }
    }

    /// The largest epoch up to `epoch`, and where it ends.
    fn end_of(&self, epoch: LeaderEpoch) -> (LeaderEpoch, Offset) {
        let above = self.epochs.partition_point(|(known, _)| *known <= epoch);
        let end = self.epochs.get(above).map_or(self.end, |(_, start)| *start);
        match above.checked_sub(1) {
            Some(at) => (self.epochs[at].0, end),
            None => self.start.map_or((LeaderEpoch(0), Offset(0)), |start| (start.epoch, start.end_offset)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(end: i64, epoch: i32) -> CheckpointId {
        CheckpointId { end_offset: Offset(end), epoch: LeaderEpoch(epoch) }
    }

    #[test]
    fn q15_a_copy_goes_on_with_records_a_snapshot_or_goes_back() {
        use Continuation::{Diverging, Records, Snapshot};
        let epochs = vec![(LeaderEpoch(2), Offset(10)), (LeaderEpoch(4), Offset(20))];
        let mut log = LogFacts { epochs, end: Offset(25), ..LogFacts::default() };
        let goes_on = |log: &LogFacts, end, epoch| log.continuation(Offset(end), LeaderEpoch(epoch));
        assert_eq!(goes_on(&log, 0, 0), Records);
        assert_eq!(goes_on(&log, 25, 4), Records);
        assert_eq!(goes_on(&log, 20, 2), Records);
        assert_eq!(goes_on(&log, 21, 2), Diverging(LeaderEpoch(2), Offset(20)));
        assert_eq!(goes_on(&log, 26, 4), Diverging(LeaderEpoch(4), Offset(25)));
        assert_eq!(
            goes_on(&log, 22, 3),
            Diverging(LeaderEpoch(2), Offset(20)),
            "an epoch that is unknown here"
        );

        (log.snapshot, log.start) = (Some(id(22, 4)), Some(id(10, 1)));
        assert_eq!(goes_on(&log, 0, 0), Snapshot(id(22, 4)));
        assert_eq!(goes_on(&log, 9, 1), Snapshot(id(22, 4)));
        assert_eq!(goes_on(&log, 10, 1), Records);
        assert_eq!(goes_on(&log, 10, 2), Snapshot(id(22, 4)), "at the start with another epoch");
        assert_eq!(goes_on(&log, 12, 0), Snapshot(id(22, 4)), "an epoch older than all that is here");
        assert_eq!(goes_on(&log, 25, 4), Records);
    }
}
