//! The planner's input and output. These are plain values, which can be filled from an admin client's
//! responses or from a metadata image.

use std::fmt;
use std::num::NonZeroUsize;

use klamm_util::sort::SharedSort;

/// A registered broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// The node ID.
    pub id: i32,
    /// A broker without a rack shares its rack with no other broker.
    pub rack: Option<String>,
    /// Whether the broker receives, keeps or loses replicas.
    pub state: BrokerState,
    /// Without this, the broker is assumed to have enough disk space.
    pub disk: Option<Disk>,
}

/// What a plan may do with a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerState {
    /// The broker receives replicas and takes part in balancing.
    Available,
    /// The broker keeps its replicas and receives none, for example while it restarts.
    Paused,
    /// The broker must be emptied, and no move may name it in its target. A partition therefore moves only if
    /// all its cordoned replicas can be replaced at once.
    Cordoned,
    /// The broker must be emptied because it is not expected to return. Unlike a cordoned broker, it can
    /// remain in a target, so a partition replaces as many lost replicas as it can.
    Lost,
}

impl BrokerState {
    /// Returns whether a plan moves all replicas off the broker.
    #[must_use]
    pub fn must_be_emptied(self) -> bool {
        matches!(self, Self::Cordoned | Self::Lost)
    }
}

/// A broker's disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The size of the volume, or the broker's cap on disk use.
    pub capacity_bytes: u64,
    /// How much of the capacity is in use.
    pub used_bytes: u64,
}

impl Disk {
    /// Combines the figures of a broker's log directories. Returns `None` if there are none.
    ///
    /// Directories with the same figures share a volume. Every volume is treated as if it were the one with the least
    /// free space, because the broker chooses the directory of a new replica.
    #[must_use]
    pub fn of_directories(directories: &[Self]) -> Option<Self> {
        let mut volumes = directories.to_vec();
        volumes.shared_sort_by_key(|volume| {
            (volume.capacity_bytes.saturating_sub(volume.used_bytes), volume.capacity_bytes)
        });
        volumes.dedup();
        let fullest = volumes.first()?;
        let count = volumes.len() as u64;
        Some(Self {
            capacity_bytes: fullest.capacity_bytes.saturating_mul(count),
            used_bytes: fullest.used_bytes.saturating_mul(count),
        })
    }
}

/// A partition and its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partition {
    /// The topic's name.
    pub topic: String,
    /// The partition's index in its topic.
    pub index: i32,
    /// The replicas, with the preferred leader first. During a reassignment, this is its target.
    pub replicas: Vec<i32>,
    /// The in-sync replicas.
    pub isr: Vec<i32>,
    /// A partition without a leader is never moved, because there is no replica to copy from.
    pub leader: Option<i32>,
    /// The size of one replica, or 0 if it is unknown.
    pub size_bytes: u64,
    /// The number of replicas to reach. Without this, the number stays the same.
    pub replication_factor: Option<NonZeroUsize>,
    /// The partition counts as load but must not move, because it is excluded or already moving. Its replicas
    /// outside the ISR are assumed to be still copying, so disk space is reserved for them.
    pub is_pinned: bool,
}

/// How far a plan goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Only empty brokers and reach replication factors. New replicas are still placed evenly and in separate
    /// racks, but no other replica moves.
    pub repair_only: bool,
    /// When to even out bytes. `None` turns that off, for example because sizes are unknown.
    pub bytes: Option<ByteBalance>,
    /// A broker receives replicas only while it stays within this share of its capacity. Moves run in any
    /// order, so the replicas that leave a broker do not count as free space.
    pub disk_percent_max: u8,
    /// A replica stays on a broker that must be emptied if moving it would crowd a rack, and a broker that is paused or
    /// short of disk space could avoid that.
    pub keeps_racks: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            repair_only: false,
            bytes: Some(ByteBalance::default()),
            disk_percent_max: 85,
            keeps_racks: true,
        }
    }
}

/// How far a broker's bytes may be from the mean of the available brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteBalance {
    /// Bytes cause moves only if some broker is further than this from the mean.
    pub trigger_percent: u8,
    /// The moves then continue until every broker is within this distance.
    pub settle_percent: u8,
    /// A distance of up to this many bytes is always accepted, so that a nearly empty cluster stays at rest.
    pub slack_bytes: u64,
}

impl Default for ByteBalance {
    fn default() -> Self {
        Self { trigger_percent: 10, settle_percent: 10, slack_bytes: 64 << 20 }
    }
}

/// The result of planning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The repairs, followed by the other moves. Each group is ordered by topic and partition.
    pub moves: Vec<Move>,
    /// What the moves do not achieve.
    pub obstacles: Vec<Obstacle>,
    /// Whether a broker was beyond [`ByteBalance::trigger_percent`]. A caller that plans again before all
    /// moves have run should lower the trigger to the settling distance for as long as this is true and there
    /// are moves. Otherwise, balancing would stop just below the trigger.
    pub is_balancing_bytes: bool,
}

/// The reassignment of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Move {
    /// The topic's name.
    pub topic: String,
    /// The partition's index in its topic.
    pub index: i32,
    /// The replicas before the move.
    pub from: Vec<i32>,
    /// The replicas after the move.
    pub to: Vec<i32>,
    /// The broker that new replicas copy from.
    pub leader: Option<i32>,
    /// The size of one replica.
    pub size_bytes: u64,
}

impl Move {
    /// Returns the brokers that gain a replica.
    pub fn adding(&self) -> impl Iterator<Item = i32> + '_ {
        self.to.iter().copied().filter(|id| !self.from.contains(id))
    }

    /// Returns the brokers that lose a replica.
    pub fn removing(&self) -> impl Iterator<Item = i32> + '_ {
        self.from.iter().copied().filter(|id| !self.to.contains(id))
    }

    /// Returns the number of bytes that all new replicas copy together.
    #[must_use]
    pub fn copied_bytes(&self) -> u64 {
        self.size_bytes.saturating_mul(self.adding().count() as u64)
    }
}

/// A goal that the plan does not reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A partition stays on a broker that must be emptied, or misses its replication factor.
    Unrepaired {
        /// The topic's name.
        topic: String,
        /// The partition's index in its topic.
        index: i32,
        /// Why the partition cannot be repaired.
        cause: Cause,
    },
    /// The moves leave some partitions in fewer racks than before.
    FewerRacks {
        /// The number of these partitions.
        partition_count: usize,
    },
    /// A broker was denied a replica because of [`Options::disk_percent_max`].
    DiskFull {
        /// The broker's ID.
        broker: i32,
    },
    /// A broker's bytes remain too far from the mean, usually because a few partitions hold most of the data.
    UnevenBytes {
        /// The broker's ID.
        broker: i32,
    },
}

/// Why a partition cannot be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// See [`Partition::is_pinned`].
    Pinned,
    /// The partition has no leader.
    NoLeader,
    /// Every available broker already has a replica.
    TooFewBrokers,
    /// The brokers that could take a replica lack the disk space.
    NoDiskSpace,
    /// See [`Options::keeps_racks`].
    RackUnavailable {
        /// The ID of a broker that would keep the replicas apart.
        broker: i32,
    },
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unrepaired { topic, index, cause } => write!(f, "{topic}-{index} cannot be moved: {cause}"),
            Self::FewerRacks { partition_count } => {
                let noun = if *partition_count == 1 { "partition" } else { "partitions" };
                write!(
                    f,
                    "the moves leave {partition_count} {noun} in fewer racks, with several replicas in one"
                )
            }
            Self::DiskFull { broker } => write!(f, "broker {broker} has no disk space for more replicas"),
            Self::UnevenBytes { broker } => {
                write!(f, "no further move brings the bytes on broker {broker} close to the mean")
            }
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pinned => "it is excluded or already being reassigned",
            Self::NoLeader => "it has no leader to copy from",
            Self::TooFewBrokers => "too few brokers are available for its replication factor",
            Self::NoDiskSpace => "no available broker has enough disk space for it",
            Self::RackUnavailable { broker } => {
                return write!(
                    f,
                    "its replicas would share a rack, because broker {broker} is unavailable or full"
                );
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_volume_counts_once_and_the_fullest_volume_decides() {
        let disk = |capacity_bytes, used_bytes| Disk { capacity_bytes, used_bytes };
        assert_eq!(Disk::of_directories(&[]), None);
        assert_eq!(Disk::of_directories(&[disk(100, 10), disk(100, 10)]), Some(disk(100, 10)));
        assert_eq!(
            Disk::of_directories(&[disk(100, 10), disk(100, 90), disk(100, 10)]),
            Some(disk(200, 180))
        );
    }
}
