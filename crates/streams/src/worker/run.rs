//! Starts the workers of an instance, and runs each one's loop.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;

use futures_util::future::OptionFuture;
use futures_util::{FutureExt, StreamExt};
use klamm_client::Bootstrap;
use klamm_client::runtime::{BoxFuture, MonoMs, Runtime};
use klamm_client::streams::{BootstrapExt, StreamsConsumer};
use klamm_util::sync::Poison;
use tokio::sync::mpsc;

use super::assignor::Assignor;
use super::calls::poll_calls;
use super::directory::StateDirectory;
use super::global::GlobalReader;
use super::instance::{Control, Instance, Metrics, Query, State, StateListener, Status, WorkerReport};
use super::interrupt::Interrupt;
use super::maintenance::Storage;
use super::sender::Sender;
use super::slot::{Completed, Membership, Phase, Timers, Worker};
use super::watch::Watch;
use super::{retention, streams_group, threads, topics};
use crate::config::Settings;
use crate::error::{Error, panic_message};
use crate::graph::Graph;
use crate::metrics::RestoreListener;
use crate::task::Task;

/// The number of queries that may wait for a worker. Further callers wait for space.
const QUERIES_MAX: usize = 1_024;
/// The longest time for which an idle worker sleeps. It must poll its consumer to stay in the group.
const IDLE_MS_MAX: u64 = 1_000;
/// How soon a worker checks again whether a directory has been released.
const LEASE_POLL_MS: u64 = 10;
/// How long a worker that is ending waits for a courtesy to others: aborting its transaction, or leaving its group.
const COURTESY_MS_MAX: u64 = 5_000;

/// An instance whose workers have been started.
pub(crate) struct Started {
    pub(crate) instance: Arc<Instance>,
    pub(crate) queries: Vec<mpsc::Sender<Query>>,
    threads: Vec<JoinHandle<()>>,
}

impl Started {
    /// Ends the workers without a commit.
    pub(crate) fn abort(&self) {
        self.instance.request(Control::Abort);
        // The runtime may be about to shut down, after which a worker that still used it would panic.
        threads::wait_briefly(&self.threads);
    }
}

/// Checks the cluster, creates the internal topics, and starts the workers.
pub(crate) async fn start(
    bootstrap: Bootstrap,
    settings: Settings,
    graph: Arc<Graph>,
    restore_listener: Option<RestoreListener>,
    state_listener: Option<StateListener>,
) -> Result<Started, Error> {
    let runtime = bootstrap.effective_runtime();
    let bootstrap = bootstrap.runtime(runtime.clone());
    let app = Arc::new(settings.application(graph, settings.limits));
    let has_global_stores = app.graph.global_subtopologies().next().is_some();
    if app.graph.has_repartition_topics() {
        settings.clients.check_partitioner()?;
    }

    let admin = topics::connect(&bootstrap, &settings, &*runtime).await?;
    let has_static_members = topics::check_versions(&app, &settings, &admin).await?;

    let mut process_id = uuid::Uuid::from_u128(runtime.random()).to_string();
    let mut storage = None;
    if app.graph.stores.iter().any(|store| !store.is_in_memory) {
        let directory =
            StateDirectory::open(&settings.state_dir.join(&settings.application_id), &process_id)?;
        process_id.clone_from(&directory.process_id);
        let has_threads = runtime.tokio_handle().is_some();
        storage = Some(Arc::new(Storage::new(directory, settings.budget.block_cache_bytes, has_threads)?));
    }

    let layout = topics::prepare(&app, &settings, &admin, &*runtime, None).await?;
    topics::check_sinks(&app, bootstrap.with_properties(settings.clients.producer.clone())).await?;
    retention::extend_changelogs(&app, &settings, &admin).await;
    topics::warn_about_unused(&app, &admin).await;

    let first_state = if has_global_stores { State::Restoring } else { State::Rebalancing };
    let states = vec![first_state; settings.worker_count + usize::from(has_global_stores)];
    let empty_report = |_| Mutex::new(WorkerReport { at_ms: runtime.mono().0, tasks: Vec::new() });
    let instance = Arc::new(Instance {
        status: Watch::new(Status { workers: states, error: None, announced: None }),
        hosts: Mutex::default(),
        worker_tasks: Watch::default(),
        global_stores: Watch::new((!has_global_stores).then(Arc::default)),
        restore_listener,
        state_listener: Mutex::new(state_listener),
        control: Watch::default(),
        metrics: Metrics::default(),
        reports: (0..settings.worker_count).map(empty_report).collect(),
        layout: Arc::new(Mutex::new(layout)),
        app,
        settings,
        runtime,
        process_id,
        bootstrap,
        admin,
    });

    let mut started = Started { instance: instance.clone(), queries: Vec::new(), threads: Vec::new() };
    let mut runs: Vec<BoxFuture<'static, ()>> = Vec::new();
    for number in 1..=instance.settings.worker_count {
        let (sender, receiver) = mpsc::channel(QUERIES_MAX);
        started.queries.push(sender);
        let worker =
            Worker::connect(instance.clone(), number, storage.clone(), has_static_members, receiver).await?;
        runs.push(Box::pin(worker.run()));
    }
    if has_global_stores {
        let reader = GlobalReader::connect(instance.clone(), storage.clone()).await?;
        runs.push(Box::pin(reader.run(runs.len() + 1)));
    }

    // The listener receives the first state before any worker can change it.
    instance.change_status(|_| {});
    let directory = storage.map_or_else(Weak::new, |storage| Arc::downgrade(&storage.directory));
    for (number, run) in (1..).zip(runs) {
        let supervised = Box::pin(supervise(instance.clone(), number, directory.clone(), run));
        let thread = spawn(&instance.runtime, format!("klamm-streams-{number}"), supervised);
        if thread.is_err() {
            instance.request(Control::Abort);
        }
        started.threads.extend(thread?);
    }
    Ok(started)
}

/// Runs a future on a thread of its own, or as a task if the runtime is simulated.
fn spawn(
    runtime: &Arc<dyn Runtime>,
    name: String,
    future: BoxFuture<'static, ()>,
) -> Result<Option<JoinHandle<()>>, Error> {
    let Some(handle) = runtime.tokio_handle() else {
        runtime.spawn(future);
        return Ok(None);
    };
    let run = move || {
        let _entered = handle.enter();
        threads::block_on(future);
    };
    threads::spawn(name, run).map(Some)
}

/// Runs a worker or the reader of the global stores, and reports that it has stopped however it ends.
async fn supervise(
    instance: Arc<Instance>,
    number: usize,
    directory: Weak<StateDirectory>,
    run: BoxFuture<'static, ()>,
) {
    let _stopped = StoppedGuard(instance.clone(), number);
    let run = async {
        run.await;
        // A compaction may still be using the directory. It must be free for a new instance when this one has stopped.
        while directory.strong_count() > 0 {
            instance.sleep_ms(LEASE_POLL_MS).await;
        }
    };
    tokio::select! {
        biased;
        () = instance.requested(Control::Abort) => {}
        ended = AssertUnwindSafe(run).catch_unwind() => {
            if let Err(panic) = ended {
                instance.fail(Error::WorkerLost(panic_message(&*panic).to_owned()));
            }
        }
    }
}

impl Worker {
    async fn connect(
        instance: Arc<Instance>,
        number: usize,
        storage: Option<Arc<Storage>>,
        has_static_members: bool,
        queries: mpsc::Receiver<Query>,
    ) -> Result<Self, Error> {
        let app = &instance.app;
        let clients = &instance.settings.clients;
        let mut consumer = instance.client(&clients.consumer, number, "consumer");
        consumer = consumer.set("group.id", &instance.settings.application_id);
        // A member with local state is static, so that it has its tasks again at once when it restarts after a crash.
        // A streams group would instead refuse it until its old session has expired.
        let group = &instance.settings.group;
        let own_id = (storage.is_some() && has_static_members && !group.is_streams_group)
            .then_some(&instance.process_id);
        if let Some(id) = clients.instance_id.as_ref().or(own_id) {
            consumer = consumer.set("group.instance.id", format!("{id}-{number}"));
        }

        let consumer = if group.is_streams_group {
            StreamsConsumer::connect_to_streams_group(consumer, streams_group::identity(&instance)).await?
        } else {
            let assignor =
                Assignor { app: app.clone(), layout: instance.layout.clone(), settings: group.clone() };
            StreamsConsumer::connect(consumer, Some(Arc::new(assignor)), clients.instance_id.is_none())
                .await?
        };

        let mut restore_consumer = None;
        if app.graph.stores.iter().any(|store| store.has_changelog) {
            let bootstrap = instance.client(&clients.restore_consumer, number, "restore-consumer");
            restore_consumer = Some(StreamsConsumer::connect(bootstrap, None, false).await?);
        }

        let mut worker = Self {
            sender: Sender::connect(instance.clone(), number, consumer.session()).await?,
            instance,
            number,
            storage,
            consumer,
            restore_consumer,
            slots: BTreeMap::new(),
            sources: BTreeMap::new(),
            matches: Default::default(),
            restores: BTreeMap::new(),
            membership: Membership::Outside,
            queries,
            background: Default::default(),
            lookup_count: 0,
            processed_count: 0,
            last_run: None,
            joined_layout_hash: 0,
            handovers: Default::default(),
            input_buffer: Default::default(),
            may_need_commit: false,
            purged_offsets: BTreeMap::new(),
            group_offsets: Default::default(),
            upstream: Default::default(),
            timers: Timers::default(),
        };
        worker.subscribe()?;
        Ok(worker)
    }

    async fn run(mut self) {
        let instance = self.instance.clone();
        let courtesy_deadline = || instance.runtime.mono().plus_ms(COURTESY_MS_MAX);
        if let Err(error) = self.run_until_stopped().await {
            instance.fail(error);
            instance.runtime.timeout_at(courtesy_deadline(), self.sender.abort()).await;
        }
        self.sender.discard().await;
        for id in Vec::from_iter(self.slots.keys().copied()) {
            self.close_task(id).unwrap_or_else(|error| instance.fail(error));
        }
        instance.runtime.timeout_at(courtesy_deadline(), self.consumer.close()).await;
    }

    async fn run_until_stopped(&mut self) -> Result<(), Error> {
        // A worker that joined earlier would hold tasks that another instance could run.
        let instance = self.instance.clone();
        let restored = instance.global_stores.wait_for(|stores| stores.as_ref().map(drop));
        self.query_server().serve_during(instance.unless_stopping(restored)).await;

        // An instance that has only global stores needs no group.
        if instance.app.graph.partitioned_subtopologies().next().is_none() {
            instance.publish_state(self.number, State::Running);
            while !instance.is_stopping() {
                self.publish_metrics();
                self.query_server()
                    .serve_during(instance.unless_stopping(instance.sleep_ms(IDLE_MS_MAX)))
                    .await;
            }
        }

        if instance.settings.group.is_streams_group {
            self.report_task_offsets();
        }
        while !self.instance.is_stopping() {
            match self.step().await {
                Ok(()) => {}
                Err(Interrupt::Retry(cause)) => self.recover(cause).await?,
                Err(Interrupt::Fatal(error)) => {
                    self.commit_before(&error).await;
                    return Err(error);
                }
            }
        }

        match self.commit().await {
            Ok(()) => self.refresh_idle_tasks(0),
            Err(Interrupt::Retry(error) | Interrupt::Fatal(error)) => return Err(error),
        }
        Ok(())
    }

    /// Does one round of all work that is ready, and waits if there was none.
    async fn step(&mut self) -> Result<(), Interrupt> {
        let mut is_busy = self.poll_group().await?;
        while let Some(Some(Ok(completed))) = self.background.next().now_or_never() {
            self.handle_completed(completed)?;
        }
        if self.poll_restores()? {
            self.limit_memtables().await?;
            is_busy = true;
        }

        // Starting a task may write, so it waits for the end of a rebalance just as processing does.
        is_busy |= self.may_process() && self.advance_tasks()?;
        self.publish_state();
        is_busy |= self.process().await?;
        self.follow_clock()?;
        self.attend().await?;

        self.run_timers()?;
        self.watch_patterns();
        self.survey_upstream();

        if is_busy {
            tokio::task::yield_now().await;
            return Ok(());
        }
        self.check_recovered();
        self.wait().await
    }

    async fn wait(&mut self) -> Result<(), Interrupt> {
        self.exchange_calls();
        if self.may_process() && self.tasks().any(Task::can_resume) {
            return Ok(());
        }

        let now = self.instance.now();
        let can_commit = self.can_commit();
        let is_opening = self.slots.values().any(|slot| matches!(slot.phase, Phase::Opening(_)));
        let wake_at = [
            Some(now.mono_ms + if is_opening { LEASE_POLL_MS } else { IDLE_MS_MAX }),
            (self.may_need_commit && can_commit).then_some(self.timers.commit_at),
            self.upstream_commit_at(),
            self.survey_at(),
            self.tasks().filter_map(|task| task.wake_at(now)).min().filter(|_| self.may_process()),
        ];
        let timer =
            self.instance.runtime.sleep_until(MonoMs(wake_at.into_iter().flatten().min().unwrap_or(0)));
        let restored = OptionFuture::from(self.restore_consumer.as_ref().map(StreamsConsumer::changed));

        tokio::select! {
            biased;
            () = self.instance.requested(Control::Close) => {}
            Some(Ok(completed)) = self.background.next() => self.handle_completed(completed)?,
            Some(query) = self.queries.recv() => self.query_server().answer(query),
            () = std::future::poll_fn(|context| poll_calls(&mut self.slots, context)) => {}
            () = self.consumer.changed() => self.may_need_commit = true,
            Some(()) = restored => {}
            () = timer => {}
        }
        Ok(())
    }

    fn handle_completed(&mut self, completed: Completed) -> Result<(), Interrupt> {
        match completed {
            Completed::Lookup(number, changelogs) => self.handle_lookup(number, &changelogs?),
            Completed::GroupOffsets(offsets) => self.handle_group_offsets(offsets)?,
            Completed::Matches(matches) => self.handle_matches(matches),
            Completed::Survey(survey) => self.handle_survey(survey),
            Completed::Purge(offsets) => {
                self.purged_offsets = offsets;
                self.timers.is_purging = false;
            }
        }
        Ok(())
    }

    pub(super) fn publish_state(&self) {
        let state = match self.membership {
            Membership::Assigned
                if self.slots.values().all(|slot| slot.task().is_some() || !slot.is_active()) =>
            {
                State::Running
            }
            Membership::Assigned => State::Restoring,
            Membership::Outside | Membership::Joining { .. } => State::Rebalancing,
        };
        self.publish_metrics();
        self.instance.publish_state(self.number, state);
    }
}

/// Marks a worker as stopped, even if its runtime drops it.
struct StoppedGuard(Arc<Instance>, usize);

impl Drop for StoppedGuard {
    fn drop(&mut self) {
        let Self(instance, number) = self;
        if !instance.is_stopping() {
            instance.fail(Error::WorkerLost("its runtime was shut down".to_owned()));
        }
        if let Some(report) = instance.reports.get(*number - 1) {
            report.lock().ignore_poison().tasks.clear();
        }
        instance.publish_state(*number, State::Stopped);
    }
}
