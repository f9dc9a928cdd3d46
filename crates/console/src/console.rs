//! Runs the monitors, the notifier and the periodic saving of their state.
//!
//! They share one dedicated thread with the pages, so that a round over ten thousand partitions or a message
//! search never delays a broker connection.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::Router;
use futures_util::future::{OptionFuture, join_all};
use klamm_client::Bootstrap;
use klamm_client::runtime::{Runtime, TokioRuntime};
use klamm_http::{Authenticator, Port, Signer, Slots};
use klamm_registry::RegistryClient;
use klamm_util::ordered::CollectOrdered;
use tokio::sync::{Notify, oneshot};
use tokio::time::{MissedTickBehavior, timeout};

use crate::lag::cluster::ClusterLag;
use crate::monitor::{Monitor, OFFSETS_TOPIC, SharedLag};
use crate::notifier::Notifier;
use crate::oidc::Provider;
use crate::settings::ConsoleSettings;
use crate::site::{Cluster, NodeInfo, Registry, RegistryAuth, SIGN_ONS_MAX, Site};
use crate::{routes, state};

const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// How long shutdown waits for queued notifications to be sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

type BootstrapFactory = Box<dyn FnOnce() -> Bootstrap + Send>;

/// The cluster of the broker that the console runs in.
pub struct LocalCluster {
    /// Creates the monitor's connection settings. It is called on the console's runtime.
    pub bootstrap: BootstrapFactory,
    /// The ID of this node. Every node monitors lag, but only the leader of partition 0 of
    /// `__consumer_offsets` reports open incidents.
    pub node_id: i32,
    /// Authenticates the console's users.
    pub authenticator: Authenticator,
    /// Whether the cluster has an authorizer, in which case users may see different topics and groups.
    pub has_authorizer: bool,
    /// The routes of the built-in schema registry, which is used unless another registry is configured.
    pub registry: Option<Router>,
    /// The information about this node that the home page shows.
    pub node_info: NodeInfo,
    /// Whether that information and the cluster's ID are kept from callers without a login.
    pub is_private: bool,
}

/// A handle to a running console.
pub struct Console {
    site: Option<Arc<Site>>,
    router: Router,
    /// Dropping the sender stops the console. The receiver completes once the console has stopped.
    shutdown: (oneshot::Sender<()>, oneshot::Receiver<()>),
}

struct Monitoring {
    lags: BTreeMap<String, SharedLag>,
    failed_notifications: Arc<AtomicU64>,
    settings: ConsoleSettings,
    notifier: Option<Notifier>,
    state_file: Option<PathBuf>,
    incidents_changed: Notify,
}

impl Console {
    /// Starts the console. `port` is the port that will serve its routes.
    ///
    /// The monitors do not run if neither a route nor a webhook could report their results.
    ///
    /// # Errors
    /// Fails if the console's thread cannot be started.
    pub fn start(
        mut settings: ConsoleSettings,
        local: Option<LocalCluster>,
        port: Option<Port>,
        state_file: Option<PathBuf>,
    ) -> std::io::Result<Self> {
        let mut clusters = BTreeMap::new();
        let mut registries = std::mem::take(&mut settings.registries);
        let mut add = |name: &String, authenticator, needs_filtering, routes: Option<Router>| {
            let lag = SharedLag::new(ClusterLag { timing: settings.timing, ..Default::default() });
            let registry = registries.remove(name).or(routes.map(|routes| Registry {
                client: RegistryClient::in_process(routes),
                auth: RegistryAuth::Caller,
            }));
            let worker = settings.workers.get(name).cloned();
            clusters
                .insert(name.clone(), Cluster::new(lag, authenticator, needs_filtering, registry, worker));
        };

        for (name, (_, authenticator)) in &settings.remote_clusters {
            add(name, authenticator.clone(), authenticator.requires_credential(), None);
        }
        let is_private = local.as_ref().is_some_and(|local| local.is_private);
        let (local, node_info) = match local {
            Some(local) => {
                add(&settings.local_name, local.authenticator, local.has_authorizer, local.registry);
                (Some((local.bootstrap, local.node_id)), Some(local.node_info))
            }
            None => (None, None),
        };

        let lags =
            clusters.iter().map(|(name, cluster)| (name.clone(), cluster.lag.clone())).collect_ordered();
        let is_monitoring = settings.timing.interval_ms > 0;
        let failed_notifications = Arc::<AtomicU64>::default();
        let site = port.map(|port| {
            Arc::new(Site {
                port,
                base: settings.base.clone(),
                clusters,
                node_info,
                is_private,
                is_monitoring,
                failed_notifications: failed_notifications.clone(),
                signer: Signer::default(),
                provider: settings.oidc.take().map(|oidc| Arc::new(Provider::new(oidc))),
                sign_ons: Slots::new(SIGN_ONS_MAX, SIGN_ONS_MAX / 2),
            })
        });

        let base_url = site
            .as_ref()
            .filter(|site| site.closed_reason().is_none())
            .map(|site| site.port.url() + site.base.as_str());
        let notifier = settings
            .webhook
            .take()
            .map(|webhook| Notifier::new(webhook, base_url, settings.policy.repeat_ms));
        let has_audience = is_monitoring && notifier.is_some()
            || site.as_ref().is_some_and(|site| site.lag_closed_reason().is_none());
        let monitoring = Monitoring {
            lags,
            failed_notifications,
            settings,
            notifier,
            state_file,
            incidents_changed: Notify::new(),
        };

        let (stop, stopping) = oneshot::channel();
        let (done, stopped) = oneshot::channel::<()>();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let router =
            site.clone().map(|site| routes::router(site, runtime.handle().clone())).unwrap_or_default();
        std::thread::Builder::new().name("klamm-console".to_owned()).spawn(move || {
            match has_audience {
                true => runtime.block_on(monitoring.run(local, stopping)),
                false => drop(runtime.block_on(stopping)),
            }
            runtime.shutdown_background();
            drop(done);
        })?;
        Ok(Self { site, router, shutdown: (stop, stopped) })
    }

    /// Returns the routes for the pages, `/v3`, `/burrow` and `/metrics/lag`. Each request must carry a
    /// [`klamm_http::Peer`] extension.
    pub fn router(&self) -> Router {
        self.router.clone()
    }

    /// Returns the path under which the routes are also served, such as `/kafka`, or an empty text.
    #[must_use]
    pub fn path(&self) -> &str {
        self.site.as_ref().map_or("", |site| site.base.as_str())
    }

    /// If the pages deny access to all callers, returns the reason and the setting to change.
    #[must_use]
    pub fn closed_reason(&self) -> Option<&'static str> {
        self.site.as_ref()?.closed_reason()
    }

    /// If the lag monitor's routes are disabled or deny access to all callers, returns the reason and the
    /// setting to change.
    #[must_use]
    pub fn lag_closed_reason(&self) -> Option<&'static str> {
        self.site.as_ref()?.lag_closed_reason()
    }

    /// Stops the console and saves its state.
    pub async fn stop(self) {
        let (stop, stopped) = self.shutdown;
        drop(stop);
        let _ = stopped.await;
    }
}

impl Monitoring {
    async fn run(&self, local: Option<(BootstrapFactory, i32)>, stopping: oneshot::Receiver<()>) {
        let runtime: Arc<dyn Runtime> = Arc::new(TokioRuntime::current());
        for (name, saved) in self.state_file.iter().flat_map(|path| state::load(path, runtime.wall().0)) {
            if let Some(lag) = self.lags.get(&name) {
                lag.update(|lag| *lag = ClusterLag { timing: lag.timing, ..saved });
            }
        }

        let local = local.map(|(bootstrap, node_id)| {
            self.run_monitor(&self.settings.local_name, bootstrap(), Some(node_id), &runtime)
        });
        let monitors = join_all(
            self.settings
                .remote_clusters
                .iter()
                .map(|(name, (bootstrap, _))| self.run_monitor(name, bootstrap.clone(), None, &runtime))
                .chain(local),
        );

        let notifier = self.notifier.as_ref();
        let failed = &self.failed_notifications;
        let saving = async {
            loop {
                let _ = timeout(SAVE_INTERVAL, self.incidents_changed.notified()).await;
                self.save();
            }
        };
        tokio::select! {
            _ = stopping => {}
            _ = monitors => {}
            () = saving => {}
            Some(()) = OptionFuture::from(notifier.map(|notifier| notifier.run(&*runtime, failed))) => {}
        }

        self.save();
        if let Some(notifier) = notifier {
            let _ = timeout(DRAIN_TIMEOUT, notifier.drain(&*runtime, failed)).await;
        }
    }

    async fn run_monitor(
        &self,
        name: &String,
        bootstrap: Bootstrap,
        node_id: Option<i32>,
        runtime: &Arc<dyn Runtime>,
    ) {
        let published = &self.lags[name];
        let mut monitor = Monitor::new(
            name.clone(),
            bootstrap,
            runtime.clone(),
            published.clone(),
            self.settings.follows_log,
        );
        let mut rounds =
            tokio::time::interval(Duration::from_millis(self.settings.timing.interval_ms as u64));
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            rounds.tick().await;
            monitor.round().await;

            let Some(notifier) = &self.notifier else { continue };
            published.update(|lag| {
                // Of a cluster's own nodes, only the leader of the first offsets partition notifies.
                let first = lag.topics.get(OFFSETS_TOPIC).and_then(|topic| topic.partitions.first());
                let leader = first.and_then(|(placement, _)| placement.leader);
                let is_notifier = node_id.is_none() || node_id == leader;

                for notification in self.settings.policy.update_incidents(lag, is_notifier) {
                    notifier.enqueue(name, lag, &notification, &self.failed_notifications);
                    self.incidents_changed.notify_one();
                }
            });
        }
    }

    fn save(&self) {
        let clusters: BTreeMap<_, _> =
            self.lags.iter().map(|(name, lag)| (name.clone(), lag.get())).collect_ordered();
        if let Some(path) = &self.state_file {
            state::save(path, &clusters);
        }
    }
}
