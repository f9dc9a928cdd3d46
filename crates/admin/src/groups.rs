//! Where a group stands in its partitions, and how far that is from their ends.
//!
//! A consumer group stands at its committed offsets, and a share group at its start offsets.

use std::collections::BTreeMap;

use klamm_client::admin::{AdminResults, GroupDescription};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;

/// Returns whether a group is a queue.
#[must_use]
pub fn is_share(group: &GroupDescription) -> bool {
    group.group_type == "share"
}

/// Returns the number of unread offsets. As in Kafka's tool, it is negative if the group is beyond the end of the log.
#[must_use]
pub fn lag(committed: i64, end: i64) -> i64 {
    end.saturating_sub(committed)
}

/// Adds up the lags of a group. A partition in which it is beyond the end neither hides unread records nor counts as caught up.
#[must_use]
pub fn total_lag(lags: &[i64]) -> i64 {
    let has_unread = lags.iter().any(|lag| *lag > 0);
    lags.iter().filter(|lag| (**lag > 0) == has_unread).fold(0, |sum, lag| sum.saturating_add(*lag))
}

/// Explains a negative lag.
#[must_use]
pub fn describe_beyond_end(committed: i64, end: i64) -> String {
    format!(
        "the committed offset {committed} is beyond the end offset {end}, so the group can skip the next {} records; \
         reset its offsets",
        lag(committed, end).unsigned_abs()
    )
}

/// Fetches the positions of a group.
///
/// # Errors
/// Fails if the group's coordinator refuses or cannot be reached.
pub async fn fetch_positions(
    admin: &Admin,
    group: &str,
    is_share: bool,
) -> Result<BTreeMap<TopicPartition, i64>, Error> {
    Ok(if is_share {
        let offsets = admin.share_group_offsets([group]).await?.one()?.into_iter();
        offsets.filter_map(|(partition, offset)| Some((partition, offset.start_offset?))).collect_ordered()
    } else {
        let offsets = admin.group_offsets([group]).await?.one()?.into_iter();
        offsets.map(|(partition, commit)| (partition, commit.offset)).collect_ordered()
    })
}

/// Moves a group that has no members.
///
/// # Errors
/// Fails if the group's coordinator refuses or cannot be reached.
pub async fn set_positions(
    admin: &Admin,
    group: &str,
    is_share: bool,
    positions: BTreeMap<TopicPartition, i64>,
) -> Result<AdminResults<TopicPartition, ()>, Error> {
    if is_share {
        return admin.alter_share_group_offsets(group, positions).await;
    }
    let commits = positions.into_iter().map(|(partition, offset)| (partition, offset.into()));
    admin.alter_group_offsets(group, commits.collect_ordered()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_is_zero_only_if_every_partition_is_caught_up() {
        assert_eq!([&[0, 0][..], &[5, -5, 2], &[0, -992, -1]].map(total_lag), [0, 7, -993]);
    }
}
