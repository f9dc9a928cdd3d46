//! The names and headers of delayed delivery, which brokers, clients and tools share.
//!
//! A topic with [`ENABLE_SETTING`] is the *target* of a *schedule topic*, whose name ends in [`TOPIC_SUFFIX`]. Producers
//! write to the schedule topic, and the broker copies each record to the target when it is due.

mod check;
mod cursor;
mod step;

use crate::records::{HeaderRef, Record};
pub use check::{ScheduleRules, check_scheduled, check_unscheduled};
pub use cursor::{Cursor, DueKey};
pub use step::{Incarnation, Landmark, Progress, Step, UnknownStep};

/// What a schedule topic's name adds to its target's.
pub const TOPIC_SUFFIX: &str = ".scheduled";

/// The setting of a target that creates its schedule topic, and lets the broker deliver.
pub const ENABLE_SETTING: &str = "klamm.schedule.enable";
/// The setting of a target that limits how far ahead a record can be scheduled.
pub const DELAY_MAX_SETTING: &str = "klamm.schedule.max.delay.ms";
/// The setting of a share group that lists the delays between its delivery attempts.
pub const RETRY_BACKOFF_SETTING: &str = "klamm.share.retry.backoff.ms";
/// The setting of a share group that limits its delivery attempts.
pub const DELIVERY_LIMIT_SETTING: &str = "share.delivery.count.limit";
/// The setting that marks a schedule topic.
pub const IS_SCHEDULE_SETTING: &str = "klamm.schedule.topic";
/// The settings that every schedule topic has. They are stored, so that Kafka would keep the records too.
pub const FIXED_SETTINGS: [(&str, &str); 6] = [
    (IS_SCHEDULE_SETTING, "true"),
    ("cleanup.policy", "delete"),
    // One record can then be read without its batch.
    ("compression.type", "uncompressed"),
    // Delays count from the broker's time.
    ("message.timestamp.type", "LogAppendTime"),
    ("retention.bytes", "-1"),
    // This also protects the topic from the disk cap.
    ("retention.ms", "-1"),
];

/// The header with which a producer gives a time, in milliseconds since the Unix epoch.
pub const DELIVER_AT_HEADER: &str = "klamm-deliver-at";
/// The header with which a producer gives a delay in milliseconds.
pub const DELAY_HEADER: &str = "klamm-delay-ms";
/// The header of a delivered record that has the time at which it was due.
pub const DUE_AT_HEADER: &str = "klamm-due-at";
/// The header of a delivered record that has its offset in the schedule topic.
pub const SOURCE_OFFSET_HEADER: &str = "klamm-scheduled-offset";
/// The header of the broker's own records in a schedule topic.
pub const CURSOR_HEADER: &str = "klamm-cursor";

/// How much larger a delivered record can be than the scheduled one, because of its two new headers.
pub const COPY_GROWTH_BYTES_MAX: usize = 84;

/// When a producer wants a record to be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// At this many milliseconds since the Unix epoch.
    At(i64),
    /// This many milliseconds after the broker has received it.
    After(i64),
}

/// The reason why a record's headers do not say when to deliver it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimingError {
    /// It has neither header.
    #[error("a scheduled record needs the header {DELIVER_AT_HEADER} or {DELAY_HEADER}")]
    Missing,
    /// It has several.
    #[error("a scheduled record must have only one {DELIVER_AT_HEADER} or {DELAY_HEADER} header")]
    Repeated,
    /// This header is not a number.
    #[error("the header {0} must be a number of milliseconds, written as decimal text")]
    Malformed(&'static str),
}

impl Timing {
    /// Reads a record's scheduling header.
    ///
    /// # Errors
    /// Fails unless there is exactly one, and it is a number.
    pub fn of(record: &Record<'_>) -> Result<Self, TimingError> {
        Self::in_headers(&mut { record.headers })
    }

    fn in_headers(headers: &mut dyn Iterator<Item = HeaderRef<'_>>) -> Result<Self, TimingError> {
        let mut headers = headers.filter(is_timing_header);
        let (name, value) = headers.next().ok_or(TimingError::Missing)?;
        if headers.next().is_some() {
            return Err(TimingError::Repeated);
        }

        let number = value.and_then(parse_number);
        if name.eq_ignore_ascii_case(DELAY_HEADER.as_bytes()) {
            number.map(Self::After).ok_or(TimingError::Malformed(DELAY_HEADER))
        } else {
            number.map(Self::At).ok_or(TimingError::Malformed(DELIVER_AT_HEADER))
        }
    }

    /// Returns when the record is due. That is never before the broker has appended it.
    #[must_use]
    pub fn due_ms(self, appended_ms: i64) -> i64 {
        match self {
            Self::At(time_ms) => time_ms.max(appended_ms),
            Self::After(delay_ms) => appended_ms.saturating_add(delay_ms.max(0)),
        }
    }
}

/// Returns when a record of a schedule topic is due. A broker without this feature may have accepted one that has no valid
/// header, which is due at once.
pub fn due_ms(headers: &mut dyn Iterator<Item = HeaderRef<'_>>, appended_ms: i64) -> i64 {
    Timing::in_headers(headers).map_or(appended_ms, |timing| timing.due_ms(appended_ms))
}

/// Returns the name of the schedule topic for `target`.
#[must_use]
pub fn schedule_topic_of(target: &str) -> String {
    format!("{target}{TOPIC_SUFFIX}")
}

/// Returns the name of the target, if `topic` is named like a schedule topic.
#[must_use]
pub fn target_of(topic: &str) -> Option<&str> {
    topic.strip_suffix(TOPIC_SUFFIX)
}

/// Returns whether a schedule topic refuses changes of this setting.
#[must_use]
pub fn is_fixed(key: &str) -> bool {
    [ENABLE_SETTING, "remote.storage.enable"].contains(&key)
        || FIXED_SETTINGS.iter().any(|(fixed, _)| *fixed == key)
}

/// Returns whether a header gives a time or a delay. Case is ignored, because gateways from HTTP change it.
#[must_use]
pub fn is_timing_header((name, _): &HeaderRef<'_>) -> bool {
    [DELIVER_AT_HEADER, DELAY_HEADER].iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Returns whether a header is one that the broker adds to a delivered record.
#[must_use]
pub fn is_delivery_header((name, _): &HeaderRef<'_>) -> bool {
    [DUE_AT_HEADER, SOURCE_OFFSET_HEADER].iter().any(|known| *name == known.as_bytes())
}

/// Parses the value of one of these headers. A fraction, which scripting languages print readily, is rounded up.
#[must_use]
pub fn parse_number(value: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(value).ok()?.trim_matches([' ', '\r', '\n']);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let rounds_up = !whole.starts_with('-') && fraction.bytes().any(|digit| digit != b'0');
    let number: i64 = whole.parse().ok().filter(|_| fraction.bytes().all(|digit| digit.is_ascii_digit()))?;
    Some(number.saturating_add(rounds_up.into()))
}
