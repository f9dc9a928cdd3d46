//! This broker's membership in a cluster: heartbeats, fencing and controlled shutdown.
//!
//! Heartbeats are sent at a fixed interval, with at most one in flight. A change of state is sent
//! immediately, or right after the heartbeat in flight. The broker registers at startup. It is registered
//! again here only if an upgrade of `metadata.version` makes room for its log directories.

use std::ops::Range;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use klamm_cluster::controller::{BrokerIdentity, LogEnd, RegisterBroker, requests};
use klamm_cluster::image::MetadataImage;
use klamm_config::ControllerQuorum;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch};
use klamm_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use klamm_protocol::time::{BootMs, MonoMs, WallMs};
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::TopicIndex;
use tokio::sync::watch;

use crate::kraft::client::ControllerClient;
use crate::kraft::error::ControllerCallError;
use crate::kraft::follower::FollowerHandle;
use crate::kraft::observed::ObservedCluster;
use crate::kraft::remote::RemoteController;
use klamm_host::Host;
use klamm_replication::replica::Health;
use klamm_storage::log_dirs::LogDirs;

/// The heartbeat interval during controlled shutdown. It is short because the handover may finish at any
/// moment.
const SHUTDOWN_INTERVAL_MS: u64 = 200;
/// How long controlled shutdown waits for a controller that does not respond. A Kafka controller would take
/// this long to notice that the broker is gone anyway.
const KAFKA_CONTROLLER_WAIT_MS: u64 = 9_000;
/// The same wait with Klamm controllers, which notice immediately that a broker is gone.
const KLAMM_CONTROLLER_WAIT_MS: u64 = 3_000;
/// The first BrokerHeartbeat version that carries cordoned directories (KIP-1066).
const CORDON_VERSION_MIN: i16 = 2;

/// The state that this broker requests from the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DesiredState {
    /// Stay fenced, because the listeners are not open yet.
    Fenced,
    /// Be unfenced and lead partitions.
    Unfenced,
    /// Shut down once leadership has been handed over.
    ShutDown,
}

/// How late a heartbeat may be before the broker stops trusting its metadata.
///
/// The session timeout is not used for this, because it is a setting of the controller, and a reassignment
/// does not wait for it.
const CONTACT_SLACK_MS: u64 = 1_000;

/// The broker's status according to the heartbeat responses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MembershipStatus {
    is_fenced: bool,
    may_stop: bool,
    /// Whether the last heartbeat got a successful response.
    is_acknowledged: bool,
    /// Whether the controller understands Klamm's reports of faults. This is assumed until one has responded.
    handles_faults: bool,
    /// The period during which heartbeats have succeeded without a gap, so that the broker can trust its
    /// metadata.
    contact: Range<MonoMs>,
    /// The reason why the broker cannot continue, if any.
    fatal_error: Option<String>,
}

/// The logs that the heartbeats report on.
pub(crate) struct LocalLogs {
    pub(crate) dirs: Arc<LogDirs>,
    pub(crate) topics: Arc<ArcSwap<TopicIndex>>,
    /// Whether the previous process may not have closed them, or one of them has lost records since.
    pub(crate) has_crashed: bool,
}

/// A handle to the heartbeat task. Dropping it stops the heartbeats.
pub(crate) struct Membership {
    desired_state: watch::Sender<DesiredState>,
    status: watch::Receiver<MembershipStatus>,
    controller_wait_ms: u64,
    has_crashed: bool,
}

impl Membership {
    /// Starts sending heartbeats. The broker stays fenced until [`Self::unfence`] is called.
    pub(crate) fn start(
        host: &Host,
        controller: Arc<RemoteController>,
        follower: FollowerHandle,
        LocalLogs { dirs, topics, has_crashed }: LocalLogs,
        registration: RegisterBroker,
        identity: BrokerIdentity,
        quorum: &ControllerQuorum,
    ) -> Self {
        let (desired_state, desired_state_receiver) = watch::channel(DesiredState::Fenced);
        let status = MembershipStatus {
            is_fenced: true,
            may_stop: false,
            is_acknowledged: true,
            handles_faults: true,
            contact: MonoMs(0)..MonoMs(0),
            fatal_error: None,
        };
        let (status_sender, status) = watch::channel(status);

        let heartbeats = HeartbeatTask {
            host: host.clone(),
            controller,
            follower,
            dirs,
            topics,
            has_crashed,
            registration,
            identity,
            interval_ms: quorum.heartbeat_interval_ms,
            dir_failure_timeout_ms: quorum.log_dir_failure_timeout_ms,
            dir_failure_unreported_since: None,
            has_warned: false,
            desired_state_receiver,
            status_sender,
        };

        host.reference_clock().adopt(Some(WallMs::ANY), host.boot_time());
        host.spawn("heartbeats", heartbeats.run());

        let controller_wait_ms =
            if quorum.voter.is_some() { KLAMM_CONTROLLER_WAIT_MS } else { KAFKA_CONTROLLER_WAIT_MS };
        Self { desired_state, status, controller_wait_ms, has_crashed }
    }

    /// Requests to be unfenced, and waits until this broker may lead partitions.
    pub(crate) async fn unfence(&self) {
        self.desired_state.send_replace(DesiredState::Unfenced);
        let _ = self.status.clone().wait_for(|status| !status.is_fenced).await;
    }

    /// Returns whether this starting broker may have lost records, and the controller has not unfenced it since.
    pub(crate) fn is_returning_from_crash(&self) -> bool {
        self.has_crashed && self.status.borrow().is_fenced
    }

    /// Performs a controlled shutdown. Waits until leadership of all partitions has been handed over, or
    /// until no controller is reachable to confirm it.
    pub(crate) async fn controlled_shutdown(&self, host: &Host) {
        self.desired_state.send_replace(DesiredState::ShutDown);
        let mut status = self.status.clone();
        loop {
            let Ok(current) = status.wait_for(|current| current.may_stop || !current.is_acknowledged).await
            else {
                return;
            };
            if current.may_stop {
                return;
            }
            drop(current);
            tokio::select! { biased;
                acknowledged = status.wait_for(|current| current.is_acknowledged) => if acknowledged.is_err() { return },
                () = host.sleep_until(host.mono().plus_ms(self.controller_wait_ms)) => {
                    tracing::warn!("no controller responded to the controlled shutdown; partitions led by this \
                         broker have no leader until other brokers take over");
                    return;
                }
            }
        }
    }

    /// Waits until the broker cannot continue, and returns the reason.
    pub(crate) async fn wait_for_fatal_error(&self) -> String {
        let mut status = self.status.clone();
        match status.wait_for(|status| status.fatal_error.is_some()).await {
            Ok(status) => status.fatal_error.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns `false` if the controller may have moved this broker's partitions to other brokers without its
    /// knowledge.
    pub(crate) fn is_in_contact(&self, now: MonoMs) -> bool {
        self.status.borrow().contact.contains(&now)
    }

    /// Returns false if the controller is Kafka's.
    pub(crate) fn controller_handles_faults(&self) -> bool {
        self.status.borrow().handles_faults
    }

    /// Returns the reason why clients should not be routed to this broker, if any.
    pub(crate) fn not_ready_reason(&self) -> Option<&'static str> {
        let status = self.status.borrow();
        match (status.is_acknowledged, status.is_fenced) {
            (false, _) => Some("no controller is responding to heartbeats"),
            (true, true) => Some("fenced by the controller"),
            (true, false) => None,
        }
    }
}

struct HeartbeatTask {
    host: Host,
    controller: Arc<RemoteController>,
    follower: FollowerHandle,
    dirs: Arc<LogDirs>,
    topics: Arc<ArcSwap<TopicIndex>>,
    /// Set after a crash, until the controller has unfenced this broker.
    has_crashed: bool,
    registration: RegisterBroker,
    identity: BrokerIdentity,
    interval_ms: u64,
    /// How long a failed log directory may remain unreported to the controller.
    dir_failure_timeout_ms: u64,
    dir_failure_unreported_since: Option<MonoMs>,
    has_warned: bool,
    desired_state_receiver: watch::Receiver<DesiredState>,
    status_sender: watch::Sender<MembershipStatus>,
}

impl HeartbeatTask {
    async fn run(mut self) {
        let mut observed = self.controller.observed().clone();
        loop {
            let sent_at = self.host.mono();
            let controller = observed.borrow().leader;
            let was_active = observed.borrow().image.is_active(self.identity.node);
            let desired_state = *self.desired_state_receiver.borrow_and_update();
            let offline = self.dirs.offline();
            if !offline.is_empty() {
                self.dir_failure_unreported_since.get_or_insert(sent_at);
            }

            let request = self.heartbeat(desired_state, &offline);
            let asked_at = self.host.boot_time();
            let response = self.controller.send(sent_at.plus_ms(self.interval_ms), &request).await;
            if response == Err(ControllerCallError::Stopped) {
                let reason = "the metadata log failed, so this broker cannot apply metadata changes; check the \
                     disk, then restart the broker";
                self.status_sender.send_modify(|status| status.fatal_error = Some(reason.to_owned()));
                return;
            }

            if let Ok(response) = &response {
                self.adopt_cluster_time(asked_at, response);
            }
            self.handle_response(sent_at, response.ok().as_ref());
            if self.status_sender.borrow().may_stop || self.status_sender.borrow().fatal_error.is_some() {
                return;
            }

            self.register_directories(sent_at.plus_ms(self.interval_ms)).await;

            let interval_ms =
                if desired_state == DesiredState::ShutDown { SHUTDOWN_INTERVAL_MS } else { self.interval_ms };
            // Another broker's heartbeat may unfence this one.
            let is_waiting = !was_active && self.status_sender.borrow().is_fenced;
            let has_news = |quorum: &ObservedCluster| {
                quorum.leader.is_some() && quorum.leader != controller
                    || is_waiting && quorum.image.is_active(self.identity.node)
            };
            tokio::select! { biased;
                changed = self.desired_state_receiver.changed() => if changed.is_err() { return },
                () = self.controller.directories_changed.notified() => {}
                // Contact a new controller immediately, because it keeps dead brokers in their ISRs until it
                // knows which others are alive.
                true = async { observed.wait_for(has_news).await.is_ok() } => {}
                () = self.host.sleep_until(sent_at.plus_ms(interval_ms)) => {}
            }
        }
    }

    /// Registers this process again if its registration predates log directories in the metadata (KIP-858). It keeps
    /// its epoch and stays unfenced. A failed attempt is repeated after the next heartbeat.
    async fn register_directories(&self, deadline: MonoMs) {
        let image = self.controller.observed().borrow().image.clone();
        let lacks_directories = image
            .broker(self.identity.node)
            .is_some_and(|broker| broker.epoch == self.identity.epoch && broker.directories.is_empty());
        if !lacks_directories
            || !image.metadata_version().has_directories()
            || !self.status_sender.borrow().is_acknowledged
        {
            return;
        }

        let registration = RegisterBroker {
            directories: self.dirs.online(),
            cordoned: self.dirs.cordoned(),
            ..self.registration.clone()
        };
        let controller = ControllerClient::Remote(self.controller.clone());
        let result = controller
            .call_with_deadline(&self.host, deadline, requests::register_broker(registration))
            .await;

        if let Ok(Err(error)) = result {
            tracing::warn!(
                error = error.code.name(),
                "the controller rejected this broker's log directories"
            );
        }
    }

    fn heartbeat(&self, desired_state: DesiredState, offline: &[DirectoryId]) -> BrokerHeartbeatRequest {
        let image = &self.controller.observed().borrow().image;
        let versions = self.controller.supported_versions();
        let newest = versions.get(&klamm_protocol::api_key::ApiKey::BrokerHeartbeat.code());
        let supports_cordons = newest.is_some_and(|(_, newest)| *newest >= CORDON_VERSION_MIN)
            && image.metadata_version().has_cordoned_directories();
        let ids = |directories: &[DirectoryId]| directories.iter().map(|directory| directory.0).collect();

        // Check here too, so that no heartbeat hides a disk that has blocked the thread of the task that watches it.
        self.dirs.check_stalls(self.host.mono());
        let is_stalled = self.dirs.node.is_stalled();
        let needs_fence = is_stalled && !self.status_sender.borrow().handles_faults;
        let is_returning = desired_state == DesiredState::Unfenced && self.status_sender.borrow().is_fenced;
        BrokerHeartbeatRequest {
            broker_id: self.identity.node.0,
            broker_epoch: self.identity.epoch.0,
            current_metadata_offset: self.follower.applied_offset().0 - 1,
            want_fence: desired_state == DesiredState::Fenced || needs_fence,
            clock_ms: self.host.system_wall().0,
            is_stalled,
            has_crashed: self.has_crashed,
            log_ends: self.log_ends(image, is_returning),
            want_shut_down: desired_state == DesiredState::ShutDown,
            offline_log_dirs: ids(offline),
            cordoned_log_dirs: supports_cordons.then(|| ids(&self.dirs.cordoned())),
        }
    }

    /// Lists the replicated logs: all of them for this broker's return, and those without a leader for another broker's.
    fn log_ends(&self, image: &MetadataImage, is_returning: bool) -> Bytes {
        if !is_returning && image.brokers().values().all(|broker| !broker.is_fenced) {
            return Bytes::new();
        }
        let is_needed = |partition: &&Arc<Partition>| {
            let lacks_leader = || {
                image.partition(partition.topic_id, partition.index).is_some_and(|state| !state.has_leader())
            };
            !partition.is_sole_replica() && (is_returning || lacks_leader())
        };

        let mut ends = Vec::new();
        for topic in self.topics.load().topics() {
            for partition in topic.partitions.load().iter().flatten().filter(is_needed) {
                let limits = partition.view.limits();
                let last_epoch =
                    partition.view.epoch_for_offset(limits.end.offset.plus(-1).max(limits.log_start));
                // The last candidate may have committed everything that it has lost.
                let replica = partition.describe(Health::SOUND);
                let lost = replica.record.lost_end.filter(|_| replica.membership.is_candidate());
                let end = LogEnd {
                    last_epoch: last_epoch.unwrap_or(LeaderEpoch(-1)),
                    offset: limits.end.offset,
                    high_watermark: lost.map_or(limits.high_watermark.offset, |lost| lost.unused_start),
                };
                end.encode(topic.id, partition.index, &mut ends);
            }
        }
        ends.into()
    }

    fn adopt_cluster_time(&self, asked_at: BootMs, response: &BrokerHeartbeatResponse) {
        let now = self.host.boot_time();
        // The time in a response that has waited, for example while this machine slept, is out of date.
        if response.error_code == ErrorCode::None.code() && now.since_ms(asked_at) <= self.interval_ms {
            let cluster_time = WallMs(response.earliest_clock_ms)..=WallMs(response.latest_clock_ms);
            self.host.reference_clock().adopt((response.earliest_clock_ms >= 0).then_some(cluster_time), now);
        }
    }

    fn handle_response(&mut self, sent_at: MonoMs, response: Option<&BrokerHeartbeatResponse>) {
        if let Some(Err(error)) = response.map(|response| ErrorCode::check(response.error_code)) {
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    error = error.name(),
                    "the controller rejected this broker's heartbeat; if the broker was unregistered, \
                     restart it"
                );
            }
        } else if response.is_some() {
            self.has_warned = false;
        }

        // Every error is retried, including STALE_BROKER_EPOCH.
        let response = response.filter(|response| response.error_code == ErrorCode::None.code());
        if let Some(response) = response {
            self.has_crashed &= response.is_fenced;
            self.dir_failure_unreported_since = None;
        }
        let is_report_overdue = self
            .dir_failure_unreported_since
            .is_some_and(|since| self.host.mono().since_ms(since) > self.dir_failure_timeout_ms);

        let now = self.host.mono();
        self.status_sender.send_if_modified(|status| {
            if response.is_some_and(|response| !response.is_fenced) {
                let has_lapsed = status.contact.end > MonoMs(0) && now >= status.contact.end;
                if has_lapsed {
                    // Leave time to fetch the leadership changes that were made during the gap.
                    status.contact.start = now.plus_ms(CONTACT_SLACK_MS);
                }
                status.contact.end = sent_at.plus_ms(self.interval_ms + CONTACT_SLACK_MS);
            }

            let before = status.clone();
            status.is_acknowledged = response.is_some();
            if let Some(response) = response {
                status.is_fenced = response.is_fenced;
                status.handles_faults = response.handles_faults;
                status.may_stop = response.should_shut_down;
            }
            if is_report_overdue {
                let reason =
                    "a log directory failed, and the failure could not be reported to any controller; check the disk, then \
                     restart the broker";
                status.fatal_error = Some(reason.to_owned());
            }
            *status != before
        });
    }
}
