//! The web console and the lag monitor: for the cluster of `klamm serve`, and for any other Kafka.
//!
//! A `monitor` for each cluster feeds the pure `lag`; `api` and `notifier` tell what that says. `web` has the pages, which ask
//! and change a cluster as their visitor. All goes through `klamm-client`: nothing here reads a broker's insides.

mod api;
mod console;
mod lag;
mod monitor;
mod notifier;
mod page;
mod records;
mod routes;
mod settings;
mod site;
mod state;
mod survey;
mod web;
mod words;

pub use crate::console::{Console, Own};
pub use crate::settings::Settings;
pub use crate::site::Facts;
