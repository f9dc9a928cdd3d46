//! This broker's membership in a cluster: heartbeats, fencing and controlled shutdown.
//!
//! Heartbeats are sent at a fixed interval, with at most one in flight. A change of state is sent
//! immediately, or right after the heartbeat in flight. Registration is not handled here, because it happens
//! once at startup.

use std::ops::Range;
use std::sync::Arc;

use klamm_cluster::controller::BrokerIdentity;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::DirectoryId;
use klamm_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use crate::config::ControllerQuorum;
use crate::kraft::error::Unanswered;
use crate::kraft::follower::FollowerHandle;
use crate::kraft::remote::RemoteController;
use klamm_host::Host;
use klamm_storage::log_dirs::LogDirs;

/// The heartbeat interval during controlled shutdown. It is short because the handover may finish at any
/// moment.
const LEAVING_INTERVAL_MS: u64 = 200;
/// How long controlled shutdown waits for a controller that does not respond. A Kafka controller would take
/// this long to notice that the broker is gone anyway.
const SILENCE_MS_MAX: u64 = 9_000;
/// The same wait with Klamm controllers, which notice immediately that a broker is gone.
const OWN_SILENCE_MS_MAX: u64 = 3_000;
/// The first BrokerHeartbeat version that carries cordoned directories (KIP-1066).
const CORDON_VERSION_MIN: i16 = 2;

/// The state that this broker requests from the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wish {
    /// Stay fenced, because the listeners are not open yet.
    Wait,
    /// Be unfenced and lead partitions.
    Serve,
    /// Shut down once leadership has been handed over.
    Leave,
}

/// How late a heartbeat may be before the broker stops trusting its metadata.
///
/// The session timeout is not used for this, because it is a setting of the controller, and a reassignment
/// does not wait for it.
const CONTACT_SLACK_MS: u64 = 1_000;

/// The broker's status according to the heartbeat responses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Standing {
    is_fenced: bool,
    may_stop: bool,
    /// Whether the last heartbeat got a successful response.
    is_heard: bool,
    /// The period during which heartbeats have succeeded without a gap, so that the broker can trust its
    /// metadata.
    contact: Range<MonoMs>,
    /// The reason why the broker cannot continue, if any.
    lost: Option<String>,
}

/// A handle to the heartbeat task. Dropping it stops the heartbeats.
pub(crate) struct Membership {
    wish: watch::Sender<Wish>,
    standing: watch::Receiver<Standing>,
    silence_ms_max: u64,
}

impl Membership {
    /// Starts sending heartbeats. The broker stays fenced until [`Self::unfence`] is called.
    pub(crate) fn start<H: Host>(
        host: &H,
        controller: Arc<RemoteController<H>>,
        follower: FollowerHandle,
        dirs: Arc<LogDirs>,
        identity: BrokerIdentity,
        quorum: &ControllerQuorum,
    ) -> Self {
        let (wish, wished) = watch::channel(Wish::Wait);
        let standing = Standing {
            is_fenced: true,
            may_stop: false,
            is_heard: true,
            contact: MonoMs(0)..MonoMs(0),
            lost: None,
        };
        let (told, standing) = watch::channel(standing);
        let heartbeats = Heartbeats {
            host: host.clone(),
            controller,
            follower,
            dirs,
            identity,
            interval_ms: quorum.heartbeat_interval_ms,
            failure_ms_max: quorum.log_dir_failure_timeout_ms,
            untold_since: None,
            has_complained: false,
            wished,
            told,
        };
        host.spawn("heartbeats", heartbeats.run());
        let silence_ms_max = if quorum.voter.is_some() { OWN_SILENCE_MS_MAX } else { SILENCE_MS_MAX };
        Self { wish, standing, silence_ms_max }
    }

    /// Requests to be unfenced, and waits until this broker may lead partitions.
    pub(crate) async fn serve(&self) {
        self.wish.send_replace(Wish::Serve);
        let _ = self.standing.clone().wait_for(|standing| !standing.is_fenced).await;
    }

    /// Performs a controlled shutdown. Waits until leadership of all partitions has been handed over, or
    /// until no controller is reachable to confirm it.
    pub(crate) async fn leave<H: Host>(&self, host: &H) {
        self.wish.send_replace(Wish::Leave);
        let mut standing = self.standing.clone();
        loop {
            let Ok(known) = standing.wait_for(|known| known.may_stop || !known.is_heard).await else {
                return;
            };
            if known.may_stop {
                return;
            }
            drop(known);
            tokio::select! { biased;
                heard = standing.wait_for(|known| known.is_heard) => if heard.is_err() { return },
                () = host.sleep_until(host.mono().plus_ms(self.silence_ms_max)) => {
                    tracing::warn!("no controller responded to the controlled shutdown; partitions led by this \
                         broker have no leader until other brokers take over");
                    return;
                }
            }
        }
    }

    /// Waits until the broker cannot continue, and returns the reason.
    pub(crate) async fn lost(&self) -> String {
        let mut standing = self.standing.clone();
        match standing.wait_for(|standing| standing.lost.is_some()).await {
            Ok(standing) => standing.lost.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns `false` if the controller may have moved this broker's partitions to other brokers without its
    /// knowledge.
    pub(crate) fn is_in_contact(&self, now: MonoMs) -> bool {
        self.standing.borrow().contact.contains(&now)
    }

    /// Returns the reason why clients should not be routed to this broker, if any.
    pub(crate) fn not_ready_because(&self) -> Option<&'static str> {
        let standing = self.standing.borrow();
        match (standing.is_heard, standing.is_fenced) {
            (false, _) => Some("no controller is responding to heartbeats"),
            (true, true) => Some("fenced by the controller"),
            (true, false) => None,
        }
    }
}

struct Heartbeats<H: Host> {
    host: H,
    controller: Arc<RemoteController<H>>,
    follower: FollowerHandle,
    dirs: Arc<LogDirs>,
    identity: BrokerIdentity,
    interval_ms: u64,
    /// How long a failed log directory may remain unreported to the controller.
    failure_ms_max: u64,
    untold_since: Option<MonoMs>,
    has_complained: bool,
    wished: watch::Receiver<Wish>,
    told: watch::Sender<Standing>,
}

impl<H: Host> Heartbeats<H> {
    async fn run(mut self) {
        let mut observed = self.controller.observed().clone();
        loop {
            let begun = self.host.mono();
            let controller = observed.borrow().leader;
            let wish = *self.wished.borrow_and_update();
            let offline = self.dirs.offline();
            if !offline.is_empty() {
                self.untold_since.get_or_insert(begun);
            }
            let request = self.heartbeat(wish, &offline);
            let answer = self.controller.ask(begun.plus_ms(self.interval_ms), &request).await;
            if answer == Err(Unanswered::Stopped) {
                let lost = "the metadata log failed, so this broker cannot apply metadata changes; check the \
                     disk, then restart the broker";
                self.told.send_modify(|standing| standing.lost = Some(lost.to_owned()));
                return;
            }
            self.take(begun, answer.ok().as_ref());
            if self.told.borrow().may_stop || self.told.borrow().lost.is_some() {
                return;
            }
            let interval_ms = if wish == Wish::Leave { LEAVING_INTERVAL_MS } else { self.interval_ms };
            tokio::select! { biased;
                changed = self.wished.changed() => if changed.is_err() { return },
                () = self.controller.directories_changed.notified() => {}
                // Contact a new controller immediately, because it keeps dead brokers in their ISRs until it
                // knows which others are alive.
                true = async { observed.wait_for(|it| it.leader.is_some() && it.leader != controller).await.is_ok() } => {}
                () = self.host.sleep_until(begun.plus_ms(interval_ms)) => {}
            }
        }
    }

    fn heartbeat(&self, wish: Wish, offline: &[DirectoryId]) -> BrokerHeartbeatRequest {
        let image = &self.controller.observed().borrow().image;
        let versions = self.controller.served();
        let newest = versions.get(&klamm_protocol::api_key::ApiKey::BrokerHeartbeat.code());
        let takes_cordons = newest.is_some_and(|(_, newest)| *newest >= CORDON_VERSION_MIN)
            && image.metadata_version().has_cordoned_directories();
        let ids = |directories: &[DirectoryId]| directories.iter().map(|directory| directory.0).collect();
        BrokerHeartbeatRequest {
            broker_id: self.identity.node.0,
            broker_epoch: self.identity.epoch.0,
            current_metadata_offset: self.follower.followed().0 - 1,
            want_fence: wish == Wish::Wait,
            want_shut_down: wish == Wish::Leave,
            offline_log_dirs: ids(offline),
            cordoned_log_dirs: takes_cordons.then(|| ids(&self.dirs.cordoned())),
        }
    }

    fn take(&mut self, sent_at: MonoMs, answer: Option<&BrokerHeartbeatResponse>) {
        if let Some(Err(error)) = answer.map(|answer| ErrorCode::check(answer.error_code)) {
            if !std::mem::replace(&mut self.has_complained, true) {
                tracing::warn!(
                    error = error.name(),
                    "the controller rejected this broker's heartbeat; if the broker was unregistered, \
                     restart it"
                );
            }
        } else if answer.is_some() {
            self.has_complained = false;
        }
        // Every error is retried, including STALE_BROKER_EPOCH.
        let answer = answer.filter(|answer| answer.error_code == ErrorCode::None.code());
        if answer.is_some() {
            self.untold_since = None;
        }
        let is_over =
            self.untold_since.is_some_and(|since| self.host.mono().since_ms(since) > self.failure_ms_max);
        let now = self.host.mono();
        self.told.send_if_modified(|standing| {
            if answer.is_some_and(|answer| !answer.is_fenced) {
                let has_lapsed = standing.contact.end > MonoMs(0) && now >= standing.contact.end;
                if has_lapsed {
                    // Leave time to fetch the leadership changes that were made during the gap.
                    standing.contact.start = now.plus_ms(CONTACT_SLACK_MS);
                }
                standing.contact.end = sent_at.plus_ms(self.interval_ms + CONTACT_SLACK_MS);
            }
            let before = standing.clone();
            standing.is_heard = answer.is_some();
            if let Some(answer) = answer {
                standing.is_fenced = answer.is_fenced;
                standing.may_stop = answer.should_shut_down;
            }
            if is_over {
                let lost = "a log directory failed, and the failure could not be reported to any controller";
                standing.lost = Some(lost.to_owned());
            }
            *standing != before
        });
    }
}
