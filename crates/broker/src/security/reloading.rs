//! Certificates, trust stores and the users of PLAIN change while a node runs: by their files, or by dynamic configuration.
//!
//! **Invariant:** new settings are built and checked whole before they count; after a fault the old ones stay (T8).

use std::sync::Arc;

use klamm_cluster::config::ConfigLayers;
use klamm_host::{Host, Pool};
use klamm_security::sasl::Mechanism;

use super::keys::{Keys, SecurityError};
use super::listener::ListenerSecurity;
use super::node::{Secured, Security};
use crate::config::SecurityProtocol;

/// Between two looks at files and configuration. What fails once may be half a renewal, and is told at the next.
const LOOK_INTERVAL_MS: u64 = 1_000;

impl Security {
    /// Whether any listener has something that could be read again.
    pub(crate) fn can_reload(&self) -> bool {
        self.secured().next().is_some()
    }

    /// Has the next look come at once.
    pub(crate) fn reload_soon(&self) {
        self.reload_asked.notify_one();
    }

    /// Follows files and configuration for as long as there are `layers`.
    pub(crate) async fn follow<H: Host>(self: Arc<Self>, host: H, layers: impl Fn() -> Option<ConfigLayers>) {
        loop {
            tokio::select! { biased;
                () = self.reload_asked.notified() => {}
                () = host.sleep_until(host.mono().plus_ms(LOOK_INTERVAL_MS)) => {}
            }
            let Some(layers) = layers() else { return };
            self.reload(&host, layers).await;
        }
    }

    /// Puts in force what has changed.
    pub(crate) async fn reload<H: Host>(self: &Arc<Self>, host: &H, layers: ConfigLayers) {
        let (this, own) = (self.clone(), host.clone());
        let reload = move || {
            this.secured()
                .for_each(|(name, secured)| this.reload_one(&own, secured, this.keys(&own, name, &layers)))
        };
        host.offload(Pool::Flush, reload).await;
    }

    /// Whether `layers` would be put in force.
    pub(crate) async fn check<H: Host>(
        self: &Arc<Self>,
        host: &H,
        layers: ConfigLayers,
    ) -> Result<(), SecurityError> {
        let (this, own) = (self.clone(), host.clone());
        let check = move || {
            this.secured().try_for_each(|(name, secured)| {
                successor(&own, secured, &this.keys(&own, name, &layers)).map(drop)
            })
        };
        host.offload(Pool::Flush, check).await
    }

    fn secured(&self) -> impl Iterator<Item = (&String, &Arc<Secured>)> {
        self.listeners.iter().filter(|(_, secured)| secured.uses.protocol != SecurityProtocol::Plaintext)
    }

    fn reload_one<H: Host>(&self, host: &H, secured: &Secured, keys: Keys) {
        let (tried, failures) = &mut *secured.tried.lock().expect("nothing panics in here");
        if *tried != keys {
            (*tried, *failures) = (keys, 0);
        } else if *failures == 0 {
            return;
        }
        // What has failed is tried on: a certificate's first day may come.
        match successor(host, secured, tried) {
            Ok(next) => {
                secured.in_force.store(Arc::new(next));
                *failures = 0;
                tracing::info!(listener = tried.name, "stores and logins were read again");
            }
            Err(error) => {
                *failures = failures.saturating_add(1);
                if *failures == 2 {
                    self.failed_reloads.inc();
                    tracing::error!("{error}; what was in force stays so");
                }
            }
        }
    }
}

fn successor<H: Host>(host: &H, secured: &Secured, keys: &Keys) -> Result<ListenerSecurity, SecurityError> {
    let mut next = ListenerSecurity::new(keys, &secured.uses, host.wall(), host.random())?;
    let current = secured.in_force.load();
    current.check_successor(&next, keys)?;
    for (user, incarnation) in &mut next.plain_incarnations {
        if let Some(kept) = current.plain_incarnations.get(user) {
            *incarnation = kept.clone();
        }
    }
    if secured.issuer.is_none() && next.mechanisms.contains(&Mechanism::OAuthBearer) {
        return Err(keys.error(
            "sasl.enabled.mechanisms",
            "OAUTHBEARER is enabled at a start only; name it in server.properties",
        ));
    }
    Ok(next)
}
