//! The tasks that follow the log directories: partitions that move between them, and directories that fill up or fail.

pub(crate) mod moving;
pub(crate) mod space;
pub(crate) mod watching;
