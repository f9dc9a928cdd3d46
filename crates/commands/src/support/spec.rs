//! Parses the offsets, times and durations that are given on the command line.

mod error;

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use klamm_admin::offsets::{self, ResetTarget};
use klamm_admin::time;
use klamm_client::{Admin, Error, Partitions, Position, TopicPartition};

pub use self::error::InvalidValue;

/// A position in a partition: `beginning`, `end`, `N`, `-N` or `@TIME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetSpec {
    /// A position that a broker can look up.
    At(Position),
    /// This many offsets before the end.
    BeforeEnd(i64),
}

impl FromStr for OffsetSpec {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let number =
            |digits: &str| digits.parse().ok().filter(|number| *number >= 0).ok_or(InvalidValue::Position);
        Ok(match (text, text.split_at_checked(1)) {
            ("beginning" | "earliest", _) => Self::At(Position::Beginning),
            ("end" | "latest", _) => Self::At(Position::End),
            (_, Some(("@", time))) => Self::At(Position::Time(time_ms(time)?)),
            (_, Some(("-", count))) => Self::BeforeEnd(number(count)?),
            _ => Self::At(Position::Offset(number(text)?)),
        })
    }
}

impl OffsetSpec {
    /// Resolves this position to an offset in each partition, clamped to the offsets that the partition has.
    pub(crate) async fn resolve(
        self,
        admin: &Admin,
        partitions: &Partitions,
    ) -> Result<BTreeMap<TopicPartition, i64>, Error> {
        if let Self::At(position @ (Position::Beginning | Position::End | Position::Time(_))) = self {
            return admin.offsets(partitions.clone(), position).await?.all();
        }
        new_offsets(admin, partitions, &BTreeMap::new(), &self.into()).await
    }
}

impl From<OffsetSpec> for ResetTarget {
    fn from(spec: OffsetSpec) -> Self {
        match spec {
            OffsetSpec::At(position) => Self::At(position),
            OffsetSpec::BeforeEnd(count) => Self::BeforeEnd(count),
        }
    }
}

/// Returns the offsets to which `target` resets a group that has the offsets `committed`.
pub(crate) async fn new_offsets(
    admin: &Admin,
    partitions: &Partitions,
    committed: &BTreeMap<TopicPartition, i64>,
    target: &ResetTarget,
) -> Result<BTreeMap<TopicPartition, i64>, Error> {
    let bounds = offsets::fetch_bounds(admin, partitions).await?;
    offsets::new_offsets(admin, &bounds, committed, target).await
}

/// A range of positions: `FROM`, `FROM..TO` or `..TO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetRange {
    /// The position of the first record.
    pub from: OffsetSpec,
    /// The exclusive end.
    pub to: Option<OffsetSpec>,
}

impl FromStr for OffsetRange {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (from, to) = text
            .split_once("..")
            .map_or((text, ""), |(from, to)| (if from.is_empty() { "beginning" } else { from }, to));
        Ok(Self { from: from.parse()?, to: (!to.is_empty()).then(|| to.parse()).transpose()? })
    }
}

pub(crate) fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

/// Parses a time into milliseconds since the Unix epoch. Accepts epoch milliseconds, RFC 3339, a date or
/// date-time in the local time zone, or an age.
pub(crate) fn time_ms(text: &str) -> Result<i64, InvalidValue> {
    let time_ms = time::parse_time_ms(text, &jiff::tz::TimeZone::system(), jiff::Timestamp::now());
    time_ms.filter(|ms| *ms >= 0).ok_or(InvalidValue::Time)
}

/// Like [`time_ms`], but rejects an age, which would be mistaken for a delay.
pub(crate) fn instant_ms(text: &str) -> Result<i64, InvalidValue> {
    // An age is then before the epoch.
    let time_ms = time::parse_time_ms(text, &jiff::tz::TimeZone::system(), jiff::Timestamp::UNIX_EPOCH);
    time_ms.filter(|ms| *ms > 0).ok_or(InvalidValue::Instant)
}

/// Parses a duration such as `500ms`, `1h30m`, `2d` or `PT5S`. A bare number means seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, InvalidValue> {
    time::parse_duration(text).ok_or(InvalidValue::Duration)
}

/// Like [`duration`], but rejects a bare number, which could be meant as milliseconds.
pub(crate) fn duration_with_unit(text: &str) -> Result<Duration, InvalidValue> {
    if text.trim().parse::<f64>().is_ok() { Err(InvalidValue::Duration) } else { duration(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_positions_and_ranges() {
        let range = |text: &str| {
            text.parse::<OffsetRange>().map(|range| format!("{:?} {:?}", range.from, range.to)).ok()
        };
        assert_eq!(range("-5").unwrap(), "BeforeEnd(5) None");
        assert_eq!(range("..7").unwrap(), "At(Beginning) Some(At(Offset(7)))");
        assert_eq!(range("@1970-01-01T01:00:01.5+01:00..@0").unwrap(), "At(Time(1500)) Some(At(Time(0)))");
        assert!(
            ["", "--1", "@", "@-1", "@2026", "ä", "1..2..3", "99999999999999999999"]
                .into_iter()
                .all(|text| range(text).is_none())
        );
    }

    #[test]
    fn an_age_is_a_time_in_the_past() {
        assert!((now_ms() - 7_200_000..=now_ms() - 7_100_000).contains(&time_ms("2h").unwrap()));
    }

    #[test]
    fn parses_durations() {
        assert_eq!(
            ["1.5", "20ms", "1h30m", "2d", "PT5S"].map(|text| duration(text).unwrap().as_millis()),
            [1_500, 20, 5_400_000, 172_800_000, 5_000]
        );
    }
}
