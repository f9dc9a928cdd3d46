//! Who is let in at an HTTP port, and as whom they reach a cluster.
//!
//! There are no users or rights here: a [`Door`] logs in to the cluster with what the caller has brought, and the brokers
//! decide. A [`Port`] says whether that may be tried at its address at all.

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
