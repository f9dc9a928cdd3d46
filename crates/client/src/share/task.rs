//! The share consumer's background task. It sends the state machine's requests and passes the responses back
//! to it.

use std::sync::{Arc, Mutex};

use klamm_protocol::time::MonoMs;

use crate::core::api::Ask;
use crate::core::promise::{Promise, lock};
use crate::core::share::Settings;
use crate::core::share::session::Request;
use crate::core::share::state::{Action, Core};
use crate::core::timing::{NEVER, Timer};
use crate::driver::calls::{Calls, Signal};
use crate::driver::cluster::{Cluster, KeyType, Lane, Target};
use crate::error::Error;

pub(crate) struct Shared {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) settings: Arc<Settings>,
    core: Mutex<Core>,
    /// Wakes the poll that is waiting for records.
    pub(super) news: Signal,
    pub(super) stopped: Promise<()>,
    pub(super) closed: Promise<()>,
}

impl Shared {
    pub(super) fn start(cluster: Arc<Cluster>, settings: Settings) -> Arc<Self> {
        let settings = Arc::new(settings);
        let core = Mutex::new(Core::new(
            settings.clone(),
            cluster.backoff("retry.backoff"),
            cluster.runtime.random(),
        ));
        let this = Arc::new(Self {
            cluster,
            settings,
            core,
            news: Signal::default(),
            stopped: Promise::default(),
            closed: Promise::default(),
        });
        this.cluster
            .runtime
            .spawn(Box::pin(Task { shared: this.clone(), calls: Calls::new(), has_finished: false }.run()));
        this
    }

    /// Applies a change to the state machine, and wakes the background task only if it has work to do.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Core, MonoMs) -> T) -> T {
        let mut core = lock(&self.core);
        let result = change(&mut core, self.cluster.runtime.mono());
        if std::mem::take(&mut core.needs_poll) {
            drop(core);
            self.cluster.signal.raise();
        }
        result
    }
}

/// A guard that marks a poll as in progress. Dropping it ends the poll, even if the poll was cancelled.
pub(super) struct Polling<'a>(&'a Shared);

impl<'a> Polling<'a> {
    pub(super) fn begin(shared: &'a Shared) -> Self {
        shared.change(Core::begin_poll);
        Self(shared)
    }
}

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.change(Core::end_poll);
    }
}

struct Task {
    shared: Arc<Shared>,
    calls: Calls<Core>,
    has_finished: bool,
}

/// The runtime drops an unfinished task when it shuts down. The task then wakes waiting callers and leaves
/// the group over a new connection. The leaders release the member's records when its old connections close.
impl Drop for Task {
    fn drop(&mut self) {
        let cluster = &self.shared.cluster;
        let leave = lock(&self.shared.core).give_up(cluster.runtime.mono());
        self.shared.news.raise();
        if let Some(request) = leave.filter(|_| !self.has_finished) {
            let group = Target::Coordinator(KeyType::Group, self.shared.settings.group_id.clone());
            cluster.after_shutdown(|cluster| {
                Box::pin(async move { _ = cluster.ask(group, Lane::Other, request).await })
            });
        }
        self.shared.closed.keep(());
    }
}

impl Task {
    async fn run(mut self) {
        let shared = self.shared.clone();
        let cluster = &shared.cluster;
        let runtime = &*shared.cluster.runtime;
        let mut wake_at = runtime.mono();
        let mut gives_up_at = NEVER;
        loop {
            let answers = self.calls.next(runtime, &cluster.signal, wake_at).await;
            let mut timer = Timer::at(runtime.mono());
            let view = cluster.view();
            let mut core = lock(&shared.core);
            answers.into_iter().for_each(|handle| handle(&mut core, timer.now));
            if !Arc::ptr_eq(&view, &core.view) {
                core.handle_view(view);
            }
            core.poll(&mut timer).into_iter().for_each(|action| self.start(action));
            cluster.hint(std::mem::take(&mut core.hints));
            if core.is_closing {
                gives_up_at = gives_up_at.min(timer.now.plus_ms(shared.settings.consumer.api_timeout_ms));
            }
            if core.is_closed() || timer.is_due(gives_up_at) {
                self.has_finished = true;
                return;
            }
            wake_at = timer.next;
            if core.has_news() {
                drop(core);
                shared.news.raise();
            }
        }
    }

    fn start(&mut self, action: Action) {
        match action {
            Action::Heartbeat(request) => {
                let coordinator = Target::Coordinator(KeyType::Group, self.shared.settings.group_id.clone());
                self.ask((coordinator, Lane::Group), request, Core::handle_heartbeat);
            }
            // A session ends with the connection that opened it, so fetches and acknowledgements use the same
            // connection.
            Action::Leader(node, Request::Fetch(request)) => {
                let handle = move |core: &mut Core, now, answer| core.handle_fetched(now, node, answer);
                self.ask((Target::Broker(node), Lane::Records), request, handle);
            }
            Action::Leader(node, Request::Acknowledge(request)) => {
                let handle = move |core: &mut Core, now, answer| core.handle_acknowledged(now, node, answer);
                self.ask((Target::Broker(node), Lane::Records), request, handle);
            }
        }
    }

    fn ask<R: Ask>(
        &mut self,
        (target, lane): (Target, Lane),
        request: R,
        handle: impl FnOnce(&mut Core, MonoMs, Result<R::Response, Error>) + Send + 'static,
    ) {
        self.calls.start(self.shared.cluster.ask(target, lane, request), |core, now, answer| {
            core.handle_contact(now, answer.as_ref().err());
            handle(core, now, answer);
        });
    }
}
