//! Reloads certificates, trust stores and PLAIN users at run time, when their files or the dynamic
//! configuration change.
//!
//! **Invariant:** new settings are fully built and validated before they take effect. If that fails, the old
//! settings stay in use.

use std::sync::Arc;

use klamm_cluster::config::ConfigLayers;
use klamm_host::{Host, Pool};
use klamm_security::sasl::Mechanism;

use super::keys::{Keys, SecurityError};
use super::listener::ListenerSecurity;
use super::node::{Secured, Security};
use crate::config::SecurityProtocol;

/// How often files and configuration are checked. A single failure may be only a half-finished renewal, so an
/// error is logged only if the next check fails too.
const LOOK_INTERVAL_MS: u64 = 1_000;

impl Security {
    /// Returns whether any listener has settings that can be reloaded.
    pub(crate) fn can_reload(&self) -> bool {
        self.secured().next().is_some()
    }

    /// Triggers the next check immediately.
    pub(crate) fn reload_soon(&self) {
        self.reload_asked.notify_one();
    }

    /// Watches files and configuration until `layers` returns `None`.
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

    /// Applies any settings that have changed.
    pub(crate) async fn reload<H: Host>(self: &Arc<Self>, host: &H, layers: ConfigLayers) {
        let this = self.clone();
        let own = host.clone();
        let reload = move || {
            this.secured()
                .for_each(|(name, secured)| this.reload_one(&own, secured, this.keys(&own, name, &layers)))
        };
        host.offload(Pool::Flush, reload).await;
    }

    /// Validates `layers` without applying them.
    pub(crate) async fn check<H: Host>(
        self: &Arc<Self>,
        host: &H,
        layers: ConfigLayers,
    ) -> Result<(), SecurityError> {
        let this = self.clone();
        let own = host.clone();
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
        let (tried, failures) = &mut *secured.tried.lock().expect("no code panics while holding this lock");
        if *tried != keys {
            *tried = keys;
            *failures = 0;
        } else if *failures == 0 {
            return;
        }
        // Failed settings are retried, because a certificate may not be valid yet.
        match successor(host, secured, tried) {
            Ok(next) => {
                secured.in_force.store(Arc::new(next));
                *failures = 0;
                tracing::info!(listener = tried.name, "reloaded key stores and credentials");
            }
            Err(error) => {
                *failures = failures.saturating_add(1);
                if *failures == 2 {
                    self.failed_reloads.inc();
                    tracing::error!("{error}; keeping the previous settings");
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
            "OAUTHBEARER can only be enabled at startup; set it in server.properties",
        ));
    }
    Ok(next)
}
