//! One test broker. Its disk survives restarts, and its process is either a separate tokio runtime or a
//! simulated host.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

use futures_util::future::{LocalBoxFuture, select};
use klamm_broker::config::{self, BrokerConfig, Sources};
use klamm_broker::{BrokerServer, StartupProgress};
use klamm_host::Host;
use klamm_host::sim::{SimHost, SimWorld};
use klamm_log::disk::MemoryDisk;
use tokio::sync::{mpsc, oneshot};

/// The main function of a process. It returns a future that is not `Send`, because starting a broker is not.
pub(crate) type ProcessMain = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Where a test broker runs: real or simulated.
pub(crate) enum Environment {
    /// Each process has its own tokio runtime, whose tasks end with the process.
    Real,
    /// The task that holds the receiver runs the processes.
    Simulated(SimWorld, mpsc::UnboundedSender<ProcessMain>),
}

/// Stops a process when it is dropped.
pub(crate) type ProcessGuard = oneshot::Sender<()>;

impl Environment {
    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(
        &self,
        main: impl FnOnce() -> F + Send + 'static,
    ) -> ProcessGuard {
        let (guard, stopped) = oneshot::channel();
        let main: ProcessMain =
            Box::new(|| Box::pin(async { drop(select(stopped, Box::pin(main())).await) }));
        match self {
            Self::Simulated(_, process_sender) => drop(process_sender.send(main)),
            Self::Real => drop(std::thread::spawn(|| {
                tokio::runtime::Builder::new_multi_thread()
                    .worker_threads(1)
                    .enable_all()
                    .build()
                    .expect("failed to start a tokio runtime")
                    .block_on(main());
            })),
        }
        guard
    }
}

pub(crate) struct Node {
    name: String,
    settings: Vec<String>,
    disk: Arc<MemoryDisk>,
    process: Option<(Option<SimHost>, ProcessGuard)>,
    /// The port that the broker listens on, or 0 while it is not listening.
    pub(crate) port: Arc<AtomicU16>,
}

impl Node {
    pub(crate) fn new(name: String, settings: Vec<String>) -> Self {
        Self { name, settings, disk: Arc::default(), process: None, port: Arc::default() }
    }

    /// Starts the broker unless it is already running. The future completes when the broker is serving or has
    /// been killed.
    pub(crate) fn start(&mut self, environment: &Environment) -> impl Future<Output = ()> + use<> {
        let (error_sender, error_receiver) = oneshot::channel();
        if self.process.is_none() {
            let loaded = config::load(
                &Sources { set: self.settings.clone(), ..Default::default() },
                Some("localhost"),
            );
            let mut config = loaded.unwrap_or_else(|problems| panic!("{problems}")).config;
            config.cluster_id = Some("kLaMmTeStInG000000000A".to_owned());

            let disk = self.disk.clone();
            let port = self.port.clone();
            let simulated = match environment {
                Environment::Simulated(sim_world, _) => Some(sim_world.start(&self.name, disk.clone())),
                Environment::Real => None,
            };
            let host =
                simulated.as_ref().map_or_else(|| Host::real_with_disk(disk.clone()), SimHost::to_host);
            let main = move || run_broker(host, config, disk, port, error_sender);
            self.process = Some((simulated, environment.spawn(main)));
        }

        async {
            if let Ok(error) = error_receiver.await {
                panic!("the broker failed to start: {error}")
            }
        }
    }

    pub(crate) fn kill(&mut self, is_power_cut: bool) {
        self.port.store(0, Relaxed);
        match (self.process.take(), is_power_cut) {
            (None, _) => {}
            (Some((Some(host), _)), true) => self.disk = host.cut_power(),
            (Some((Some(host), _)), false) => host.kill(),
            // The broker's threads stop a moment later. Their disk rejects all further writes, so they cannot
            // acknowledge anything more.
            (Some((None, _)), _) => {
                self.disk.cut_power_after(0);
                self.disk =
                    Arc::new(if is_power_cut { self.disk.after_power_cut(1) } else { self.disk.fork() });
            }
        }
    }

    pub(crate) fn simulated(&self) -> Option<&SimHost> {
        self.process.as_ref()?.0.as_ref()
    }
}

/// Starts a broker, publishes its port and keeps it running. `failure` receives the start error,
/// or is dropped once the broker is serving.
async fn run_broker(
    host: Host,
    config: BrokerConfig,
    disk: Arc<MemoryDisk>,
    port: Arc<AtomicU16>,
    failure: oneshot::Sender<String>,
) {
    let broker = match BrokerServer::start(host.clone(), config, &StartupProgress::default()).await {
        Ok(broker) => broker,
        Err(error) => {
            drop(failure.send(error.to_string()));
            return;
        }
    };
    port.store(broker.addresses()[0].1.port(), Relaxed);
    drop(failure);
    loop {
        // The disk records every operation in a journal. Nothing reads it here, so discard it regularly.
        drop(disk.take_journal());
        host.sleep_until(host.mono().plus_ms(5_000)).await;
    }
}
