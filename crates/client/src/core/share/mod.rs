//! The share consumer (KIP-932): `member` knows which partitions to fetch from, a `session` with each leader has the records
//! that are locked for it and what is said of them, a `delivery` becomes records; `state` puts them in order.

pub(crate) mod acknowledgements;
pub(crate) mod delivery;
mod member;
pub(crate) mod session;
mod settings;
pub(crate) mod state;

pub(crate) use self::settings::Settings;
