//! The user data that the members of a classic group exchange with the group's leader.
//!
//! Both messages begin with a version. Later versions may only append fields, and decoders ignore what follows the
//! fields that they know, so that an application can be upgraded one instance at a time.

use std::collections::{BTreeMap, BTreeSet};

use klamm_util::ordered::CollectOrdered;

use super::primitives::{Reader, put_count, put_text};
use crate::location::{Endpoint, Host};
use crate::record::TaskId;

/// The version that is written, and the oldest that is read. It is that of the previous release, and must stay readable for
/// one release after a new version is added.
const VERSION: u8 = 3;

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
    /// For each task whose state the member has open or on disk, the sum of its changelog offsets.
    pub(crate) offset_sums: BTreeMap<TaskId, i64>,
    pub(crate) standbys: BTreeSet<TaskId>,
    pub(crate) warm_ups: BTreeSet<TaskId>,
    pub(crate) endpoint: Option<Endpoint>,
    pub(crate) tags: BTreeMap<String, String>,
    /// Where a task's changelogs ended when its state was at its offset sum, if the member knows that.
    pub(crate) end_offset_sums: BTreeMap<TaskId, i64>,
    /// The takeovers of the last assignment that the member has not finished.
    pub(crate) takeovers: BTreeSet<TaskId>,
    /// A hash of the source topics of each subtopology. Members that agree on it can share the tasks.
    pub(crate) sources_hash: u64,
    /// The subtopologies that have no changelogs.
    pub(crate) stateless: Vec<u32>,
    /// When the member first joined, on its wall clock.
    pub(crate) started_at_ms: i64,
    /// The upgraded tasks of the last assignment.
    pub(crate) upgraded: BTreeSet<TaskId>,
}

/// What the leader tells a member in addition to its partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The layout hash that the member joined with. A static member that restarts may receive its previous assignment,
    /// and recognizes by this that it was computed for another topology or other partitions.
    pub(crate) member_layout_hash: u64,
    /// The member's own topology hash if it can share the tasks with the leader, or else the leader's.
    pub(crate) leader_topology_hash: u64,
    /// Whether the member must start another rebalance, because the leader has left some tasks unassigned.
    pub(crate) must_rejoin: bool,
    pub(crate) standbys: BTreeSet<TaskId>,
    /// The standby tasks for which the member starts a rebalance when it has caught up.
    pub(crate) warm_ups: BTreeSet<TaskId>,
    pub(crate) hosts: Vec<Host>,
    /// The tasks that the member has, or will get in the next rebalance, because its copies have caught up.
    pub(crate) takeovers: BTreeSet<TaskId>,
    /// The tasks that belong to a later release than the member's.
    pub(crate) upgraded: BTreeSet<TaskId>,
}

impl Subscription {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_text(&mut out, &self.process_id);
        out.extend(self.topology_hash.to_be_bytes());
        out.extend(self.layout_hash.to_be_bytes());
        put_tasks(&mut out, &self.tasks);
        put_sums(&mut out, &self.offset_sums);

        put_tasks(&mut out, &self.standbys);
        put_tasks(&mut out, &self.warm_ups);
        put_text(&mut out, &self.endpoint.as_ref().map_or(String::new(), Endpoint::to_string));
        put_count(&mut out, self.tags.len());
        self.tags.iter().flat_map(|(name, value)| [name, value]).for_each(|text| put_text(&mut out, text));

        put_sums(&mut out, &self.end_offset_sums);
        put_tasks(&mut out, &self.takeovers);
        out.extend(self.sources_hash.to_be_bytes());
        put_count(&mut out, self.stateless.len());
        out.extend(self.stateless.iter().flat_map(|subtopology| subtopology.to_be_bytes()));
        out.extend(self.started_at_ms.to_be_bytes());
        put_tasks(&mut out, &self.upgraded);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        reader.u8().filter(|version| *version >= VERSION)?;

        let read_tag = |reader: &mut Reader<'_>| Some((reader.text()?.to_owned(), reader.text()?.to_owned()));
        Some(Self {
            process_id: reader.text()?.to_owned(),
            topology_hash: u64::from_be_bytes(reader.array()?),
            layout_hash: u64::from_be_bytes(reader.array()?),
            tasks: read_tasks(&mut reader)?,
            offset_sums: read_sums(&mut reader)?,
            standbys: read_tasks(&mut reader)?,
            warm_ups: read_tasks(&mut reader)?,
            endpoint: Endpoint::parse(reader.text()?),
            tags: reader.list(read_tag)?.into_iter().collect_ordered(),
            end_offset_sums: read_sums(&mut reader)?,
            takeovers: read_tasks(&mut reader)?,
            sources_hash: u64::from_be_bytes(reader.array()?),
            stateless: reader.list(|reader| reader.array().map(u32::from_be_bytes))?,
            started_at_ms: reader.i64()?,
            upgraded: read_tasks(&mut reader)?,
        })
    }
}

impl Assignment {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend(self.member_layout_hash.to_be_bytes());
        out.extend(self.leader_topology_hash.to_be_bytes());
        out.push(self.must_rejoin.into());
        put_tasks(&mut out, &self.standbys);
        put_tasks(&mut out, &self.warm_ups);
        put_count(&mut out, self.hosts.len());
        for host in &self.hosts {
            put_text(&mut out, &host.endpoint.to_string());
            put_tasks(&mut out, &host.active);
            put_tasks(&mut out, &host.standbys);
        }
        put_tasks(&mut out, &self.takeovers);
        put_tasks(&mut out, &self.upgraded);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        reader.u8().filter(|version| *version >= VERSION)?;

        Some(Self {
            member_layout_hash: u64::from_be_bytes(reader.array()?),
            leader_topology_hash: u64::from_be_bytes(reader.array()?),
            must_rejoin: reader.u8()? != 0,
            standbys: read_tasks(&mut reader)?,
            warm_ups: read_tasks(&mut reader)?,
            hosts: reader.list(|reader| {
                let endpoint = Endpoint::parse(reader.text()?)?;
                Some(Host { endpoint, active: read_tasks(reader)?, standbys: read_tasks(reader)? })
            })?,
            takeovers: read_tasks(&mut reader)?,
            upgraded: read_tasks(&mut reader)?,
        })
    }
}

fn put_sums(out: &mut Vec<u8>, sums: &BTreeMap<TaskId, i64>) {
    put_count(out, sums.len());
    for (task, sum) in sums {
        put_task(out, *task);
        out.extend(sum.to_be_bytes());
    }
}

fn read_sums(reader: &mut Reader<'_>) -> Option<BTreeMap<TaskId, i64>> {
    Some(reader.list(|reader| Some((read_task(reader)?, reader.i64()?)))?.into_iter().collect_ordered())
}

fn put_tasks(out: &mut Vec<u8>, tasks: &BTreeSet<TaskId>) {
    put_count(out, tasks.len());
    tasks.iter().for_each(|task| put_task(out, *task));
}

fn read_tasks(reader: &mut Reader<'_>) -> Option<BTreeSet<TaskId>> {
    Some(reader.list(read_task)?.into_iter().collect_ordered())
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

    const TASK: TaskId = TaskId { subtopology: 1, partition: 2 };
    /// A list that has only `TASK`.
    const TASKS: &[u8] = b"\0\0\0\x01\0\0\0\x01\0\0\0\x02";
    const EMPTY: &[u8] = b"\0\0\0\0";

    #[test]
    fn a_subscription_has_the_bytes_of_the_previous_release_and_later_ones_may_append_to_it() {
        let subscription = Subscription {
            process_id: "p".into(),
            topology_hash: 7,
            layout_hash: 6,
            tasks: [TASK].into(),
            offset_sums: [(TASK, 9)].into(),
            warm_ups: [TASK].into(),
            endpoint: Endpoint::parse("a:1"),
            end_offset_sums: [(TASK, 11)].into(),
            takeovers: [TASK].into(),
            sources_hash: 5,
            stateless: vec![4],
            started_at_ms: 3,
            upgraded: [TASK].into(),
            ..Subscription::default()
        };
        let long = u64::to_be_bytes;
        let identity = [&b"\0\0\0\x01p"[..], &long(7), &long(6), TASKS, TASKS, &long(9)].concat();
        let placement = [EMPTY, TASKS, b"\0\0\0\x03a:1", EMPTY].concat();
        let readiness =
            [TASKS, &long(11), TASKS, &long(5), b"\0\0\0\x01\0\0\0\x04", &long(3), TASKS].concat();
        let fields = [identity, placement, readiness].concat();

        assert_eq!(subscription.encode(), [b"\x03", &fields[..]].concat());
        assert_eq!(Subscription::decode(&[b"\x04", &fields[..], b"more"].concat()), Some(subscription));
        assert_eq!(Subscription::decode(&[b"\x02", &fields[..]].concat()), None);
    }

    #[test]
    fn an_assignment_has_the_bytes_of_the_previous_release_and_later_ones_may_append_to_it() {
        let assignment = Assignment {
            member_layout_hash: 7,
            leader_topology_hash: 8,
            must_rejoin: true,
            standbys: [TASK].into(),
            takeovers: [TASK].into(),
            upgraded: [TASK].into(),
            ..Assignment::default()
        };
        let long = u64::to_be_bytes;
        let fields = [&long(7)[..], &long(8), b"\x01", TASKS, EMPTY, EMPTY, TASKS, TASKS].concat();

        assert_eq!(assignment.encode(), [b"\x03", &fields[..]].concat());
        assert_eq!(Assignment::decode(&[b"\x04", &fields[..], b"more"].concat()), Some(assignment));
        assert_eq!(Assignment::decode(&[b"\x02", &fields[..]].concat()), None);
    }
}
