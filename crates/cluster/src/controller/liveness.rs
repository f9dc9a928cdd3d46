//! Broker liveness: handles heartbeats and detects expired sessions (KIP-631).
//!
//! This is soft state that is kept outside the image and lasts for one controller epoch. Its effects are
//! expressed as ordinary controller commands.
//!
//! **Invariant:** a newly active controller gives every broker a full session, because it has not received
//! any heartbeats yet.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use klamm_protocol::ids::{NodeId, Offset};
use klamm_protocol::time::{BootMs, MonoMs, WallMs};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::election::deferred_candidates;
use super::returning::{LogEnds, RecoveryWait, ReturningBroker, UnfenceBrokers, VoterWait};
use super::{BrokerIdentity, ControllerCommand};
use crate::image::{BrokerRegistration, MetadataImage};

/// How long a new controller waits for a second clock before it leaves each node to its own.
const SECOND_CLOCK_WAIT_MS: u64 = 300_000;

/// A broker's heartbeat, including the state that the broker requests.
#[derive(Clone, Copy, Debug)]
pub struct Heartbeat {
    /// The broker that sent the heartbeat.
    pub broker: BrokerIdentity,
    /// The offset of the last metadata record that the broker has applied.
    pub metadata_offset: Offset,
    /// Whether the broker wants to stay fenced.
    pub wants_fence: bool,
    /// Whether the broker wants to shut down.
    pub wants_shutdown: bool,
    /// The time on the broker's system clock. Kafka does not send it.
    pub clock: Option<ClockReading>,
    /// Whether a disk of the broker hangs.
    pub is_stalled: bool,
}

/// What a node's system clock has shown.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    /// The time on that clock.
    pub shown: WallMs,
    /// When the controller learned of it.
    pub at: BootMs,
}

/// The result of handling a heartbeat.
#[derive(Clone, Debug, PartialEq)]
pub struct HeartbeatOutcome {
    /// The command that the controller must run before it responds.
    pub command: Option<ControllerCommand>,
    /// Whether the broker has applied its own registration record.
    pub is_caught_up: bool,
    /// Whether the broker is fenced. A fenced broker leads no partitions and is not advertised to clients.
    pub is_fenced: bool,
    /// Whether the broker can shut down safely.
    pub may_shut_down: bool,
}

/// An election of the quorum for which the voters have waited, because some of them had crashed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitedElection {
    /// When a majority first consented.
    pub waiting_since: MonoMs,
    /// The winner, and the voters that have responded to it.
    pub present: Vec<NodeId>,
    /// The other voters.
    pub absent: Vec<NodeId>,
    /// The end of the metadata log at the election.
    pub log_end: Offset,
}

#[derive(Clone, Copy, Debug)]
struct BrokerSession {
    last_heartbeat_at: MonoMs,
    metadata_offset: Offset,
    /// The log end offset when the broker began its controlled shutdown. The broker may stop once all active
    /// brokers have reached this offset.
    shutdown_offset: Option<Offset>,
    /// Whether the connection that carried the last heartbeat has closed.
    is_closed: bool,
    clock: Option<ClockReading>,
    is_stalled: bool,
}

/// Tracks the last heartbeat of each broker.
#[derive(Clone, Debug)]
pub struct Liveness {
    session_timeout_ms: u64,
    active_since: MonoMs,
    sessions: BTreeMap<NodeId, BrokerSession>,
    /// The brokers whose last heartbeat has asked to lead, and since when they have been asking. Each is fenced or `deferred`.
    returning: Vec<(MonoMs, ReturningBroker)>,
    /// The brokers that wait for a deferred election, and the end of the image that shows that.
    deferred: (Offset, BTreeSet<NodeId>),
    election: Option<AwaitedElection>,
    /// The logs in each broker's last heartbeat.
    pub reports: BTreeMap<NodeId, LogEnds>,
}

impl Liveness {
    /// Creates the state for a controller that became active at `now`. `session_timeout_ms` is
    /// `broker.session.timeout.ms`.
    #[must_use]
    pub fn new(session_timeout_ms: u64, now: MonoMs) -> Self {
        Self {
            session_timeout_ms,
            active_since: now,
            sessions: BTreeMap::new(),
            returning: Vec::new(),
            deferred: Default::default(),
            election: None,
            reports: BTreeMap::new(),
        }
    }

    /// Sets the election that has made this controller active, if the voters have waited for it.
    #[must_use]
    pub fn after(self, election: Option<AwaitedElection>) -> Self {
        Self { election, ..self }
    }

    /// Handles a heartbeat from the broker with the given registration.
    pub fn handle_heartbeat(
        &mut self,
        now: MonoMs,
        image: &MetadataImage,
        registration: &BrokerRegistration,
        heartbeat: &Heartbeat,
    ) -> HeartbeatOutcome {
        let broker = heartbeat.broker;
        let previous_offset = self.sessions.get(&broker.node).and_then(|session| session.shutdown_offset);
        let shutdown_offset = previous_offset.filter(|_| registration.in_controlled_shutdown);
        let metadata_offset = heartbeat.metadata_offset;
        let session = BrokerSession {
            last_heartbeat_at: now,
            metadata_offset,
            shutdown_offset,
            is_closed: false,
            clock: heartbeat.clock,
            is_stalled: heartbeat.is_stalled,
        };
        self.sessions.insert(broker.node, session);

        let is_caught_up = heartbeat.metadata_offset.0 >= broker.epoch.0;
        let keep_running =
            HeartbeatOutcome { command: None, is_caught_up, is_fenced: false, may_shut_down: false };
        let fence = HeartbeatOutcome {
            command: Some(ControllerCommand::FenceBroker(broker)),
            is_caught_up,
            is_fenced: true,
            may_shut_down: heartbeat.wants_shutdown,
        };

        let may_lead = !heartbeat.wants_fence && !heartbeat.wants_shutdown && is_caught_up;
        let is_returning = may_lead && (registration.is_fenced || self.is_deferred(image, broker.node));
        self.returning.retain(|(_, ReturningBroker { identity, .. })| {
            identity.node != broker.node || *identity == broker && is_returning
        });
        if registration.is_fenced || is_returning {
            let command = may_lead.then_some(ControllerCommand::UnfenceBroker(broker));
            return HeartbeatOutcome { command, is_fenced: !may_lead, ..fence };
        }
        if heartbeat.wants_fence {
            return fence;
        }
        if !heartbeat.wants_shutdown && !registration.in_controlled_shutdown {
            return keep_running;
        }

        let leads = |node| {
            let partitions = image.topics().values().flat_map(|topic| topic.partitions.values());
            partitions.into_iter().any(|partition| partition.leader == node)
        };
        if !registration.in_controlled_shutdown {
            if !leads(broker.node) {
                return HeartbeatOutcome { may_shut_down: true, ..fence };
            }
            let command = Some(ControllerCommand::BeginControlledShutdown(broker));
            return HeartbeatOutcome { command, ..keep_running };
        }

        // A new controller does not know when the shutdown began. The current log end offset is a safe upper
        // bound.
        let end = image.next_offset();
        let session = self.sessions.get_mut(&broker.node).expect("the session was inserted above");
        let shutdown_offset = *session.shutdown_offset.get_or_insert(end);
        let others = image.brokers().values().filter(|other| image.is_active(other.id));
        let has_caught_up = |other: &BrokerRegistration| {
            let session = self.sessions.get(&other.id);
            // A stalled broker cannot catch up, and gives clients no metadata.
            session.is_some_and(|session| {
                session.is_stalled || session.metadata_offset.0 + 1 >= shutdown_offset.0
            })
        };

        // The broker may stop once the other brokers know the new leaders of its partitions.
        if leads(broker.node) || !others.into_iter().all(|other| has_caught_up(other)) {
            return keep_running;
        }
        HeartbeatOutcome { may_shut_down: true, ..fence }
    }

    /// Returns whether a partition that `node` could lead still waits for another replica.
    fn is_deferred(&mut self, image: &MetadataImage, node: NodeId) -> bool {
        if self.deferred.0 != image.next_offset() {
            let partitions = image.topics().values().flat_map(|topic| topic.partitions.values());
            let leaderless = partitions.filter(|partition| !partition.has_leader());
            let nodes = leaderless.flat_map(|partition| deferred_candidates(image, partition));
            self.deferred = (image.next_offset(), nodes.collect_ordered());
        }
        self.deferred.1.contains(&node)
    }

    /// Records that `broker` wants to be unfenced, or waits for a deferred election.
    pub fn add_returning(&mut self, now: MonoMs, image: &MetadataImage, mut broker: ReturningBroker) {
        // An unfenced broker no longer reports its crash, and not all of its logs. Those without a leader have not changed.
        let is_deferred = image.is_active(broker.identity.node);
        broker.has_crashed |= is_deferred;
        match self.returning.iter_mut().find(|(_, known)| known.identity.node == broker.identity.node) {
            Some(_) if is_deferred => {}
            Some((_, known)) => *known = broker,
            None => self.returning.push((now, broker)),
        }
    }

    /// Returns the request to unfence the live brokers that want that, and the one whose heartbeat has just `arrived`.
    #[must_use]
    pub fn unfencing(
        &self,
        now: MonoMs,
        image: &MetadataImage,
        wait: RecoveryWait,
        arrived: Option<NodeId>,
    ) -> UnfenceBrokers {
        let is_live = |node| Some(node) == arrived || self.is_responsive(now, node);
        let live = self.returning.iter().filter(|(_, known)| is_live(known.identity.node));
        let brokers =
            live.map(|(since, known)| ReturningBroker { waited_ms: now.since_ms(*since), ..known.clone() });
        UnfenceBrokers {
            brokers: brokers.collect(),
            reports: self.reports.clone(),
            silent: self.silent(now, image),
            wait,
            voter_wait: self.voter_wait(now, image),
        }
    }

    fn voter_wait(&self, now: MonoMs, image: &MetadataImage) -> VoterWait {
        let Some(election) = &self.election else { return VoterWait::default() };
        // A broker that has registered since the election is starting, and gets the whole wait to open its logs.
        let is_missing = |node: &NodeId| {
            !self.sessions.contains_key(node)
                && image.broker(*node).is_some_and(|broker| broker.epoch.0 < election.log_end.0)
        };
        VoterWait {
            present: election.present.clone(),
            missing: election.absent.iter().copied().filter(is_missing).collect(),
            waited_ms: now.since_ms(election.waiting_since),
        }
    }

    /// Records that the connection that carried the last heartbeat of `broker` has closed.
    pub fn mark_disconnected(&mut self, broker: NodeId) {
        if let Some(session) = self.sessions.get_mut(&broker) {
            session.is_closed = true;
        }
    }

    /// Returns the unfenced brokers that have no open connection to this controller and whose process may
    /// therefore be gone.
    pub fn unconnected<'a>(
        &'a self,
        image: &'a MetadataImage,
    ) -> impl Iterator<Item = &'a BrokerRegistration> + 'a {
        let is_connected = |node| self.sessions.get(&node).is_some_and(|session| !session.is_closed);
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        unfenced.map(|broker| &**broker).filter(move |broker| !is_connected(broker.id))
    }

    /// Returns the unfenced brokers that may be dead, because they have no connection to this controller or
    /// have sent no heartbeat for half of the session timeout. Brokers with a hanging disk are included.
    #[must_use]
    pub fn silent(&self, now: MonoMs, image: &MetadataImage) -> Vec<NodeId> {
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        unfenced.map(|broker| broker.id).filter(|node| !self.is_responsive(now, *node)).collect()
    }

    fn is_responsive(&self, now: MonoMs, node: NodeId) -> bool {
        self.sessions.get(&node).is_some_and(|session| {
            !session.is_closed
                && !session.is_stalled
                && now.since_ms(session.last_heartbeat_at) <= self.session_timeout_ms / 2
        })
    }

    /// Returns the brokers whose last heartbeat has reported a hanging disk.
    #[must_use]
    pub fn stalled(&self) -> Vec<NodeId> {
        self.sessions.iter().filter(|(_, session)| session.is_stalled).map(|(node, _)| *node).collect()
    }

    /// Returns the lower and the upper median of the brokers' clocks and of `own`, which is this controller's. If one
    /// clock is wrong, the right time still lies between them. Returns `None` if there is nothing to compare.
    #[must_use]
    pub fn cluster_time(
        &self,
        now: MonoMs,
        image: &MetadataImage,
        controller: NodeId,
        own: ClockReading,
    ) -> Option<RangeInclusive<WallMs>> {
        let others =
            || self.sessions.iter().filter(|(node, _)| **node != controller).map(|(_, session)| session);
        let recent =
            others().filter(|session| now.since_ms(session.last_heartbeat_at) <= self.session_timeout_ms);
        let mut clocks: Vec<WallMs> = recent
            .filter_map(|session| session.clock)
            .map(|reading| reading.shown.plus_ms(own.at.since_ms(reading.at)))
            .collect();
        if clocks.is_empty() {
            let awaits_others = others().next().is_none()
                && image.brokers().keys().any(|node| *node != controller)
                && now.since_ms(self.active_since) < SECOND_CLOCK_WAIT_MS;
            return awaits_others.then_some(WallMs::ANY);
        }

        clocks.push(own.shown);
        clocks.shared_sort();
        Some(clocks[(clocks.len() - 1) / 2]..=clocks[clocks.len() / 2])
    }

    /// Returns the broker whose session expired first, if any. Brokers are fenced one at a time.
    #[must_use]
    pub fn next_expired(&self, now: MonoMs, image: &MetadataImage) -> Option<BrokerIdentity> {
        let last_heartbeat =
            |node| self.sessions.get(&node).map_or(self.active_since, |session| session.last_heartbeat_at);
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        let expired =
            unfenced.filter(|broker| now.since_ms(last_heartbeat(broker.id)) > self.session_timeout_ms);
        let oldest = expired.min_by_key(|broker| last_heartbeat(broker.id))?;
        Some(BrokerIdentity { node: oldest.id, epoch: oldest.epoch })
    }
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::BrokerEpoch;
    use klamm_protocol::messages::metadata_records::{
        BrokerRegistrationChangeRecord, PartitionRecord, RegisterBrokerRecord, TopicRecord,
    };

    use super::*;
    use crate::record::MetadataRecord;
    use crate::snapshot::image_from_records;

    const SESSION_MS: u64 = 9_000;

    fn registered(node: i32, fenced: bool) -> MetadataRecord {
        RegisterBrokerRecord { broker_id: node, broker_epoch: 10, fenced, ..Default::default() }.into()
    }

    /// Returns the records for a topic whose partition 0 is led by `leader`.
    fn topic_led_by(leader: i32) -> [MetadataRecord; 2] {
        let id = klamm_protocol::ids::Uuid(7);
        let partition = PartitionRecord {
            topic_id: id,
            replicas: vec![1, 2],
            isr: vec![1, 2],
            leader,
            ..Default::default()
        };
        [TopicRecord { name: "t".into(), topic_id: id }.into(), partition.into()]
    }

    fn heartbeat(node: i32, metadata_offset: i64) -> Heartbeat {
        Heartbeat {
            clock: None,
            is_stalled: false,
            broker: BrokerIdentity { node: NodeId(node), epoch: BrokerEpoch(10) },
            metadata_offset: Offset(metadata_offset),
            wants_fence: false,
            wants_shutdown: false,
        }
    }

    fn send_heartbeat(
        liveness: &mut Liveness,
        image: &MetadataImage,
        heartbeat: Heartbeat,
    ) -> HeartbeatOutcome {
        let registration = image.broker(heartbeat.broker.node).expect("the broker is registered");
        liveness.handle_heartbeat(MonoMs(1), image, registration, &heartbeat)
    }

    #[test]
    fn broker_is_unfenced_once_it_has_applied_its_registration() {
        let image = image_from_records(Offset(20), &[registered(1, true)]);
        let mut liveness = Liveness::new(SESSION_MS, MonoMs(0));
        let early = send_heartbeat(&mut liveness, &image, heartbeat(1, 9));
        assert_eq!((early.command, early.is_fenced, early.is_caught_up), (None, true, false));
        let ready = send_heartbeat(&mut liveness, &image, heartbeat(1, 10));
        let broker = heartbeat(1, 10).broker;
        assert_eq!(ready.command, Some(ControllerCommand::UnfenceBroker(broker)));
        assert!(!ready.is_fenced);
        let waiting =
            send_heartbeat(&mut liveness, &image, Heartbeat { wants_fence: true, ..heartbeat(1, 10) });
        assert_eq!((waiting.command, waiting.is_fenced), (None, true));
    }

    #[test]
    fn silent_broker_expires_a_full_session_after_the_controller_became_active() {
        let image = image_from_records(
            Offset(20),
            &[registered(1, false), registered(2, false), registered(3, true)],
        );
        let mut liveness = Liveness::new(SESSION_MS, MonoMs(5_000));
        assert_eq!(liveness.next_expired(MonoMs(5_000 + SESSION_MS), &image), None);
        let registration = image.broker(NodeId(1)).expect("the broker is registered");
        liveness.handle_heartbeat(MonoMs(6_000), &image, registration, &heartbeat(1, 20));
        assert_eq!(liveness.silent(MonoMs(6_000), &image), [NodeId(2)]);
        assert_eq!(liveness.silent(MonoMs(6_001 + SESSION_MS / 2), &image), [NodeId(1), NodeId(2)]);
        let next = liveness.next_expired(MonoMs(5_001 + SESSION_MS), &image);
        assert_eq!(next.map(|broker| broker.node), Some(NodeId(2)));
    }

    #[test]
    fn broker_may_shut_down_once_it_leads_nothing_and_all_brokers_have_caught_up() {
        let shutdown_heartbeat = |node| Heartbeat { wants_shutdown: true, ..heartbeat(node, 20) };
        let mut records = vec![registered(1, false), registered(2, false)];
        records.extend(topic_led_by(1));
        let mut liveness = Liveness::new(SESSION_MS, MonoMs(0));
        let first =
            send_heartbeat(&mut liveness, &image_from_records(Offset(20), &records), shutdown_heartbeat(1));
        let broker = shutdown_heartbeat(1).broker;
        assert_eq!(first.command, Some(ControllerCommand::BeginControlledShutdown(broker)));
        assert!(!first.may_shut_down);

        records.pop();
        records.pop();
        records.extend(topic_led_by(2));
        let leaving = BrokerRegistrationChangeRecord {
            broker_id: 1,
            broker_epoch: 10,
            in_controlled_shutdown: 1,
            ..Default::default()
        };
        records.push(leaving.into());
        let image = image_from_records(Offset(30), &records);
        assert!(
            !send_heartbeat(&mut liveness, &image, shutdown_heartbeat(1)).may_shut_down,
            "the other broker has not caught up yet"
        );
        send_heartbeat(&mut liveness, &image, heartbeat(2, 28));
        assert!(!send_heartbeat(&mut liveness, &image, shutdown_heartbeat(1)).may_shut_down);
        send_heartbeat(&mut liveness, &image, heartbeat(2, 29));
        let last = send_heartbeat(&mut liveness, &image, shutdown_heartbeat(1));
        assert_eq!(last.command, Some(ControllerCommand::FenceBroker(broker)));
        assert!(last.may_shut_down);
    }
}
