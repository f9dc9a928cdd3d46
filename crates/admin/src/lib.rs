//! Administrative logic that the command line, its imitations of Kafka's tools, and the console share.
//!
//! This crate parses input, judges changes and health, makes plans and decodes records. It changes nothing on its own: each front end shows a
//! plan in its own way, asks for confirmation, and applies it.

pub mod acls;
pub mod cluster;
pub mod collections;
pub mod connect;
pub mod deletions;
pub mod format;
pub mod groups;
pub mod keys;
pub mod offsets;
pub mod progress;
pub mod ranges;
pub mod records;
pub mod risks;
pub mod settings;
pub mod sizes;
pub mod time;
pub mod toml_file;
pub mod topics;
pub mod units;
pub mod wording;
