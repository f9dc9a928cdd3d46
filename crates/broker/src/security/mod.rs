//! The layers between a socket and the handlers: TLS, authentication and authorization.
//!
//! Client, inter-broker and controller listeners all use this module. The algorithms are in `klamm-security`.

mod access;
pub(crate) mod authorization;
mod channel;
mod issuer;
mod keys;
mod lease;
mod listener;
mod login;
mod node;
mod reloading;

pub(crate) use access::{Access, Authorizing};
pub(crate) use channel::Channel;
pub use keys::SecurityError;
pub(crate) use lease::Lease;
pub(crate) use login::{Entrance, Session};
pub use node::check_security;
pub(crate) use node::{Caller, Security};
