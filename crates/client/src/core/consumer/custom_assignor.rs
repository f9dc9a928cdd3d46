//! The interface of an assignor that the application supplies for a classic group.

use bytes::Bytes;

use crate::partition::Partitions;

/// Computes a classic group's assignment from the user data that its members joined with.
///
/// Rebalances are cooperative: the assignor must not give a member a partition that another member still owns.
pub trait CustomAssignor: Send + Sync {
    /// Returns the name of the protocol, which all members of the group must share.
    fn name(&self) -> &'static str;

    /// Returns the partitions and the user data for each of `members`, in the same order.
    ///
    /// `partition_count` returns the count of a subscribed topic in the leader's metadata. The group rebalances
    /// again when that count changes. This method runs while the consumer is locked, so it must not call it.
    fn assign(&self, members: &[Bytes], partition_count: &dyn Fn(&str) -> i32) -> Vec<(Partitions, Bytes)>;
}
