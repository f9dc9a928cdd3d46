//! Confluent's REST API.
//!
//! A request is parsed into an `ApiRequest`, the cluster is queried for the caller's permissions, and the
//! response is computed from a snapshot of the state.

mod answers;
mod audit;
mod call;
mod rehearsal;
mod rights;
mod server;

pub use self::rehearsal::Rehearsal;
pub use self::server::Server;
