//! Which topic names there may be, and which are the broker's own.

pub(crate) use klamm_cluster::controller::is_internal;

/// The longest topic name, so that a directory name with partition and suffix fits a file system.
pub(crate) const LENGTH_MAX: usize = 249;

/// True for a name that a topic may have.
pub(crate) fn is_valid(name: &str) -> bool {
    let is_legal = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'_' | b'-');
    !name.is_empty() && name != "." && name != ".." && name.len() <= LENGTH_MAX && name.bytes().all(is_legal)
}
