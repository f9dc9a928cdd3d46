//! The shell around the cores: it moves bytes and sleeps, and decides nothing about records, offsets or groups.

pub(crate) mod calls;
pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod dialer;
mod files;
pub(crate) mod http;
mod login;
pub(crate) mod oauth;
pub(crate) mod runtime;
mod tls;

pub(crate) use self::files::provide;
