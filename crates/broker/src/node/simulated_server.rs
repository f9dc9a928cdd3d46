//! The entry point for a broker on a simulated host, for the tests of other crates.
//!
//! Like `server.rs`, it is not generic and boxes its future, so the simulated broker is compiled once, in this crate.

use std::net::SocketAddr;

use futures_util::future::LocalBoxFuture;
use klamm_host::sim::SimHost;

use crate::broker::Broker;
use crate::config::BrokerConfig;
use crate::node::boot::{StartError, StartupProgress};
use crate::node::running::RunningBroker;

/// A broker that runs until its simulated host is killed.
pub struct SimulatedBroker(RunningBroker<SimHost>);

impl SimulatedBroker {
    /// Starts a broker. It is serving when the future resolves.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and how to fix it.
    pub fn start(host: SimHost, config: BrokerConfig) -> LocalBoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move { Broker::start_with(host, config, &StartupProgress::default()).await.map(Self) })
    }

    /// Each listener's name and the address that it is bound to.
    #[must_use]
    pub fn addresses(&self) -> &[(String, SocketAddr)] {
        self.0.addresses()
    }
}
