//! The host abstraction, through which all side effects go.
//!
//! Time, randomness, tasks, the network and blocking jobs are accessed only through [`Host`] and
//! [`Transport`], so that a whole node can also run on one thread with a simulated clock, network and disk.
//! This crate deliberately knows nothing about requests, topics or partitions.
//!
//! **Invariant:** code that runs on a host does not directly use `tokio::spawn`, `tokio::time`, `tokio::net`,
//! threads, clocks or random sources. Clippy's `disallowed-methods` enforces this.

mod clock;
mod host;
mod machine;
mod out_queue;
mod panics;
mod pressure;
pub mod process;
mod real;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
#[cfg(any(test, feature = "sim"))]
mod sim_net;
mod socket;
mod tcp;
mod transport;

pub use clock::{JumpProbation, ReferenceClock};
pub use host::Host;
pub use machine::Pool;
pub use out_queue::{OutPart, OutQueue};
pub use panics::Panics;
pub use pressure::DirPressure;
pub use socket::{Listener, Socket};
pub use tcp::would_shadow_listener;
pub use transport::{Interest, SendOutcome, Transport};
