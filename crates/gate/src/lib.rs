//! Authentication and access control for Klamm's HTTP ports.
//!
//! This crate stores no users or ACLs. An [`Authenticator`] connects to the cluster with the caller's
//! credential, and the brokers decide whether to accept it. A [`Port`] decides whether callers may try that
//! at its address at all.

mod attempts;
mod credential;
mod door;
mod get;
mod port;
mod slots;
mod tls;

pub use crate::credential::{Credential, Seal};
pub use crate::door::{Door, Refusal, Visitor, Wants};
pub use crate::get::get;
pub use crate::port::{Admission, Anonymous, Peer, Port, Rules};
pub use crate::slots::{HoldsSlot, Slot, Slots};
