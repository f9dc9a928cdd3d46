//! Authentication and access control for Klamm's HTTP ports.
//!
//! This crate stores no users or ACLs. An [`Authenticator`] connects to the cluster with the caller's
//! credential, and the brokers decide whether to accept it. A [`Port`] decides whether callers may try that
//! at its address at all.

mod attempts;
mod authenticator;
mod credential;
mod get;
mod port;
mod slots;
mod tls;

pub use crate::authenticator::{AuthError, AuthRequirements, AuthenticatedUser, Authenticator};
pub use crate::credential::{Credential, Signer};
pub use crate::get::get;
pub use crate::port::{Admission, Anonymous, Peer, Port, PortSettings};
pub use crate::slots::{HoldsSlot, Slot, Slots};
