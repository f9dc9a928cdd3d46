//! A log that is copied from its leader's: where the two part, and which of the leader's batches are whole.

use bytes::Bytes;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::records::{BatchHeader, ScanError, Scanned, check_crc, scan_batches};

/// Where to cut a log that has these `epochs`, each with its start, and this `end`, when its leader says that `theirs` is an
/// epoch and where it ends there (Q17, R16).
#[must_use]
pub fn common_end(epochs: &[(LeaderEpoch, Offset)], end: Offset, theirs: (LeaderEpoch, Offset)) -> Offset {
    let (epoch, their_end) = theirs;
    let above = epochs.partition_point(|(known, _)| *known <= epoch);
    let own_end = epochs.get(above).map_or(end, |(_, start)| *start);
    let is_known = above > 0 && epochs[above - 1].0 == epoch;
    // If every epoch here is later than the leader's, the logs diverge before this one starts. That happens after an unclean
    // election, when the start was moved past the new leader's end.
    if is_known || above == 0 { own_end.min(their_end) } else { own_end }
}

/// The whole batches at the start of `region` with an epoch up to `asked_epoch`: a leader may send more of a newer one than
/// who asked can know of, and cut the last batch (R17). `check` says what is wrong with a batch where it stands.
///
/// # Errors
/// What is wrong with one of them.
pub fn whole_batches(
    region: &Bytes,
    asked_epoch: LeaderEpoch,
    mut check: impl FnMut(&BatchHeader) -> Result<(), String>,
) -> Result<Bytes, String> {
    let mut taken = 0;
    for scanned in scan_batches(region) {
        let batch = match scanned {
            Ok(Scanned::Batch(batch)) => batch,
            Ok(Scanned::Legacy(entry)) => return Err(format!("a batch of magic {}", entry.magic)),
            Err(ScanError::Torn { .. }) => break,
            Err(error) => return Err(error.to_string()),
        };
        let header = &batch.header;
        if header.leader_epoch > asked_epoch {
            break;
        }
        if header.last_offset_delta < 0 {
            return Err(format!("the batch at offset {} ends before it begins", header.base_offset));
        }
        check(header)?;
        if !check_crc(batch.bytes) {
            return Err(format!("the batch at offset {} does not match its checksum", header.base_offset));
        }
        taken = batch.range.end;
    }
    Ok(region.slice(..taken))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn q17_r16_a_log_is_cut_where_it_parted_from_its_leaders() {
        let epochs = [(1, 0), (3, 10), (4, 20)].map(|(epoch, start)| (LeaderEpoch(epoch), Offset(start)));
        let cut = |epoch, end| common_end(&epochs, Offset(25), (LeaderEpoch(epoch), Offset(end))).0;
        assert_eq!(cut(3, 15), 15, "the leader's end");
        assert_eq!(cut(3, 22), 20, "the own one");
        assert_eq!(cut(2, 12), 10, "the epoch is not known here: the one before it ends there");
        assert_eq!(cut(2, 8), 10, "and where the leader's ends says nothing of that one");
        assert_eq!(cut(0, 5), 0, "none before it");
        assert_eq!(cut(4, 30), 25);
    }

    #[test]
    fn a_log_that_starts_after_the_divergence_is_truncated_to_below_its_start() {
        let epochs = [(LeaderEpoch(2), Offset(90))];
        assert_eq!(common_end(&epochs, Offset(100), (LeaderEpoch(0), Offset(10))), Offset(10));
    }
}
