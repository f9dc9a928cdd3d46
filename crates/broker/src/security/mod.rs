//! The layers between a socket and the handlers: TLS, authentication and authorization.
//!
//! Client, inter-broker and controller listeners all use this module. The algorithms are in `klamm-security`.

mod access;
mod authentication;
pub(crate) mod authorization;
mod channel;
mod issuer;
mod kerberos;
mod keys;
mod listener;
mod node;
mod own_token;
mod reloading;
mod sasl_session;
mod strimzi;
mod support;

pub(crate) use access::{Access, AuthorizerCache};
pub(crate) use authentication::{Authenticator, ClientSession};
pub(crate) use channel::Channel;
pub use keys::SecurityError;
pub use node::check_security;
pub(crate) use node::{NodeSecurity, OutboundIdentity, unsupported_security};
pub(crate) use sasl_session::SaslSession;
