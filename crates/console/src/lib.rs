//! Who is behind, by how long, and why: for the cluster of `klamm serve`, and for any other Kafka.
//!
//! A `monitor` for each cluster asks through `klamm-client` and feeds the pure `lag`; `api` and `notifier` tell what that
//! says. Nothing here reads a broker's insides, and nothing changes a cluster.

mod api;
mod console;
mod lag;
mod monitor;
mod notifier;
mod settings;
mod state;

pub use crate::console::{Console, Own};
pub use crate::settings::Settings;
