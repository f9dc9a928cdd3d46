//! The consumer's background task, which sends the core's requests and passes the responses back to it.

use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;

use crate::core::api::ClientRequest;
use crate::core::consumer::member::{MemberResponse, Request as Member};
use crate::core::consumer::state::{Action, Core};
use crate::core::consumer::{ConsumerSettings, fetcher};
use crate::core::promise::Promise;
use crate::core::timing::{BackoffKind, NEVER, Timer};
use crate::driver::calls::{Calls, Signal};
use crate::driver::cluster::{Cluster, ConnectionKind, KeyType, Target};
use crate::driver::dialer::RequestLimits;
use crate::error::Error;

/// How long closing waits for the fetch sessions to end. Ending them is only a courtesy to the brokers.
const CLOSE_SESSIONS_MS_MAX: u64 = 200;

pub(crate) struct Shared {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) settings: Arc<ConsumerSettings>,
    core: Mutex<Core>,
    /// Wakes a waiting poll.
    pub(crate) poll_signal: Signal,
    pub(super) closed: Promise<()>,
}

impl Shared {
    pub(super) fn start(cluster: Arc<Cluster>, settings: ConsumerSettings) -> Arc<Self> {
        let core = Core::new(settings, cluster.backoff(BackoffKind::Retry), cluster.runtime.random());
        let this = Arc::new(Self {
            cluster,
            settings: core.settings.clone(),
            core: Mutex::new(core),
            poll_signal: Signal::default(),
            closed: Promise::default(),
        });
        this.cluster
            .runtime
            .spawn(Box::pin(Task { shared: this.clone(), calls: Calls::new(), has_finished: false }.run()));
        this
    }

    /// Runs `change` on the locked core, and wakes the background task only if the core needs to be polled.
    pub(crate) fn with_core<T>(&self, change: impl FnOnce(&mut Core) -> T) -> T {
        let mut core = self.core.lock().ignore_poison();
        let result = change(&mut core);
        if std::mem::take(&mut core.needs_poll) {
            drop(core);
            self.cluster.signal.raise();
        }
        result
    }
}

/// A guard that records the end of a poll, even if the poll is cancelled.
pub(super) struct PollGuard<'a>(pub(super) &'a Shared);

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.0.with_core(|core| core.handle_poll_ended(self.0.cluster.runtime.mono()));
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
        let (commit, leave) = self.shared.core.lock().ignore_poison().shut_down(cluster.runtime.mono());
        self.shared.poll_signal.raise();

        if !self.has_finished && (commit.is_some() || leave.is_some()) {
            let group = Target::Coordinator(
                KeyType::Group,
                self.shared.settings.group_id.clone().unwrap_or_default(),
            );
            cluster.after_shutdown(move |cluster| {
                Box::pin(async move {
                    if let Some(request) = commit {
                        _ = cluster.send(group.clone(), ConnectionKind::Other, request).await;
                    }
                    match leave {
                        Some(Member::Leave(request)) => {
                            _ = cluster.send(group, ConnectionKind::Other, request).await
                        }
                        Some(Member::Consumer(request)) => {
                            _ = cluster.send(group, ConnectionKind::Other, request).await
                        }
                        _ => {}
                    }
                })
            });
        }

        self.shared.closed.fulfill(());
    }
}

impl Task {
    async fn run(mut self) {
        let shared = self.shared.clone();
        let cluster = &shared.cluster;
        let runtime = &*shared.cluster.runtime;
        let mut wake_at = runtime.mono();
        let mut close_deadline = NEVER;

        let session_closes: Vec<_> = loop {
            let responses = self.calls.next(runtime, &cluster.signal, wake_at).await;
            let mut timer = Timer::at(runtime.mono());
            let view = cluster.view();

            let mut core = shared.core.lock().ignore_poison();
            for handle in responses {
                handle(&mut core, timer.now);
            }
            if !Arc::ptr_eq(&view, &core.fetcher.view) {
                core.handle_view(view);
            }

            for action in core.poll(&mut timer, runtime.wall()) {
                self.start(action);
            }
            cluster.hint(std::mem::take(&mut core.fetcher.hints));

            if core.is_closing {
                close_deadline = close_deadline.min(timer.now.plus_ms(shared.settings.api_timeout_ms));
            }
            if core.is_closed() || timer.is_due(close_deadline) {
                break core
                    .fetcher
                    .close_session_requests()
                    .map(|(node, request)| cluster.send(Target::Broker(node), ConnectionKind::Other, request))
                    .collect();
            }

            wake_at = timer.next;
            if core.has_updates() {
                drop(core);
                shared.poll_signal.raise();
            }
        };

        self.has_finished = true;
        runtime.timeout_at(runtime.mono().plus_ms(CLOSE_SESSIONS_MS_MAX), join_all(session_closes)).await;
    }

    fn start(&mut self, action: Action) {
        let coordinator =
            Target::Coordinator(KeyType::Group, self.shared.settings.group_id.clone().unwrap_or_default());
        let group = (coordinator.clone(), ConnectionKind::Group, i16::MAX);
        let other_connection = |target| (target, ConnectionKind::Other, i16::MAX);

        match action {
            Action::Broker(node, request_id, request) => match request {
                fetcher::Request::Fetch(request, version_max) => self.send(
                    (Target::Broker(node), ConnectionKind::Records, version_max),
                    request,
                    move |core, now, response| core.fetcher.handle_fetched(now, node, request_id, response),
                ),
                fetcher::Request::Offsets(request) => {
                    self.send(other_connection(Target::Broker(node)), request, move |core, now, response| {
                        core.fetcher.handle_offsets(now, request_id, response)
                    })
                }
                fetcher::Request::Epochs(request) => {
                    self.send(other_connection(Target::Broker(node)), request, move |core, now, response| {
                        core.fetcher.handle_epochs(now, request_id, response)
                    })
                }
            },
            Action::Member(request_id, request) => match request {
                Member::Join(request) => {
                    self.send_as_member(group, request_id, request, MemberResponse::Join)
                }
                Member::Sync(request) => {
                    self.send_as_member(group, request_id, request, MemberResponse::Sync)
                }
                Member::Heartbeat(request) => self.send_as_member(group, request_id, request, |response| {
                    MemberResponse::Code(response.error_code)
                }),
                // Use another connection, so that these two do not queue after a pending `JoinGroup`.
                Member::WaitingHeartbeat(request) => {
                    self.send_as_member(other_connection(coordinator), request_id, request, |response| {
                        MemberResponse::Code(response.error_code)
                    })
                }
                Member::Leave(request) => {
                    self.send_as_member(other_connection(coordinator), request_id, request, |response| {
                        MemberResponse::Code(response.error_code)
                    })
                }
                Member::Consumer(request) => {
                    self.send_as_member(group, request_id, request, MemberResponse::Consumer)
                }
                Member::Streams(request) => {
                    self.send_as_member(group, request_id, *request, MemberResponse::Streams)
                }
            },
            Action::Disconnect => self.shared.cluster.abandon_connections(ConnectionKind::Group),
            Action::Commit(request) => {
                let generation = request.generation_id_or_member_epoch;
                self.send(group, request, move |core, now, response| {
                    core.handle_committed(now, generation, response)
                });
            }
            Action::Lookup(request_id, request) => {
                self.send(other_connection(coordinator), request, move |core, now, response| {
                    core.handle_lookup(now, request_id, response)
                })
            }
        }
    }

    fn send_as_member<R: ClientRequest>(
        &mut self,
        route: (Target, ConnectionKind, i16),
        request_id: u64,
        request: R,
        wrap: fn(R::Response) -> MemberResponse,
    ) {
        self.send(route, request, move |core, now, response| {
            core.handle_member(now, request_id, response.map(wrap))
        });
    }

    fn send<R: ClientRequest>(
        &mut self,
        (target, kind, version_max): (Target, ConnectionKind, i16),
        request: R,
        handle: impl FnOnce(&mut Core, MonoMs, Result<R::Response, Error>) + Send + 'static,
    ) {
        self.calls.start(
            self.shared.cluster.send_with_limits(target, kind, request, RequestLimits::up_to(version_max)),
            |core, now, response| {
                core.record_request_outcome(now, response.as_ref().err());
                handle(core, now, response);
            },
        );
    }
}
