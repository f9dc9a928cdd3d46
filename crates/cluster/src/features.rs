//! Feature levels (KIP-584): their names, the levels that this build supports, and what each finalized
//! `metadata.version` allows the controller to write.
//!
//! The levels match Kafka 4.4.0.

use std::ops::RangeInclusive;

/// Gates the versions of metadata records.
pub const METADATA_VERSION: &str = "metadata.version";
/// Gates eligible leader replicas (KIP-966).
pub const ELIGIBLE_LEADER_REPLICAS_VERSION: &str = "eligible.leader.replicas.version";
/// Gates the consumer group protocol (KIP-848).
pub const GROUP_VERSION: &str = "group.version";
/// Gates share groups (KIP-932).
pub const SHARE_VERSION: &str = "share.version";
/// Gates streams groups (KIP-1071).
pub const STREAMS_VERSION: &str = "streams.version";
/// Gates transactions, version 2 (KIP-890).
pub const TRANSACTION_VERSION: &str = "transaction.version";
/// The quorum's feature. Its level is stored in control records, never in a `FeatureLevelRecord`.
pub const KRAFT_VERSION: &str = "kraft.version";
/// A flag that is never finalized. A controller that advertises it is a Klamm controller.
pub const KLAMM_CONTROLLER: &str = "klamm.controller";
/// A flag that is never finalized. A controller that advertises it ends the elections that its predecessor has deferred.
pub const KLAMM_DEFERRED_ELECTIONS: &str = "klamm.deferred.elections";
/// A flag that is never finalized. A broker that advertises it is a Klamm broker that can throttle replication.
pub const KLAMM_BROKER: &str = "klamm.broker";
/// A flag that is never finalized. A broker that advertises it was started with `klamm.durability=flushed`.
pub const KLAMM_FLUSHED: &str = "klamm.flushed";
/// A flag that is never finalized. A broker that advertises it has a log directory that ignores the case of names.
pub const KLAMM_IGNORES_CASE: &str = "klamm.ignores.case";
/// A flag that is never finalized. A broker that advertises it has a remote store, and checks who owns it.
pub const KLAMM_STORE_OWNERSHIP: &str = "klamm.store.ownership";
/// A flag that is never finalized. A broker that advertises it keeps mirrored topics read-only.
pub const KLAMM_MIRROR_LINKS: &str = "klamm.mirror.links";
/// A flag that is never finalized. A node that advertises it supports retry backoff and scheduled records.
pub const KLAMM_DELAYED_DELIVERY: &str = "klamm.delayed.delivery";

/// The finalized level of [`METADATA_VERSION`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetadataVersion(pub i16);

impl MetadataVersion {
    /// 3.3-IV3, the oldest version that Kafka 4 reads. It is also the version of a log that specifies none.
    pub const MIN: Self = Self(7);
    /// 3.9-IV0, the newest version of Kafka 3.9. That is the oldest release that can share a cluster with Klamm.
    pub const KAFKA_3_9: Self = Self(21);
    /// 4.4-IV2.
    pub const LATEST: Self = Self(33);
    /// 4.3-IV0, the version of newly formatted directories, so that Kafka 4.3 can open them too.
    pub const BOOTSTRAP: Self = Self(30);

    /// Returns whether shrinking the ISR bumps the leader epoch, which it does before 3.6-IV0.
    #[must_use]
    pub fn bumps_leader_epoch_on_isr_shrink(self) -> bool {
        self.0 < 12
    }

    /// Returns whether metadata transactions are supported (from 3.6-IV1, KIP-866).
    #[must_use]
    pub fn has_transactions(self) -> bool {
        self.0 >= 13
    }

    /// Returns whether controllers register (from 3.7-IV0, KIP-919).
    #[must_use]
    pub fn has_controller_registration(self) -> bool {
        self.0 >= 15
    }

    /// Returns whether partition and broker records include log directories (from 3.7-IV2, KIP-858).
    #[must_use]
    pub fn has_directories(self) -> bool {
        self.0 >= 17
    }

    /// Returns whether eligible leader replicas can be enabled (from 4.0-IV1, KIP-966).
    #[must_use]
    pub fn has_eligible_leader_replicas(self) -> bool {
        self.0 >= 23
    }

    /// Returns whether log directories can be cordoned (from 4.3-IV0, KIP-1066).
    #[must_use]
    pub fn has_cordoned_directories(self) -> bool {
        self.0 >= 30
    }

    /// Returns whether SCRAM credentials are stored in the metadata (from 3.5-IV2, KIP-900).
    #[must_use]
    pub fn has_scram(self) -> bool {
        self.0 >= 11
    }

    /// Returns whether delegation tokens are supported (KIP-48).
    #[must_use]
    pub fn has_delegation_tokens(self) -> bool {
        self.0 >= 14
    }

    /// Returns whether ACLs can specify address ranges (from 4.4-IV1).
    #[must_use]
    pub fn has_address_ranges(self) -> bool {
        self.0 >= 32
    }

    /// Returns whether controllers can be unregistered (from 4.4-IV2).
    #[must_use]
    pub fn has_controller_unregistration(self) -> bool {
        self.0 >= 33
    }

    /// Returns whether records of this version can hold information that `earlier` cannot represent.
    #[must_use]
    pub fn has_metadata_changes_since(self, earlier: Self) -> bool {
        [8, 11, 13, 14, 15, 17, 23, 30, 32, 33].iter().any(|level| earlier.0 < *level && *level <= self.0)
    }

    /// Returns the version of `RegisterBrokerRecord` to write.
    #[must_use]
    pub fn register_broker_record_version(self) -> i16 {
        match self.0 {
            ..=7 => 1,
            8..=16 => 2,
            17..=29 => 3,
            30.. => 4,
        }
    }

    /// Returns the version of `PartitionRecord` and `PartitionChangeRecord` to write.
    #[must_use]
    pub fn partition_record_version(self) -> i16 {
        match self.0 {
            ..=16 => 0,
            17..=22 => 1,
            23.. => 2,
        }
    }
}

/// A feature and the range of levels that this build supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureDefinition {
    /// The feature's name.
    pub name: &'static str,
    /// The lowest supported level. Level 0 disables the feature.
    pub level_min: i16,
    /// The highest supported level.
    pub level_max: i16,
}

/// The features that this build supports, with the same ranges that Kafka 4.4.0 registers.
pub const SUPPORTED_FEATURES: &[FeatureDefinition] = &[
    FeatureDefinition {
        name: METADATA_VERSION,
        level_min: MetadataVersion::MIN.0,
        level_max: MetadataVersion::LATEST.0,
    },
    FeatureDefinition { name: ELIGIBLE_LEADER_REPLICAS_VERSION, level_min: 0, level_max: 1 },
    FeatureDefinition { name: GROUP_VERSION, level_min: 0, level_max: 1 },
    FeatureDefinition { name: KRAFT_VERSION, level_min: 0, level_max: 1 },
    FeatureDefinition { name: SHARE_VERSION, level_min: 0, level_max: 2 },
    FeatureDefinition { name: STREAMS_VERSION, level_min: 0, level_max: 1 },
    FeatureDefinition { name: TRANSACTION_VERSION, level_min: 0, level_max: 2 },
];

/// The initial feature levels of a new directory. They are those of Kafka 4.3, in the order in which Kafka
/// writes them.
pub const BOOTSTRAP_FEATURE_LEVELS: &[(&str, i16)] = &[
    (METADATA_VERSION, MetadataVersion::BOOTSTRAP.0),
    (ELIGIBLE_LEADER_REPLICAS_VERSION, 1),
    (GROUP_VERSION, 1),
    (SHARE_VERSION, 1),
    (STREAMS_VERSION, 1),
    (TRANSACTION_VERSION, 2),
];

/// A finalized feature or level that this build does not support. The node refuses to start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FeatureError {
    /// The feature itself is unknown.
    #[error(
        "the directory has the feature {name} finalized at level {level}, but this build does not know \
         that feature"
    )]
    Unknown {
        /// The feature's name.
        name: String,
        /// Its finalized level.
        level: i16,
    },
    /// The level is outside the supported range.
    #[error(
        "the directory has the feature {name} finalized at level {level}; this build supports {} to {}",
        .supported.start(), .supported.end()
    )]
    Unsupported {
        /// The feature's name.
        name: String,
        /// Its finalized level.
        level: i16,
        /// The supported levels.
        supported: RangeInclusive<i16>,
    },
}

/// Checks that this build supports a finalized level. A node must do this at startup, before its first write.
///
/// # Errors
/// Returns a [`FeatureError`] if the feature or its level is unknown.
pub fn check_level(name: &str, level: i16) -> Result<(), FeatureError> {
    let Some(definition) = SUPPORTED_FEATURES.iter().find(|feature| feature.name == name) else {
        // Level 0 disables a feature, so it does not matter that the feature is unknown.
        return if level == 0 { Ok(()) } else { Err(FeatureError::Unknown { name: name.to_owned(), level }) };
    };
    let supported = definition.level_min..=definition.level_max;
    if supported.contains(&level) {
        Ok(())
    } else {
        Err(FeatureError::Unsupported { name: name.to_owned(), level, supported })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_versions_follow_the_finalized_level() {
        for (level, register, partition) in
            [(7, 1, 0), (8, 2, 0), (16, 2, 0), (17, 3, 1), (22, 3, 1), (23, 3, 2), (29, 3, 2), (30, 4, 2)]
        {
            let version = MetadataVersion(level);
            assert_eq!(version.register_broker_record_version(), register, "{level}");
            assert_eq!(version.partition_record_version(), partition, "{level}");
        }
    }

    #[test]
    fn every_bootstrap_level_is_supported() {
        for (name, level) in BOOTSTRAP_FEATURE_LEVELS {
            assert_eq!(check_level(name, *level), Ok(()));
        }
        assert!(check_level(METADATA_VERSION, 34).is_err());
        assert!(check_level("later.version", 1).is_err());
        assert_eq!(check_level("later.version", 0), Ok(()));
    }
}
