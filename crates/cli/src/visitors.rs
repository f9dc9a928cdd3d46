//! How those who come by HTTP reach the cluster of `klamm serve`.
#![allow(clippy::disallowed_methods, reason = "outside the simulated world: real runtimes")]

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use klamm_broker::config::BrokerConfig;
use klamm_broker::{BrokerServer, MonitorDoor};
use klamm_client::Bootstrap;
use klamm_client::wire::{Stream, Tokio};
use klamm_gate::{Door, Rules, Wants};
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

const LISTENER: &str = "klamm.http.login.listener";

/// Their settings, checked before anything is started.
pub struct Visitors {
    /// Of all HTTP ports.
    pub rules: Rules,
    listener: String,
}

impl Visitors {
    /// Fails for a wrong key.
    pub fn of(config: &BrokerConfig) -> Result<Self> {
        let mut names = config.listeners.iter().map(|it| &it.name);
        let listener =
            match config.layers.text(LISTENER).map(str::trim).filter(|it| config.is_broker && !it.is_empty())
            {
                Some(wanted) => Some(
                    names
                        .find(|it| it.eq_ignore_ascii_case(wanted))
                        .with_context(|| format!("{LISTENER}: {wanted} is not among listeners"))?,
                ),
                None => names.clone().find(|it| config.protocols[*it].has_sasl()).or(names.next()),
            };
        Ok(Self {
            rules: Rules::of(&config.layers.given).map_err(|why| anyhow!(why))?,
            listener: listener.cloned().unwrap_or_default(),
        })
    }

    /// On the broker's runtime. Its visitors' clients live on the runtime of whoever lets them enter.
    pub fn door(&self, running: &BrokerServer) -> Door {
        let (door, of_broker) =
            (running.visitor_door(&self.listener).expect("one of its listeners"), Handle::current());
        let (mechanisms, certificate) = door.wants();
        let protocol = if mechanisms.is_empty() { "PLAINTEXT" } else { "SASL_PLAINTEXT" };
        Door::new(
            Wants { mechanisms, certificate, cleartext: false, subject_claim: door.subject_claim() },
            move |ip| {
                let door = door.clone();
                through(of_broker.clone(), move |name, port| door.clone().open(ip, name, port))
                    .set("security.protocol", protocol)
            },
        )
    }
}

/// For clients on the caller's runtime, whose connections a door opens on the broker's.
pub fn through<F>(of_broker: Handle, open: impl Fn(String, u16) -> F + Send + Sync + 'static) -> Bootstrap
where
    F: Future<Output = std::io::Result<DuplexStream>> + Send + 'static,
{
    let connect = move |name: &str, port| {
        let opening = of_broker.spawn(open(name.to_owned(), port));
        async { Ok(Box::new(opening.await??) as Box<dyn Stream>) }
    };
    Bootstrap::from(MonitorDoor::HERE).runtime(Arc::new(Tokio::current().connecting_by(connect)))
}
