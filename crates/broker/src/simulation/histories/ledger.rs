//! A model of what clients know about their topics, and therefore of what the broker must store.
//!
//! The ledger does no I/O. The simulation reports requests and responses to it, and then checks the records
//! that it reads against it.

use std::collections::{BTreeMap, BTreeSet};

use klamm_protocol::ids::Uuid;

/// Every topic that may exist, by name.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) topics: BTreeMap<String, Known>,
    /// The DeleteRecords operations that have not received a response yet.
    cuts: Vec<Cut>,
    next_value: u64,
}

/// A topic name, a partition, and the offset below which records are deleted.
type Cut = (String, usize, i64);

/// The topic that currently has a given name.
pub(super) struct Known {
    pub(super) id: Uuid,
    pub(super) partitions: Vec<Records>,
    /// Whether a deletion was requested and not confirmed.
    pub(super) is_doubtful: bool,
}

/// The records of one partition, and the producer that writes them.
#[derive(Default)]
pub(super) struct Records {
    acknowledged: BTreeMap<i64, String>,
    /// The value that was sent, possibly several times, and not acknowledged yet.
    pub(super) pending: Option<String>,
    /// The producer ID and epoch.
    pub(super) producer: Option<(i64, i16)>,
    pub(super) next_sequence: i32,
    /// Whether the producer is waiting for a response.
    pub(super) is_busy: bool,
    /// The lower and upper bound of the log start offset: the highest confirmed deletion offset, and the
    /// highest requested one.
    deleted: (i64, i64),
}

impl Ledger {
    /// Returns a value that no other record has.
    pub(super) fn new_value(&mut self) -> String {
        self.next_value += 1;
        // Some values are large enough to fill a segment.
        let padding = if self.next_value.is_multiple_of(5) { 200 } else { 0 };
        format!("{}{}", self.next_value, " ".repeat(padding))
    }

    pub(super) fn created(&mut self, name: &str, id: Uuid, partition_count: usize) {
        let partitions = (0..partition_count).map(|_| Records::default()).collect();
        self.topics.insert(name.to_owned(), Known { id, partitions, is_doubtful: false });
    }

    /// Records that a DeleteRecords request is being sent. Returns the ID of the topic that it is meant for.
    pub(super) fn begin_cut(&mut self, cut: Cut) -> Option<Uuid> {
        let topic = self.topics.get_mut(&cut.0)?;
        let deleted = &mut topic.partitions.get_mut(cut.1)?.deleted;
        deleted.1 = deleted.1.max(cut.2);
        self.cuts.push(cut);
        Some(topic.id)
    }

    /// Records the response to a DeleteRecords request, whether it succeeded or not. The request may have
    /// been applied to a newer topic with the same name, if that topic has enough records.
    pub(super) fn end_cut(&mut self, cut: &Cut, of: Uuid, is_done: bool) {
        self.cuts.retain(|one| one != cut);
        if let Some(records) = self.of(of, cut.1).filter(|_| is_done) {
            records.deleted.0 = records.deleted.0.max(cut.2);
        }
        self.may_be_cut(cut);
    }

    fn may_be_cut(&mut self, (name, partition, below): &Cut) {
        let named = self.topics.get_mut(name).and_then(|topic| topic.partitions.get_mut(*partition));
        if let Some(records) = named.filter(|records| records.end() + 1 >= *below) {
            records.deleted.1 = records.deleted.1.max(*below);
        }
    }

    /// Records a broker restart. Requests that were in flight never get a response.
    pub(super) fn restart(&mut self) {
        for cut in std::mem::take(&mut self.cuts) {
            self.may_be_cut(&cut);
        }
        let partitions = self.topics.values_mut().flat_map(|topic| &mut topic.partitions);
        partitions.for_each(|records| records.is_busy = false);
    }

    /// Returns the topic name, topic ID and index of every partition.
    pub(super) fn partitions(&self) -> Vec<(String, Uuid, usize)> {
        let of = |(name, topic): (&String, &Known)| {
            let name = name.clone();
            let id = topic.id;
            (0..topic.partitions.len()).map(move |at| (name.clone(), id, at))
        };
        self.topics.iter().flat_map(of).collect()
    }

    /// Returns, for each partition, the offset after its last acknowledged record.
    pub(super) fn ends(&self) -> Vec<Cut> {
        let of = |(name, id, at): (String, Uuid, usize)| {
            let end = self
                .topics
                .get(&name)
                .filter(|topic| topic.id == id)
                .map_or(0, |topic| topic.partitions[at].end());
            (name, at, end)
        };
        self.partitions().into_iter().map(of).collect()
    }

    /// Returns the partition, or `None` if its topic no longer exists.
    pub(super) fn of(&mut self, id: Uuid, partition: usize) -> Option<&mut Records> {
        self.topics.values_mut().find(|topic| topic.id == id)?.partitions.get_mut(partition)
    }
}

impl Records {
    pub(super) fn acknowledge(&mut self, offset: i64) {
        let value = self.pending.take().expect("a record is pending");
        let earlier = self.acknowledged.insert(offset, value);
        assert_eq!(earlier, None, "offset {offset} was acknowledged twice");
        self.next_sequence += 1;
    }

    /// Returns the offset after the last acknowledged record.
    pub(super) fn end(&self) -> i64 {
        self.acknowledged.keys().next_back().map_or(0, |last| last + 1)
    }

    /// Checks a log that starts at `log_start` and holds `stored`. Returns the first violation, if any.
    pub(super) fn fault(&self, log_start: i64, found: &[(i64, String)]) -> Option<String> {
        if !(self.deleted.0..=self.deleted.1).contains(&log_start) {
            return Some(format!(
                "the log starts at {log_start}, outside the expected bounds {:?}",
                self.deleted
            ));
        }
        let by_offset: BTreeMap<i64, &String> =
            found.iter().map(|(offset, value)| (*offset, value)).collect();
        if !found.is_sorted_by(|one, next| one.0 < next.0) {
            return Some("the offsets do not increase".to_owned());
        }
        for (offset, value) in self.acknowledged.range(log_start..) {
            if by_offset.get(offset) != Some(&value) {
                return Some(format!(
                    "{value:?} was acknowledged at offset {offset}, but the log has {:?} there",
                    by_offset.get(offset)
                ));
            }
        }
        let mut seen = BTreeSet::new();
        for (offset, value) in found {
            let is_known =
                self.acknowledged.get(offset) == Some(value) || self.pending.as_ref() == Some(value);
            if !is_known || !seen.insert(value) {
                return Some(format!("{value:?} at offset {offset} is a duplicate or was never sent"));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_duplicated_reordered_and_unknown_records_are_violations() {
        let mut records = Records::default();
        for (offset, value) in [(0, "a"), (1, "b"), (2, "c")] {
            records.pending = Some(value.to_owned());
            records.acknowledge(offset);
        }
        records.pending = Some("d".to_owned());
        records.deleted.1 = 1;
        let log = |values: &[&str], first: i64| -> Vec<(i64, String)> {
            (first..).zip(values.iter().map(|value| (*value).to_owned())).collect()
        };
        for (start, good) in [(0, log(&["a", "b", "c"], 0)), (1, log(&["b", "c", "d"], 1))] {
            assert_eq!(records.fault(start, &good), None);
        }
        let bad = [
            (0, log(&["a", "b"], 0)),
            (0, log(&["a", "c", "b"], 0)),
            (0, log(&["a", "b", "c", "d", "d"], 0)),
            (0, log(&["a", "b", "c", "x"], 0)),
            (2, log(&["c"], 2)),
        ];
        for (start, bad) in bad {
            assert!(records.fault(start, &bad).is_some(), "{start} {bad:?}");
        }
        records.deleted.0 = 1;
        assert!(records.fault(0, &log(&["a", "b", "c"], 0)).is_some(), "deleted records must not reappear");
    }
}
