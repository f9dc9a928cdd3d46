//! Starts the monitors, the notifier and the saving of their state, on one thread that the pages share: a round over ten
//! thousand partitions, or a search, must hold up no connection of a broker's.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::Router;
use futures_util::future::{OptionFuture, join_all};
use klamm_client::Bootstrap;
use klamm_client::wire::{Runtime, Tokio};
use klamm_gate::{Door, Port, Seal};
use klamm_protocol::ordered::CollectOrdered;
use klamm_registry::Remote;
use tokio::sync::{Notify, oneshot};
use tokio::time::{MissedTickBehavior, timeout};

use crate::lag::cluster::ClusterLag;
use crate::monitor::{Monitor, OFFSETS_TOPIC, Published};
use crate::notifier::Notifier;
use crate::settings::Settings;
use crate::site::{Cluster, Facts, Registry, RegistryLogin, Site};
use crate::{routes, state};

const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// For notices that are still to be sent at a stop.
const FAREWELL: Duration = Duration::from_secs(2);

type Way = Box<dyn FnOnce() -> Bootstrap + Send>;

/// The cluster of the broker that the console runs in.
pub struct Own {
    /// Makes the monitor's way to it; called on the console's runtime.
    pub bootstrap: Way,
    /// Each node watches; the one that leads the first partition of the offsets notifies.
    pub node_id: i32,
    /// For visitors.
    pub door: Door,
    /// Not all of them see the same.
    pub has_authorizer: bool,
    /// The routes of its own schema registry, which counts unless another is configured.
    pub registry: Option<Router>,
    /// What `/` says of the node.
    pub facts: Facts,
}

/// A console that runs.
pub struct Console {
    site: Option<Arc<Site>>,
    router: Router,
    /// Dropped to stop it; and dropped by it when it has.
    running: (oneshot::Sender<()>, oneshot::Receiver<()>),
}

struct Watch {
    lags: BTreeMap<String, Published>,
    failed_notices: Arc<AtomicU64>,
    settings: Settings,
    notifier: Option<Notifier>,
    state_file: Option<PathBuf>,
    incidents_changed: Notify,
}

impl Console {
    /// `port` is where its routes will answer. Where nobody could learn what it finds, it watches nothing.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn start(
        mut settings: Settings,
        own: Option<Own>,
        port: Option<Port>,
        state_file: Option<PathBuf>,
    ) -> std::io::Result<Self> {
        let (mut clusters, mut registries) = (BTreeMap::new(), std::mem::take(&mut settings.registries));
        let mut add = |name: &String, door, is_cut, routes: Option<Router>| {
            let lag = Published::new(ClusterLag { grain: settings.grain, ..Default::default() });
            let registry = registries
                .remove(name)
                .or(routes.map(|it| Registry { remote: Remote::within(it), login: RegistryLogin::Visitor }));
            clusters.insert(name.clone(), Cluster::new(lag, door, is_cut, registry));
        };
        settings
            .others
            .iter()
            .for_each(|(name, (_, door))| add(name, door.clone(), door.needs_login(), None));
        let (own, facts) = own
            .map(|own| {
                add(&settings.own_name, own.door, own.has_authorizer, own.registry);
                ((own.bootstrap, own.node_id), own.facts)
            })
            .unzip();
        let lags = clusters.iter().map(|(name, it)| (name.clone(), it.lag.clone())).collect_ordered();
        let (watches, failed_notices) = (settings.grain.interval_ms > 0, Arc::<AtomicU64>::default());
        let site = port.map(|port| {
            Arc::new(Site {
                port,
                clusters,
                facts,
                watches,
                failed_notices: failed_notices.clone(),
                seal: Seal::default(),
            })
        });
        let base_url = site.as_ref().filter(|it| it.closed().is_none()).map(|it| it.port.url());
        let notifier = settings
            .webhook
            .take()
            .map(|webhook| Notifier::new(webhook, base_url, settings.policy.repeat_ms));
        let is_heard =
            watches && notifier.is_some() || site.as_ref().is_some_and(|it| it.lag_closed().is_none());
        let watch =
            Watch { lags, failed_notices, settings, notifier, state_file, incidents_changed: Notify::new() };
        let ((stop, stopping), (done, stopped)) = (oneshot::channel(), oneshot::channel::<()>());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let router =
            site.clone().map(|site| routes::router(site, runtime.handle().clone())).unwrap_or_default();
        std::thread::Builder::new().name("klamm-console".to_owned()).spawn(move || {
            match is_heard {
                true => runtime.block_on(watch.run(own, stopping)),
                false => drop(runtime.block_on(stopping)),
            }
            runtime.shutdown_background();
            drop(done);
        })?;
        Ok(Self { site, router, running: (stop, stopped) })
    }

    /// The pages, `/v3`, `/burrow` and `/metrics/lag`. Each request must have its [`klamm_gate::Peer`].
    pub fn router(&self) -> Router {
        self.router.clone()
    }

    /// Why the pages answer nobody, with the key to set.
    #[must_use]
    pub fn closed(&self) -> Option<&'static str> {
        self.site.as_ref()?.closed()
    }

    /// The same for the monitor's routes.
    #[must_use]
    pub fn lag_closed(&self) -> Option<&'static str> {
        self.site.as_ref()?.lag_closed()
    }

    /// Ends it, and saves its state.
    pub async fn stop(self) {
        let (stop, stopped) = self.running;
        drop(stop);
        let _ = stopped.await;
    }
}

impl Watch {
    async fn run(&self, own: Option<(Way, i32)>, stopping: oneshot::Receiver<()>) {
        let runtime: Arc<dyn Runtime> = Arc::new(Tokio::current());
        for (name, saved) in self.state_file.iter().flat_map(|path| state::load(path, runtime.wall().0)) {
            if let Some(lag) = self.lags.get(&name) {
                lag.change(|lag| *lag = ClusterLag { grain: lag.grain, ..saved });
            }
        }
        let own =
            own.map(|(way, node_id)| self.follow(&self.settings.own_name, way(), Some(node_id), &runtime));
        let following = join_all(
            self.settings
                .others
                .iter()
                .map(|(name, (to, _))| self.follow(name, to.clone(), None, &runtime))
                .chain(own),
        );
        let (notifier, failed) = (self.notifier.as_ref(), &self.failed_notices);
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
        let published = &self.lags[name];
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
                    notifier.tell(name, lag, &notice, &self.failed_notices);
                    self.incidents_changed.notify_one();
                }
            });
        }
    }

    fn save(&self) {
        let clusters: BTreeMap<_, _> =
            self.lags.iter().map(|(name, lag)| (name.clone(), lag.get())).collect_ordered();
        self.state_file.iter().for_each(|path| state::save(path, &clusters));
    }
}
