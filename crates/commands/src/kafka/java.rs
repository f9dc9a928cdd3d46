//! Reproduces the Java behaviour that is visible in the output of Kafka's tools: the iteration order of a
//! `HashMap`, the formatting of a `double`, and the parsing of times.

use klamm_client::{Properties, TopicPartition};
use klamm_util::sort::SharedSort;

pub(super) fn hash(text: &str) -> u32 {
    text.encode_utf16().fold(0, |hash: u32, unit| hash.wrapping_mul(31).wrapping_add(unit.into()))
}

pub(super) fn partition_hash(topic_partition: &TopicPartition) -> u32 {
    topic_partition
        .partition
        .cast_unsigned()
        .wrapping_add(31)
        .wrapping_mul(31)
        .wrapping_add(hash(&topic_partition.topic))
}

/// Sorts `items` into the iteration order of a `new HashMap<>()`. Items in the same bucket keep their
/// relative order.
pub(super) fn hash_order<T>(items: impl IntoIterator<Item = T>, hash: impl Fn(&T) -> u32) -> Vec<T> {
    sized_hash_order(16, items, hash)
}

/// Sorts `items` into the iteration order of a `new HashMap<>(capacity)`.
pub(super) fn sized_hash_order<T>(
    capacity: usize,
    items: impl IntoIterator<Item = T>,
    hash: impl Fn(&T) -> u32,
) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    let bucket_count = (items.len() * 4).div_ceil(3).max(capacity).next_power_of_two();
    items.shared_sort_by_key(|item| (hash(item) ^ (hash(item) >> 16)) as usize % bucket_count);
    items
}

pub(super) fn double<T: Copy + Into<f64> + std::fmt::Debug + std::fmt::UpperExp>(number: T) -> String {
    let size = number.into().abs();
    if size == 0.0 || !size.is_finite() || (1e-3..1e7).contains(&size) {
        return format!("{number:?}").replace("inf", "Infinity");
    }
    let text = format!("{number:E}");
    if text.contains('.') { text } else { text.replace('E', ".0E") }
}

/// Reads a boolean property as Java does: any value other than `true` is false.
pub(super) fn boolean(properties: &Properties, key: &str) -> Option<bool> {
    properties.get(key).map(|value| value.trim().eq_ignore_ascii_case("true"))
}

/// Parses an ISO 8601 duration, and returns the time that was this long ago.
pub(super) fn ago_ms(duration: &str) -> Option<i64> {
    crate::support::spec::time_ms(duration).ok().filter(|_| duration.starts_with(['P', 'p']))
}

/// Parses a time in UTC unless it includes a UTC offset. The local time zone is never used.
pub(super) fn datetime_ms(text: &str) -> Option<i64> {
    text.parse().or_else(|_| format!("{text}Z").parse()).ok().map(jiff::Timestamp::as_millisecond)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_maps_print_as_in_java() {
        assert_eq!(
            [0.0, 2.5, 1048576.0, 1e7, 10485760.0, 1e-4].map(double).join(" "),
            "0.0 2.5 1048576.0 1.0E7 1.048576E7 1.0E-4"
        );
        assert_eq!(hash("hello"), 99_162_322);
        assert_eq!(
            hash_order(["apple", "banana", "cherry"], |word| hash(word)),
            ["banana", "apple", "cherry"]
        );
    }

    #[test]
    fn a_time_without_an_offset_is_utc() {
        let times = ["1970-01-01T00:00:01.500", "1970-01-01T01:00:01.500+01:00", "1970-01-01"];
        assert_eq!(times.map(datetime_ms), [Some(1_500), Some(1_500), None]);
        assert_eq!(["PT1H", "3600"].map(|text| ago_ms(text).is_some()), [true, false]);
    }
}
