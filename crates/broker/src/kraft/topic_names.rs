//! Validation of topic names, and detection of internal topics.

pub(crate) use klamm_cluster::controller::is_internal;

/// The maximum length of a topic name. It leaves space for the partition number and a suffix in a directory
/// name.
pub(crate) const LENGTH_MAX: usize = 249;

/// Returns whether `name` is a valid topic name.
pub(crate) fn is_valid(name: &str) -> bool {
    let is_legal = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'_' | b'-');
    !name.is_empty() && name != "." && name != ".." && name.len() <= LENGTH_MAX && name.bytes().all(is_legal)
}
