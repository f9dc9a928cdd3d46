//! Authentication and authorization: key stores, TLS, SASL, ACLs and quotas.
//!
//! This crate does no I/O. Files are passed in as bytes, and nonces and the time are arguments. Only rustls
//! and key generation use the system's random source and clock directly.
//!
//! The crate implements both the client and the server side of each exchange, because nodes authenticate to
//! each other. Nothing is ever loaded by class name.

#[cfg(feature = "server")]
pub mod acl;
pub mod assertion;
#[cfg(feature = "server")]
pub mod authority;
pub mod certificate;
#[cfg(feature = "server")]
pub mod delegation;
pub mod jaas;
pub mod jwt;
pub mod kerberos;
#[cfg(feature = "server")]
pub mod mapping;
pub mod msk;
#[cfg(feature = "server")]
pub mod oidc;
#[cfg(feature = "server")]
pub mod quota;
pub mod sasl;
pub mod scram;
pub mod stores;
pub mod tls;
pub mod token;

pub use rustls;
