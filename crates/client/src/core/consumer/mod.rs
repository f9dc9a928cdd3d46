//! The consumer: `member` knows which partitions are its own, `positions` where it is in each, `fetcher` gets the bytes,
//! a `chunk` of them becomes records, `commits` tell the group; `state` puts them in order.

pub(crate) mod assignor;
pub(crate) mod chunk;
pub(crate) mod commits;
pub(crate) mod contact;
pub(crate) mod embedded;
mod fetch_session;
pub(crate) mod fetcher;
pub(crate) mod handled;
pub(crate) mod member;
mod positions;
mod settings;
pub(crate) mod state;
#[cfg(test)]
mod tests;

pub(crate) use self::settings::Settings;
