//! Authenticates HTTP users and connects them to the broker that `klamm serve` runs.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs a real runtime")]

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

/// The HTTP authentication settings, validated before anything starts.
pub struct Visitors {
    /// The access rules, which apply to all HTTP ports.
    pub rules: Rules,
    listener: String,
}

impl Visitors {
    /// Reads the settings from `config`. Fails if one of them is invalid.
    pub fn of(config: &BrokerConfig) -> Result<Self> {
        let mut names = config.listeners.iter().map(|it| &it.name);
        let listener =
            match config.layers.text(LISTENER).map(str::trim).filter(|it| config.is_broker && !it.is_empty())
            {
                Some(wanted) => Some(
                    names
                        .find(|it| it.eq_ignore_ascii_case(wanted))
                        .with_context(|| format!("{LISTENER}: {wanted} is not defined in listeners"))?,
                ),
                None => names.clone().find(|it| config.protocols[*it].has_sasl()).or(names.next()),
            };
        Ok(Self {
            rules: Rules::of(&config.layers.given).map_err(|why| anyhow!(why))?,
            listener: listener.cloned().unwrap_or_default(),
        })
    }

    /// Creates the authenticator for HTTP users. Must be called on the broker's runtime. Each user's client
    /// runs on the runtime of the caller that authenticates the user.
    pub fn door(&self, running: &BrokerServer) -> Door {
        let door = running
            .visitor_door(&self.listener)
            .expect("the listener name was validated against the configuration");
        let of_broker = Handle::current();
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

/// Returns a [`Bootstrap`] for in-process clients that run on the caller's runtime. Their connections are
/// opened by calling `open` on the broker's runtime.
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
