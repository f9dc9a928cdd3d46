//! The placement of replicas while a plan is being made, with the load that it puts on each broker.
//!
//! Brokers and partitions are identified by their positions in sorted order, which makes plans deterministic.
//!
//! **Invariant:** The loads always match the replica lists, because only this module changes either.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use klamm_util::sort::SharedSort;

use crate::model::{Broker, BrokerState, Move, Partition};

/// Sums of sizes are signed for subtraction, and wide enough that no input overflows them.
pub(crate) type Bytes = i128;

pub(crate) struct Placement<'a> {
    brokers: Vec<BrokerLoad>,
    partitions: Vec<Placed<'a>>,
    /// The positions of each topic's partitions.
    topics: Vec<Range<usize>>,
    /// The replica count of each topic on each broker, with one row per topic.
    topic_counts: Vec<u32>,
    available: Vec<usize>,
    /// A broker without a rack counts as a rack of its own.
    rack_count: usize,
    step_count: u64,
}

pub(crate) struct BrokerLoad {
    pub(crate) id: i32,
    pub(crate) state: BrokerState,
    pub(crate) replica_count: u32,
    pub(crate) bytes: Bytes,
    /// A number that is the same for all brokers in a rack.
    pub(crate) rack: Option<usize>,
    /// The disk space that is left for new replicas, if it is known.
    room: Option<Bytes>,
    was_denied_replica: Cell<bool>,
}

pub(crate) struct Placed<'a> {
    pub(crate) input: &'a Partition,
    pub(crate) topic: usize,
    pub(crate) replicas: Vec<usize>,
    pub(crate) is_movable: bool,
    is_repair: bool,
    /// A copy of the input's size, which saves a cache miss in the hottest loops.
    size_bytes: u64,
}

impl Placed<'_> {
    pub(crate) fn size(&self) -> Bytes {
        self.size_bytes.into()
    }
}

impl BrokerLoad {
    fn unregistered(id: i32) -> Self {
        Self {
            id,
            state: BrokerState::Cordoned,
            replica_count: 0,
            bytes: 0,
            rack: None,
            room: None,
            was_denied_replica: Cell::new(false),
        }
    }

    fn registered(broker: &Broker, rack: Option<usize>, disk_percent_max: u8) -> Self {
        let room = broker.disk.map(|disk| {
            Bytes::from(disk.capacity_bytes) * Bytes::from(disk_percent_max) / 100
                - Bytes::from(disk.used_bytes)
        });
        Self { state: broker.state, rack, room, ..Self::unregistered(broker.id) }
    }

    fn reserve(&mut self, bytes: Bytes) {
        self.room = self.room.map(|room| room - bytes);
    }
}

impl<'a> Placement<'a> {
    pub(crate) fn new(brokers: &'a [Broker], partitions: &'a [Partition], disk_percent_max: u8) -> Self {
        let mut by_id = BTreeMap::new();
        for broker in brokers {
            let rack = brokers.iter().position(|other| other.rack.is_some() && other.rack == broker.rack);
            by_id.insert(broker.id, BrokerLoad::registered(broker, rack, disk_percent_max));
        }
        for id in partitions.iter().flat_map(|partition| &partition.replicas) {
            by_id.entry(*id).or_insert_with(|| BrokerLoad::unregistered(*id));
        }
        let brokers: Vec<_> = by_id.into_values().collect();

        let racks: BTreeSet<_> = brokers.iter().map(|broker| broker.rack.ok_or(broker.id)).collect();
        let mut placement = Self {
            rack_count: racks.len(),
            available: (0..brokers.len())
                .filter(|broker| brokers[*broker].state == BrokerState::Available)
                .collect(),
            brokers,
            partitions: Vec::with_capacity(partitions.len()),
            topics: Vec::new(),
            topic_counts: Vec::new(),
            step_count: 0,
        };

        let mut sorted: Vec<_> = partitions.iter().collect();
        sorted.shared_sort_by_key(|partition| (&partition.topic, partition.index));
        for topic in sorted.chunk_by(|a, b| a.topic == b.topic) {
            placement.push_topic(topic);
        }
        placement
    }

    fn push_topic(&mut self, partitions: &[&'a Partition]) {
        let topic = self.topics.len();
        let start = self.partitions.len();
        self.topics.push(start..start + partitions.len());
        self.topic_counts.resize(self.topics.len() * self.brokers.len(), 0);

        for (partition, input) in (start..).zip(partitions) {
            let replicas: Vec<_> = input
                .replicas
                .iter()
                .map(|id| self.brokers.partition_point(|broker| broker.id < *id))
                .collect();
            let is_movable = !input.is_pinned && input.leader.is_some() && !replicas.is_empty();
            self.partitions.push(Placed {
                input,
                topic,
                replicas: Vec::new(),
                is_movable,
                is_repair: false,
                size_bytes: input.size_bytes,
            });

            for broker in replicas {
                self.add(partition, broker);
                if input.is_pinned && !self.is_in_sync(partition, broker) {
                    self.brokers[broker].reserve(input.size_bytes.into());
                }
            }
        }
    }

    pub(crate) fn brokers(&self) -> &[BrokerLoad] {
        &self.brokers
    }

    pub(crate) fn partitions(&self) -> &[Placed<'a>] {
        &self.partitions
    }

    pub(crate) fn topics(&self) -> &[Range<usize>] {
        &self.topics
    }

    /// Returns the brokers that receive replicas.
    pub(crate) fn available(&self) -> &[usize] {
        &self.available
    }

    /// Returns a number that grows whenever a replica is replaced.
    pub(crate) fn step_count(&self) -> u64 {
        self.step_count
    }

    pub(crate) fn topic_count(&self, topic: usize, broker: usize) -> u32 {
        self.topic_counts[topic * self.brokers.len() + broker]
    }

    /// Returns whether moving this partition's replica leaves its topic at least as evenly spread.
    pub(crate) fn keeps_topic_even(&self, partition: usize, source: usize, target: usize) -> bool {
        let topic = self.partitions[partition].topic;
        self.topic_count(topic, source) > self.topic_count(topic, target)
    }

    pub(crate) fn is_in_sync(&self, partition: usize, broker: usize) -> bool {
        self.partitions[partition].input.isr.contains(&self.brokers[broker].id)
    }

    /// Returns whether a replica on this broker would have to be copied there.
    pub(crate) fn is_new(&self, partition: usize, broker: usize) -> bool {
        !self.partitions[partition].input.replicas.contains(&self.brokers[broker].id)
    }

    /// Counts the partition's replicas that share a rack with `broker`, except the one on `leaving`.
    pub(crate) fn rack_mates(&self, partition: usize, broker: usize, leaving: Option<usize>) -> usize {
        let Some(rack) = self.brokers[broker].rack else { return 0 };
        let others = self.partitions[partition]
            .replicas
            .iter()
            .filter(|other| **other != broker && Some(**other) != leaving);
        others.filter(|other| self.brokers[**other].rack == Some(rack)).count()
    }

    pub(crate) fn has_one_replica_per_rack(&self, partition: usize) -> bool {
        let replicas = &self.partitions[partition].replicas;
        replicas.len() == self.rack_count
            && replicas.iter().all(|broker| self.rack_mates(partition, *broker, None) == 0)
    }

    /// Returns whether the broker has disk space for the partition, and remembers a refusal for the report.
    pub(crate) fn has_room(&self, partition: usize, broker: usize) -> bool {
        let load = &self.brokers[broker];
        let fits = load.room.is_none_or(|room| room >= self.partitions[partition].size())
            || !self.is_new(partition, broker);
        if !fits {
            load.was_denied_replica.set(true);
        }
        fits
    }

    /// Returns whether a replica can move without overfilling a disk or crowding a rack.
    pub(crate) fn can_move(&self, partition: usize, source: usize, target: usize) -> bool {
        let replicas = &self.partitions[partition].replicas;
        replicas.contains(&source)
            && !replicas.contains(&target)
            && self.rack_mates(partition, target, Some(source)) <= self.rack_mates(partition, source, None)
            && self.has_room(partition, target)
    }

    pub(crate) fn add(&mut self, partition: usize, broker: usize) {
        self.partitions[partition].replicas.push(broker);
        self.account(partition, broker, 1);
    }

    pub(crate) fn remove(&mut self, partition: usize, slot: usize) {
        let broker = self.partitions[partition].replicas.remove(slot);
        self.account(partition, broker, -1);
    }

    /// Moves a replica, keeping its position in the replica list.
    pub(crate) fn replace(&mut self, partition: usize, source: usize, target: usize) {
        let replica = self.partitions[partition].replicas.iter_mut().find(|broker| **broker == source);
        *replica.expect("the source hosts a replica") = target;
        self.account(partition, source, -1);
        self.account(partition, target, 1);
        self.step_count += 1;
    }

    /// Makes `broker` the preferred leader, keeping the order of the other replicas.
    pub(crate) fn promote(&mut self, partition: usize, broker: usize) {
        self.partitions[partition].replicas.shared_sort_by_key(|other| *other != broker);
    }

    /// Lists the partition's move among the repairs. If the repair is incomplete, later goals leave the
    /// partition alone.
    pub(crate) fn mark_repair(&mut self, partition: usize, is_movable: bool) {
        self.partitions[partition].is_repair = true;
        self.partitions[partition].is_movable = is_movable;
    }

    fn account(&mut self, partition: usize, broker: usize, change: i32) {
        let bytes = self.partitions[partition].size() * Bytes::from(change);
        let cell = self.partitions[partition].topic * self.brokers.len() + broker;
        self.topic_counts[cell] = self.topic_counts[cell].strict_add_signed(change);
        if self.is_new(partition, broker) {
            self.brokers[broker].reserve(bytes);
        }
        let load = &mut self.brokers[broker];
        load.replica_count = load.replica_count.strict_add_signed(change);
        load.bytes += bytes;
    }

    /// Checks the loads and the moves so far. This visits every replica, so it does nothing in release builds.
    pub(crate) fn debug_assert_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }

        let mut topic_counts = vec![0; self.topic_counts.len()];
        let mut replica_counts = vec![0; self.brokers.len()];
        let mut bytes = vec![0; self.brokers.len()];
        for (partition, placed) in self.partitions.iter().enumerate() {
            assert!(!(placed.input.is_pinned && self.is_changed(partition)), "a pinned partition moves");

            for (slot, &broker) in placed.replicas.iter().enumerate() {
                topic_counts[placed.topic * self.brokers.len() + broker] += 1;
                replica_counts[broker] += 1;
                bytes[broker] += placed.size();

                if self.is_new(partition, broker) {
                    let BrokerLoad { id, state, room, .. } = self.brokers[broker];
                    assert_eq!(state, BrokerState::Available, "broker {id} must not gain a replica");
                    assert!(room.is_none_or(|room| room >= 0), "broker {id} runs out of disk space");
                    assert!(!placed.replicas[..slot].contains(&broker), "broker {id} is listed twice");
                }
            }
        }

        assert_eq!(self.topic_counts, topic_counts, "the topics' counts do not match the replicas");
        for (broker, load) in self.brokers.iter().enumerate() {
            assert_eq!(load.replica_count, replica_counts[broker], "the replicas of broker {}", load.id);
            assert_eq!(load.bytes, bytes[broker], "the bytes of broker {}", load.id);
        }
    }

    /// Returns the IDs of the brokers that lacked the disk space for some replica.
    pub(crate) fn full_brokers(&self) -> impl Iterator<Item = i32> {
        self.brokers.iter().filter(|broker| broker.was_denied_replica.get()).map(|broker| broker.id)
    }

    pub(crate) fn is_changed(&self, partition: usize) -> bool {
        let placed = &self.partitions[partition];
        !placed.replicas.iter().map(|broker| &self.brokers[*broker].id).eq(&placed.input.replicas)
    }

    pub(crate) fn into_moves(self) -> Vec<Move> {
        let mut changed: Vec<_> =
            (0..self.partitions.len()).filter(|partition| self.is_changed(*partition)).collect();
        changed.shared_sort_by_key(|partition| !self.partitions[*partition].is_repair);
        let to_move = |Placed { input, replicas, .. }: &Placed<'_>| Move {
            topic: input.topic.clone(),
            index: input.index,
            from: input.replicas.clone(),
            to: replicas.iter().map(|broker| self.brokers[*broker].id).collect(),
            leader: input.leader,
            size_bytes: input.size_bytes,
        };
        changed.into_iter().map(|partition| to_move(&self.partitions[partition])).collect()
    }
}
