//! The share consumer's state machine (KIP-932).
//!
//! - `member` tracks group membership and the partitions to fetch from.
//! - `session` holds the share session with one leader: the acquired records and their pending
//!   acknowledgements.
//! - `delivery` decodes a fetch response into records.
//! - `state` coordinates these parts.

pub(crate) mod acknowledgements;
pub(crate) mod delivery;
mod member;
pub(crate) mod session;
mod settings;
pub(crate) mod state;

pub(crate) use self::settings::ShareSettings;
