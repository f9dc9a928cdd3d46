//! Checks the scheduling headers of a produced batch, after its ordinary validation. Topics without a schedule never
//! get here.

use super::{
    COPY_GROWTH_BYTES_MAX, CURSOR_HEADER, DELAY_MAX_SETTING, DELIVER_AT_HEADER, Timing, is_timing_header,
};
use crate::records::{BatchRewriter, ProduceReject, ProduceRejectKind, ProduceRules, Record, ValidatedBatch};

/// The start of 2001. An earlier time was probably given in seconds.
const TIME_MS_MIN: i64 = 978_307_200_000;

/// What a target requires of the records in its schedule topic.
#[derive(Clone, Debug)]
pub struct ScheduleRules {
    /// `klamm.schedule.max.delay.ms`.
    pub delay_ms_max: i64,
    /// Whether the target is compacted.
    pub needs_key: bool,
    /// The size of the largest record that the target is sure to accept.
    pub record_bytes_max: usize,
}

/// Checks that each record says when it is due, and that the target will accept it then.
///
/// # Errors
/// Rejects the whole batch, and lists the records that are at fault.
pub fn check_scheduled(
    batch: &ValidatedBatch,
    rules: &ProduceRules,
    target: &ScheduleRules,
) -> Result<(), ProduceReject> {
    check_each(batch, rules, &|record, size_bytes| {
        if record.header(CURSOR_HEADER).is_some() {
            return Err(format!("the header {CURSOR_HEADER} is reserved for the broker"));
        }

        let timing = Timing::of(record).map_err(|error| error.to_string())?;
        if let Timing::At(time @ ..TIME_MS_MIN) = timing {
            return Err(format!("{DELIVER_AT_HEADER}={time} is before 2001; give milliseconds, not seconds"));
        }
        let delay_ms = timing.due_ms(rules.now.0).saturating_sub(rules.now.0);
        if delay_ms > target.delay_ms_max {
            return Err(format!(
                "the record would wait for {delay_ms} ms, but {DELAY_MAX_SETTING} is {}",
                target.delay_ms_max
            ));
        }

        if target.needs_key && record.key.is_none() {
            return Err("the target topic is compacted, so the record needs a key".to_owned());
        }
        let allowed_bytes = target.record_bytes_max.saturating_sub(COPY_GROWTH_BYTES_MAX);
        if size_bytes > allowed_bytes {
            return Err(format!(
                "the record has {size_bytes} bytes without compression, but the target topic's limits leave room \
                 for {allowed_bytes}; raise its max.message.bytes"
            ));
        }
        Ok(())
    })
}

/// Checks that no record has a scheduling header, which this topic would ignore. `advice` says what to do instead.
///
/// # Errors
/// Rejects the whole batch, and lists the records that are at fault.
pub fn check_unscheduled(
    batch: &ValidatedBatch,
    rules: &ProduceRules,
    advice: &dyn Fn() -> String,
) -> Result<(), ProduceReject> {
    check_each(batch, rules, &|record, _| match record.headers.into_iter().find(is_timing_header) {
        Some((name, _)) => {
            Err(format!("the header {} has no effect here; {}", name.escape_ascii(), advice()))
        }
        None => Ok(()),
    })
}

/// Runs `check` on each record and its size in bytes.
fn check_each(
    batch: &ValidatedBatch,
    rules: &ProduceRules,
    check: &dyn Fn(&Record<'_>, usize) -> Result<(), String>,
) -> Result<(), ProduceReject> {
    let kind = ProduceRejectKind::InvalidRecord;
    let mut decoder = BatchRewriter::new();
    let mut records = decoder
        .records(&batch.header, &batch.bytes, rules.decompressed_bytes_max.max(batch.bytes.len()))
        .map_err(|error| ProduceReject::new(ProduceRejectKind::DecompressedTooLarge, error.to_string()))?;

    let mut record_errors = Vec::new();
    for index in 0..batch.header.record_count {
        let start = records.position();
        let record = records.next().and_then(Result::ok).expect("the batch has been validated");
        record_errors.extend(check(&record, records.position() - start).err().map(|reason| (index, reason)));
        if record_errors.len() == ProduceReject::RECORD_ERRORS_MAX {
            break;
        }
    }

    let Some((index, reason)) = record_errors.first() else { return Ok(()) };
    Err(ProduceReject { kind, message: format!("record {index} of the batch: {reason}"), record_errors })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{BatchBuilder, Codec, Scratch, TimestampType, TopicCompression, validate_produce};
    use crate::time::WallMs;

    const RULES: ProduceRules = ProduceRules {
        max_message_bytes: 1 << 20,
        is_compacted: false,
        timestamp_type: TimestampType::LogAppendTime,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: i64::MAX,
        compression: TopicCompression::Producer,
        now: WallMs(1_700_000_000_000),
        decompressed_bytes_max: 1 << 20,
        decompressed_record_bytes_max: i32::MAX,
        api_version: 9,
    };
    const TARGET: ScheduleRules =
        ScheduleRules { delay_ms_max: 1_000, needs_key: false, record_bytes_max: 200 };

    /// Builds a batch whose second record has no key, and these headers.
    fn batch(headers: &str) -> ValidatedBatch {
        let headers =
            Vec::from_iter(headers.split_terminator(',').map(|header| match header.split_once('=') {
                Some((name, value)) => (name.as_bytes(), Some(value.as_bytes())),
                None => (header.as_bytes(), None),
            }));
        let mut batch = BatchBuilder::new().codec(Codec::Lz4);
        batch.push(0, Some(b"key"), None, &[(b"klamm-delay-ms", Some(b"0"))]);
        batch.push(0, None, None, &headers);
        validate_produce(&batch.build(), &RULES, &mut Scratch::new()).unwrap()
    }

    #[test]
    fn times_up_to_the_limit_and_in_the_past_are_accepted() {
        for headers in [
            "klamm-delay-ms=1000.0",
            "Klamm-Delay-Ms= 5\n,other=x",
            "klamm-delay-ms=-3",
            "klamm-deliver-at=1700000001000",
            "klamm-deliver-at=1000000000000,klamm-due-at=1",
        ] {
            assert_eq!(check_scheduled(&batch(headers), &RULES, &TARGET), Ok(()), "{headers}");
        }
    }

    #[test]
    fn a_rejection_names_the_record_and_the_reason() {
        let large = format!("klamm-delay-ms=1,pad={}", "x".repeat(100));
        for (headers, reason) in [
            ("", "needs the header"),
            ("klamm-delay-ms", "decimal text"),
            ("klamm-delay-ms=5s", "decimal text"),
            ("klamm-delay-ms=\0\0\0\u{35}", "decimal text"),
            ("klamm-deliver-at=1.7E12", "decimal text"),
            ("klamm-delay-ms=1000.01", "would wait for 1001 ms"),
            ("klamm-delay-ms=1,klamm-deliver-at=1700000000000", "only one"),
            ("klamm-deliver-at=1700000000", "not seconds"),
            ("klamm-deliver-at=1700000001001", "would wait for 1001 ms"),
            ("klamm-delay-ms=9223372036854775807", "would wait"),
            ("klamm-delay-ms=1,klamm-cursor", "reserved"),
            (&large, "max.message.bytes"),
        ] {
            let reject = check_scheduled(&batch(headers), &RULES, &TARGET).unwrap_err();
            assert!(matches!(&reject.record_errors[..], [(1, text)] if text.contains(reason)), "{reject}");
        }

        let compacted = ScheduleRules { needs_key: true, ..TARGET };
        let reject = check_scheduled(&batch("klamm-delay-ms=1"), &RULES, &compacted).unwrap_err();
        assert!(reject.message.starts_with("record 1 of the batch: the target topic is compacted"));
    }

    #[test]
    fn a_header_that_would_be_ignored_is_rejected() {
        let reject =
            check_unscheduled(&batch("klamm-due-at=1"), &RULES, &|| "advice".to_owned()).unwrap_err();
        assert_eq!(
            reject.record_errors,
            [(0, "the header klamm-delay-ms has no effect here; advice".to_owned())]
        );
    }
}
