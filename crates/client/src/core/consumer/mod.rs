//! The consumer's state machines.
//!
//! - `member` tracks the group membership and the partitions that are assigned to the consumer.
//! - `positions` tracks the position in each partition.
//! - `fetcher` fetches the bytes.
//! - `chunk` decodes fetched bytes into records.
//! - `commits` sends offsets to the group's coordinator.
//! - `state` coordinates all of them.

pub(crate) mod assignor;
pub(crate) mod chunk;
pub(crate) mod commits;
pub(crate) mod custom_assignor;
pub(crate) mod embedded;
mod fetch_session;
pub(crate) mod fetcher;
pub(crate) mod handled;
pub(crate) mod member;
pub(crate) mod positions;
pub(crate) mod reachability;
mod settings;
pub(crate) mod state;
#[cfg(test)]
mod tests;

pub(crate) use self::settings::ConsumerSettings;
