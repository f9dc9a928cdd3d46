//! The I/O layer around the state machines in `core`. It moves bytes and sleeps, and makes no decisions about
//! records, offsets or groups.

#[cfg(feature = "tls")]
mod authenticator;
pub(crate) mod calls;
pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod dialer;
mod files;
#[cfg(feature = "http")]
pub(crate) mod http;
#[cfg(feature = "tls")]
mod kerberos;
#[cfg(feature = "tls")]
pub(crate) mod msk;
#[cfg(feature = "tls")]
pub(crate) mod oauth;
#[cfg(feature = "http")]
pub(crate) mod proxy;
pub(crate) mod runtime;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
mod tls;
#[cfg(feature = "tls")]
mod token_request;

pub(crate) use self::files::resolve_config_provider;
