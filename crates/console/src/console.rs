//! Starts the monitors, the notifier and the saving of their state, on one thread of their own: a round over ten thousand
//! partitions must hold up no connection of a broker's.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use klamm_client::Bootstrap;
use klamm_client::wire::{Runtime, Tokio};
use tokio::sync::{Notify, oneshot};
use tokio::time::{MissedTickBehavior, timeout};

use crate::api::Api;
use crate::lag::cluster::ClusterLag;
use crate::monitor::{Monitor, OFFSETS_TOPIC, Published};
use crate::notifier::Notifier;
use crate::settings::Settings;
use crate::state;

const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// For notices that are still to be sent at a stop.
const FAREWELL: Duration = Duration::from_secs(2);

/// The cluster of the broker that the console runs in.
pub struct Own {
    /// Makes the way to it; called on the console's runtime.
    pub bootstrap: Box<dyn FnOnce() -> Bootstrap + Send>,
    /// Each node watches; the one that leads the first partition of the offsets notifies.
    pub node_id: i32,
    /// Its clients must log in, or need rights: then nothing is shown to anybody unasked.
    pub is_guarded: bool,
}

/// A console that runs.
pub struct Console {
    api: Arc<Api>,
    /// Dropped to stop it; and dropped by it when it has.
    running: Option<(oneshot::Sender<()>, oneshot::Receiver<()>)>,
}

struct Watch {
    api: Arc<Api>,
    settings: Settings,
    notifier: Option<Notifier>,
    state_file: Option<PathBuf>,
    incidents_changed: Notify,
}

impl Console {
    /// `http` is where its routes will answer. Where nobody could learn what it finds, it watches nothing.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn start(
        mut settings: Settings,
        own: Option<Own>,
        http: Option<SocketAddr>,
        state_file: Option<PathBuf>,
    ) -> std::io::Result<Self> {
        let (is_loopback, is_off) =
            (http.is_some_and(|it| it.ip().is_loopback()), settings.grain.interval_ms == 0);
        let closed = match own.as_ref().is_some_and(|own| own.is_guarded) {
            _ if is_off => Some("off by klamm.lag.interval.ms=0"),
            _ if settings.is_open_to_all => None,
            true => Some(
                "closed, as clients need a login or rights here; klamm.console.anonymous=read opens it to all",
            ),
            false => (!is_loopback).then_some(
                "closed, as the HTTP port is not on loopback; klamm.console.anonymous=read opens it to all",
            ),
        };
        let names = settings.others.keys().chain(own.iter().map(|_| &settings.own_name));
        let clusters = names
            .map(|name| {
                (name.clone(), Published::new(ClusterLag { grain: settings.grain, ..Default::default() }))
            })
            .collect();
        let api = Arc::new(Api {
            clusters,
            closed,
            hosts: is_loopback.then(|| settings.hosts.clone()),
            failed_notices: 0.into(),
        });
        let base_url = http.filter(|_| closed.is_none()).map(|it| match settings.hosts.first() {
            Some(host) if !host.contains(':') => format!("http://{host}:{}", it.port()),
            host => format!("http://{}", host.unwrap_or(&it.to_string())),
        });
        if is_off || base_url.is_none() && settings.webhook.is_none() {
            return Ok(Self { api, running: None });
        }
        let notifier = settings
            .webhook
            .take()
            .map(|webhook| Notifier::new(webhook, base_url, settings.policy.repeat_ms));
        let watch =
            Watch { api: api.clone(), settings, notifier, state_file, incidents_changed: Notify::new() };
        let ((stop, stopping), (done, stopped)) = (oneshot::channel(), oneshot::channel::<()>());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("klamm-console".to_owned()).spawn(move || {
            runtime.block_on(watch.run(own, stopping));
            runtime.shutdown_background();
            drop(done);
        })?;
        Ok(Self { api, running: Some((stop, stopped)) })
    }

    /// `/v3`, `/burrow` and `/metrics/lag`.
    pub fn router(&self) -> axum::Router {
        self.api.clone().router()
    }

    /// Why its routes answer nobody, with the key to set.
    #[must_use]
    pub fn closed(&self) -> Option<&'static str> {
        self.api.closed
    }

    /// Ends it, and saves its state.
    pub async fn stop(self) {
        if let Some((stop, stopped)) = self.running {
            drop(stop);
            let _ = stopped.await;
        }
    }
}

impl Watch {
    async fn run(&self, own: Option<Own>, stopping: oneshot::Receiver<()>) {
        let runtime: Arc<dyn Runtime> = Arc::new(Tokio::current());
        for (name, saved) in self.state_file.iter().flat_map(|path| state::load(path, runtime.wall().0)) {
            if let Some(lag) = self.api.clusters.get(&name) {
                lag.change(|lag| *lag = ClusterLag { grain: lag.grain, ..saved });
            }
        }
        let own = own
            .map(|own| self.follow(&self.settings.own_name, (own.bootstrap)(), Some(own.node_id), &runtime));
        let following = join_all(
            self.settings
                .others
                .iter()
                .map(|(name, to)| self.follow(name, to.clone(), None, &runtime))
                .chain(own),
        );
        let (notifier, failed) = (self.notifier.as_ref(), &self.api.failed_notices);
        let saving = async {
            loop {
                let _ = timeout(SAVE_INTERVAL, self.incidents_changed.notified()).await;
                self.save();
            }
        };
        tokio::select! {
            _ = stopping => {}
            _ = following => {}
            () = saving => {}
            Some(()) = OptionFuture::from(notifier.map(|it| it.run(&*runtime, failed))) => {}
        }
        self.save();
        let _ = timeout(FAREWELL, OptionFuture::from(notifier.map(|it| it.drain(&*runtime, failed)))).await;
    }

    async fn follow(&self, name: &String, to: Bootstrap, node_id: Option<i32>, runtime: &Arc<dyn Runtime>) {
        let published = &self.api.clusters[name];
        let mut monitor =
            Monitor::new(name.clone(), to, runtime.clone(), published.clone(), self.settings.follows_log);
        let mut rounds = tokio::time::interval(Duration::from_millis(self.settings.grain.interval_ms as u64));
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            monitor.round().await;
            let Some(notifier) = &self.notifier else { continue };
            published.change(|lag| {
                let leader =
                    lag.topics.get(OFFSETS_TOPIC).and_then(|topic| topic.partitions.first()?.0.leader);
                for notice in self.settings.policy.follow(lag, node_id.is_none() || node_id == leader) {
                    notifier.tell(name, lag, &notice, &self.api.failed_notices);
                    self.incidents_changed.notify_one();
                }
            });
        }
    }

    fn save(&self) {
        let clusters: BTreeMap<_, _> =
            self.api.clusters.iter().map(|(name, lag)| (name.clone(), lag.get())).collect();
        self.state_file.iter().for_each(|path| state::save(path, &clusters));
    }
}
