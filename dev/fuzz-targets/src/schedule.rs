//! The headers of scheduled records, the broker's steps, and the list of retry delays.

use klamm_cluster::config::RetryBackoff;
use klamm_coordinator::schedule::{Delivered, Step, entries, push_copy};
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchBuilder, BatchHeader, Record};
use klamm_protocol::schedule::COPY_GROWTH_BYTES_MAX;
use klamm_protocol::time::WallMs;

/// Runs the target on one input.
pub fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Some(step) = Step::parse(&text) {
        assert_eq!(Step::parse(&step.to_string()), Some(step));
    }
    if let Some(backoff) = RetryBackoff::parse(&text) {
        assert!((0..=u8::MAX).all(|count| backoff.delay_ms(count) <= 86_400_000));
    }

    let Ok(header) = BatchHeader::parse(data) else { return };
    for entry in entries(&header, data, 0).unwrap_or_default() {
        let original = &data[entry.position as usize..][..entry.len_bytes as usize];
        let mut batch = BatchBuilder::new();
        assert!(push_copy(&mut batch, &entry, original, WallMs(0)));

        let copy = &batch.build()[BATCH_HEADER_BYTES..];
        assert!(copy.len() <= original.len() + COPY_GROWTH_BYTES_MAX);
        let delivered = Record::parse_alone(copy).ok().as_ref().and_then(Delivered::of_copy);
        assert_eq!(delivered.map(|delivered| delivered.key), Some(entry.key));
    }
}

/// Returns one input of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut batch = BatchBuilder::new().log_append_time(1_700_000_000_000);
    batch.push(
        0,
        Some(b"key"),
        None,
        &[(b"klamm-delay-ms", Some(b"9223372036854775807")), (b"klamm-due-at", None)],
    );
    batch.push(0, None, Some(b"value"), &[(b"klamm-deliver-at", Some(b"1800000000000"))]);
    let step =
        "1 target=AAAAAAAAAAAAAAAAAAATiA links=0:7 producer=1:2 last=9:7 from=5 to=5/20:17:20/15:21:23";
    vec![batch.build().into(), step.into(), "0, 1000,86400000".into()]
}
