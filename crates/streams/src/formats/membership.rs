//! The user data that the members of a classic group exchange with the group's leader.
//!
//! Both messages begin with a version. Later versions may only append fields, and decoders ignore what follows the
//! fields that they know, so that an application can be upgraded one instance at a time.

use std::collections::{BTreeMap, BTreeSet};

use klamm_protocol::ordered::CollectOrdered;

use super::primitives::{Reader, put_count, put_text};
use crate::record::TaskId;

const VERSION: u8 = 1;

/// What a member tells the leader when it joins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Subscription {
    pub(crate) process_id: String,
    /// A hash of the source and changelog topics of each subtopology.
    pub(crate) topology_hash: u64,
    /// A hash of the topology and of its topics' partition counts.
    pub(crate) layout_hash: u64,
    /// The tasks that the member has open.
    pub(crate) tasks: BTreeSet<TaskId>,
    /// For each task whose state is on the member's disk, the sum of its changelog offsets.
    pub(crate) offset_sums: BTreeMap<TaskId, i64>,
}

/// What the leader tells a member in addition to its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The layout hash that the member joined with. A static member that restarts may receive its previous assignment,
    /// and recognizes by this that it was computed for another topology or other partitions.
    pub(crate) member_layout_hash: u64,
    pub(crate) leader_topology_hash: u64,
    /// Whether the member must start another rebalance, because the leader has left some tasks unassigned.
    pub(crate) must_rejoin: bool,
}

impl Subscription {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_text(&mut out, &self.process_id);
        out.extend(self.topology_hash.to_be_bytes());
        out.extend(self.layout_hash.to_be_bytes());
        put_count(&mut out, self.tasks.len());
        for task in &self.tasks {
            put_task(&mut out, *task);
        }
        put_count(&mut out, self.offset_sums.len());
        for (task, sum) in &self.offset_sums {
            put_task(&mut out, *task);
            out.extend(sum.to_be_bytes());
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        reader.u8().filter(|version| *version >= VERSION)?;
        Some(Self {
            process_id: reader.text()?.to_owned(),
            topology_hash: u64::from_be_bytes(reader.array()?),
            layout_hash: u64::from_be_bytes(reader.array()?),
            tasks: reader.list(read_task)?.into_iter().collect_ordered(),
            offset_sums: reader
                .list(|reader| Some((read_task(reader)?, reader.i64()?)))?
                .into_iter()
                .collect_ordered(),
        })
    }
}

impl Assignment {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend(self.member_layout_hash.to_be_bytes());
        out.extend(self.leader_topology_hash.to_be_bytes());
        out.push(self.must_rejoin.into());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        reader.u8().filter(|version| *version >= VERSION)?;
        Some(Self {
            member_layout_hash: u64::from_be_bytes(reader.array()?),
            leader_topology_hash: u64::from_be_bytes(reader.array()?),
            must_rejoin: reader.u8()? != 0,
        })
    }
}

fn put_task(out: &mut Vec<u8>, task: TaskId) {
    out.extend(task.subtopology.to_be_bytes());
    out.extend(task.partition.to_be_bytes());
}

fn read_task(reader: &mut Reader<'_>) -> Option<TaskId> {
    Some(TaskId { subtopology: u32::from_be_bytes(reader.array()?), partition: reader.i32()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_keeps_its_bytes_and_later_versions_are_read() {
        let task = TaskId { subtopology: 1, partition: 2 };
        let subscription = Subscription {
            process_id: "p".into(),
            topology_hash: 7,
            layout_hash: 6,
            tasks: [task].into(),
            offset_sums: [(task, 9)].into(),
        };
        let bytes = b"\x01\0\0\0\x01p\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x06\0\0\0\x01\0\0\0\x01\0\0\0\x02\
                      \0\0\0\x01\0\0\0\x01\0\0\0\x02\0\0\0\0\0\0\0\x09";
        assert_eq!(subscription.encode(), bytes);
        assert_eq!(Subscription::decode(&[b"\x02", &bytes[1..], b"more"].concat()), Some(subscription));

        let assignment = Assignment { member_layout_hash: 7, leader_topology_hash: 8, must_rejoin: true };
        let bytes = b"\x01\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\x01";
        assert_eq!(assignment.encode(), bytes);
        assert_eq!(Assignment::decode(&[b"\x02", &bytes[1..], b"more"].concat()), Some(assignment));
    }
}
