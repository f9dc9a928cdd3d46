//! Walks over the record batches of a fetch or an object. This module is pure.

use std::ops::Range;

pub(crate) use klamm_mirror::parts::batches;
use klamm_mirror::parts::{Uncommitted, fill_with_markers};
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchSlice, check_crc};

/// Returns whether `bytes` consists of intact batches that cover exactly `offsets`.
pub(crate) fn covers(bytes: &[u8], offsets: Range<i64>) -> bool {
    let mut end = offsets.start;
    let mut length = 0;
    for batch in batches(bytes) {
        if batch.header.previous_end().0 != end
            || batch.header.last_offset_delta < 0
            || !check_crc(batch.bytes)
        {
            return false;
        }
        end = batch.header.next_offset().0;
        length = batch.range.end;
    }
    end == offsets.end && length == bytes.len()
}

/// Appends a batch without the time at which its tombstones expire, which may have passed when it is restored. The records'
/// timestamps are relative to that time, and stay right.
pub(crate) fn write_without_horizon(batch: &BatchSlice<'_>, out: &mut Vec<u8>) {
    let mut header = batch.header;
    let body = &batch.bytes[BATCH_HEADER_BYTES..];
    if header.attributes.has_delete_horizon() {
        header.attributes = header.attributes.with_delete_horizon(false);
        header.crc = header.crc_of(body);
    }

    let mut head = [0; BATCH_HEADER_BYTES];
    header.write_to(&mut head);
    out.extend_from_slice(&head);
    out.extend_from_slice(body);
}

/// Returns an object's batches with markers in place of the `uncommitted` ones.
pub(crate) fn without(bytes: &[u8], uncommitted: &Uncommitted, stamp: i32) -> Vec<u8> {
    let mut kept = Vec::with_capacity(bytes.len());
    for batch in batches(bytes) {
        if uncommitted.contains(&batch) {
            fill_with_markers(
                batch.header.previous_end().0..batch.header.next_offset().0,
                stamp,
                usize::MAX,
                &mut kept,
            );
        } else {
            kept.extend_from_slice(batch.bytes);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use klamm_protocol::records::BatchBuilder;

    use super::*;

    #[test]
    fn a_batch_loses_its_horizon_and_nothing_else() {
        let mut builder = BatchBuilder::new();
        builder.push_at(0, 7, Some(b"key"), None, &[]);
        let plain = builder.build();
        let mut cleaned = batches(&plain).next().unwrap();
        cleaned.header.attributes = cleaned.header.attributes.with_delete_horizon(true);
        cleaned.header.crc = cleaned.header.crc_of(&plain[BATCH_HEADER_BYTES..]);

        let mut written = Vec::new();
        write_without_horizon(&cleaned, &mut written);
        assert_eq!(written, plain);
    }
}
