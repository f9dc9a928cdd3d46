//! What stands between a socket and the handlers: TLS, the login, and who may do what. Listeners for clients, between
//! brokers and to controllers all go by this; what is computed is `klamm-security`'s.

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
