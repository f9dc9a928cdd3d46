//! Formats numbers and names for display.

use std::borrow::Cow;

pub(crate) use klamm_admin::time::format_duration;

/// The maximum length of a label or client name in metrics and in Burrow's API. Every topic name fits.
const LABEL_BYTES_MAX: usize = 256;

/// Truncates a client-chosen name so that it can be repeated for every partition. A hash suffix keeps long
/// names distinct.
pub(crate) fn label(name: &str) -> Cow<'_, str> {
    if name.len() <= LABEL_BYTES_MAX {
        return name.into();
    }
    let hash = format!("~{:016x}", xxhash_rust::xxh3::xxh3_64(name.as_bytes()));
    (name[..name.floor_char_boundary(LABEL_BYTES_MAX - hash.len())].to_owned() + &hash).into()
}

pub(crate) fn format_number(number: i64) -> String {
    if number < 1_000 {
        number.to_string()
    } else {
        format!("{},{:03}", format_number(number / 1_000), number % 1_000)
    }
}

/// Formats a size that Kafka reports as a signed number.
pub(crate) fn format_bytes(bytes: i64) -> String {
    u64::try_from(bytes).map_or_else(|_| format!("{bytes} B"), klamm_util::size::format_bytes)
}

/// Formats a count with its noun, such as `1 record` or `1,200 records`.
pub(crate) fn pluralize(count: impl TryInto<i64>, noun: &str) -> String {
    let count = count.try_into().unwrap_or(i64::MAX);
    format!("{} {noun}{}", format_number(count), if count == 1 { "" } else { "s" })
}

/// Truncates `text` to at most `bytes_max` bytes, and appends an ellipsis if anything was removed.
pub(crate) fn truncate(text: &str, bytes_max: usize) -> String {
    format!(
        "{}{}",
        &text[..text.floor_char_boundary(bytes_max)],
        if text.len() > bytes_max { "…" } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_truncated_and_stay_distinct() {
        let [one, other] = ["1", "2"].map(|end| label(&("語".repeat(10_000) + end)).into_owned());
        assert!(one != other && one.len() <= LABEL_BYTES_MAX, "{one}");
        assert_eq!(label(&"x".repeat(LABEL_BYTES_MAX)).len(), LABEL_BYTES_MAX);
    }
}
