//! Who is at the other end, and what they may do: key stores, TLS, SASL, ACLs, quotas.
//!
//! No I/O: files come as bytes, nonces and the time as arguments. Each exchange has both halves here, since nodes log in to
//! each other. Nothing is ever loaded by a class name. Rules by number are those of the tests that name them.
//! Only rustls and new keys take the system's randomness and clock themselves.

#[cfg(feature = "server")]
pub mod acl;
#[cfg(feature = "server")]
pub mod authority;
pub mod certificate;
#[cfg(feature = "server")]
pub mod delegation;
pub mod jaas;
#[cfg(feature = "server")]
pub mod jwt;
#[cfg(feature = "server")]
pub mod mapping;
#[cfg(feature = "server")]
pub mod quota;
pub mod sasl;
pub mod scram;
pub mod stores;
pub mod tls;

pub use rustls;
