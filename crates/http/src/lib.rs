//! HTTP for the broker, the console, the registry and the command line: the server, its authentication, and a client.
//!
//! An [`HttpPort`] serves an axum router within limits on connections and memory.
//!
//! This crate stores no users or ACLs. An [`Authenticator`] connects to the cluster with the caller's
//! credential, and the brokers decide whether to accept it. A [`Port`] decides, from its address and
//! settings, whether callers may try to authenticate at all.

mod attempts;
mod authenticator;
mod client;
mod connections;
mod credential;
pub mod lenient;
mod port;
mod server;
mod slots;
mod tls;

// The implementation is in `klamm-client`, which needs it for OAuth and schema registries and cannot depend on this crate.
pub use klamm_client::wire::HttpClient;

pub use crate::authenticator::{AuthError, AuthRequirements, AuthenticatedUser, Authenticator};
pub use crate::client::{ClientLogin, JSON_MEDIA_TYPES, get, is_private, send};
pub use crate::credential::{Credential, Signer};
pub use crate::port::{Admission, Anonymous, Peer, Port, PortSettings, PortSettingsError};
pub use crate::server::{HttpLimits, HttpPort, ListenError, SendTime};
pub use crate::slots::{HoldsSlot, Slot, Slots};
