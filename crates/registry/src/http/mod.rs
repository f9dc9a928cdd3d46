//! Confluent's REST API: a request becomes a `Call`, the cluster says what its caller may do, and a state answers it.

mod answers;
mod audit;
mod call;
mod rehearsal;
mod rights;
mod server;

pub use self::rehearsal::Rehearsal;
pub use self::server::Server;
