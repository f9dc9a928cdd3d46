//! The consumer's background task, which sends the core's requests and passes the responses back to it.

use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use klamm_protocol::time::MonoMs;

use crate::core::api::Ask;
use crate::core::consumer::member::{Answer, Request as Member};
use crate::core::consumer::state::{Action, Core};
use crate::core::consumer::{Settings, fetcher};
use crate::core::promise::{Promise, lock};
use crate::core::timing::{NEVER, Timer};
use crate::driver::calls::{Calls, Signal};
use crate::driver::cluster::{Cluster, KeyType, Lane, Target};
use crate::error::Error;

/// How long closing waits for the fetch sessions to end. Ending them is only a courtesy to the brokers.
const FAREWELL_MS_MAX: u64 = 200;

pub(crate) struct Shared {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) settings: Arc<Settings>,
    core: Mutex<Core>,
    /// Wakes a waiting poll.
    pub(super) news: Signal,
    pub(super) closed: Promise<()>,
}

impl Shared {
    pub(super) fn start(cluster: Arc<Cluster>, settings: Settings) -> Arc<Self> {
        let core = Core::new(settings, cluster.backoff("retry.backoff"), cluster.runtime.random());
        let this = Arc::new(Self {
            cluster,
            settings: core.settings.clone(),
            core: Mutex::new(core),
            news: Signal::default(),
            closed: Promise::default(),
        });
        this.cluster
            .runtime
            .spawn(Box::pin(Task { shared: this.clone(), calls: Calls::new(), has_finished: false }.run()));
        this
    }

    /// Runs `change` on the locked core, and wakes the background task only if the core needs to be polled.
    pub(crate) fn quietly<T>(&self, change: impl FnOnce(&mut Core) -> T) -> T {
        let mut core = lock(&self.core);
        let result = change(&mut core);
        if std::mem::take(&mut core.needs_poll) {
            drop(core);
            self.cluster.signal.raise();
        }
        result
    }
}

/// A guard that records the end of a poll, even if the poll is cancelled.
pub(super) struct Polling<'a>(pub(super) &'a Shared);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.quietly(|core| core.handle_poll_ended(self.0.cluster.runtime.mono()));
    }
}

struct Task {
    shared: Arc<Shared>,
    calls: Calls<Core>,
    has_finished: bool,
}

/// The runtime drops an unfinished task when it shuts down, as after `main` has returned. Waiting callers are then woken,
/// and the group is left over a new connection, so that the next member does not have to wait for the session to time out.
impl Drop for Task {
    fn drop(&mut self) {
        let cluster = &self.shared.cluster;
        let (commit, leave) = lock(&self.shared.core).give_up(cluster.runtime.mono());
        self.shared.news.raise();
        if !self.has_finished && (commit.is_some() || leave.is_some()) {
            let group = Target::Coordinator(
                KeyType::Group,
                self.shared.settings.group_id.clone().unwrap_or_default(),
            );
            cluster.after_shutdown(move |cluster| {
                Box::pin(async move {
                    if let Some(request) = commit {
                        _ = cluster.ask(group.clone(), Lane::Other, request).await;
                    }
                    match leave {
                        Some(Member::Leave(request)) => _ = cluster.ask(group, Lane::Other, request).await,
                        Some(Member::Consumer(request)) => _ = cluster.ask(group, Lane::Other, request).await,
                        _ => {}
                    }
                })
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
        let farewells: Vec<_> = loop {
            let answers = self.calls.next(runtime, &cluster.signal, wake_at).await;
            let mut timer = Timer::at(runtime.mono());
            let view = cluster.view();
            let mut core = lock(&shared.core);
            answers.into_iter().for_each(|handle| handle(&mut core, timer.now));
            if !Arc::ptr_eq(&view, &core.fetcher.view) {
                core.handle_view(view);
            }
            core.poll(&mut timer, runtime.wall()).into_iter().for_each(|action| self.start(action));
            cluster.hint(std::mem::take(&mut core.fetcher.hints));
            if core.is_closing {
                gives_up_at = gives_up_at.min(timer.now.plus_ms(shared.settings.api_timeout_ms));
            }
            if core.is_closed() || timer.is_due(gives_up_at) {
                break core
                    .fetcher
                    .farewells()
                    .map(|(node, request)| cluster.ask(Target::Broker(node), Lane::Other, request))
                    .collect();
            }
            wake_at = timer.next;
            if core.has_news() {
                drop(core);
                shared.news.raise();
            }
        };
        self.has_finished = true;
        runtime.until(runtime.mono().plus_ms(FAREWELL_MS_MAX), join_all(farewells)).await;
    }

    fn start(&mut self, action: Action) {
        let coordinator =
            Target::Coordinator(KeyType::Group, self.shared.settings.group_id.clone().unwrap_or_default());
        let group = (coordinator.clone(), Lane::Group, i16::MAX);
        let aside = |target| (target, Lane::Other, i16::MAX);
        match action {
            Action::Broker(node, number, request) => match request {
                fetcher::Request::Fetch(request, version_max) => self.ask(
                    (Target::Broker(node), Lane::Records, version_max),
                    request,
                    move |core, now, it| core.fetcher.handle_fetched(now, node, number, it),
                ),
                fetcher::Request::Offsets(request) => {
                    self.ask(aside(Target::Broker(node)), request, move |core, now, it| {
                        core.fetcher.handle_offsets(now, number, it)
                    })
                }
                fetcher::Request::Epochs(request) => {
                    self.ask(aside(Target::Broker(node)), request, move |core, now, it| {
                        core.fetcher.handle_epochs(now, number, it)
                    })
                }
            },
            Action::Member(number, request) => match request {
                Member::Join(request) => self.ask_as_member(group, number, request, Answer::Join),
                Member::Sync(request) => self.ask_as_member(group, number, request, Answer::Sync),
                Member::Heartbeat(request) => {
                    self.ask_as_member(group, number, request, |it| Answer::Code(it.error_code))
                }
                // Use another connection, so that the request does not queue after a pending `JoinGroup`.
                Member::Leave(request) => {
                    self.ask_as_member(aside(coordinator), number, request, |it| Answer::Code(it.error_code))
                }
                Member::Consumer(request) => self.ask_as_member(group, number, request, Answer::Consumer),
            },
            Action::Commit(request) => {
                let generation = request.generation_id_or_member_epoch;
                self.ask(group, request, move |core, now, it| core.handle_committed(now, generation, it));
            }
            Action::Lookup(number, request) => self
                .ask(aside(coordinator), request, move |core, now, it| core.handle_lookup(now, number, it)),
        }
    }

    fn ask_as_member<R: Ask>(
        &mut self,
        way: (Target, Lane, i16),
        number: u64,
        request: R,
        wrap: fn(R::Response) -> Answer,
    ) {
        self.ask(way, request, move |core, now, answer| core.handle_member(now, number, answer.map(wrap)));
    }

    fn ask<R: Ask>(
        &mut self,
        (target, lane, version_max): (Target, Lane, i16),
        request: R,
        handle: impl FnOnce(&mut Core, MonoMs, Result<R::Response, Error>) + Send + 'static,
    ) {
        self.calls.start(
            self.shared.cluster.ask_up_to(target, lane, request, version_max),
            |core, now, answer| {
                core.handle_contact(now, answer.as_ref().err());
                handle(core, now, answer);
            },
        );
    }
}
