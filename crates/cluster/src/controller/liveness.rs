//! Broker liveness: handles heartbeats and detects expired sessions (KIP-631).
//!
//! This is soft state that is kept outside the image and lasts for one controller epoch. Its effects are
//! expressed as ordinary controller commands.
//!
//! **Invariant:** a newly active controller gives every broker a full session, because it has not received
//! any heartbeats yet.

use std::collections::BTreeMap;

use klamm_protocol::ids::{NodeId, Offset};
use klamm_protocol::time::MonoMs;

use super::{BrokerIdentity, ControllerCommand};
use crate::image::{BrokerRegistration, MetadataImage};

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
}

/// The result of handling a heartbeat.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    /// The command that the controller must run before it responds.
    pub command: Option<ControllerCommand>,
    /// Whether the broker has applied its own registration record.
    pub is_caught_up: bool,
    /// Whether the broker is fenced. A fenced broker leads no partitions and is not advertised to clients.
    pub is_fenced: bool,
    /// Whether the broker can shut down safely.
    pub may_shut_down: bool,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    at: MonoMs,
    metadata_offset: Offset,
    /// The log end offset when the broker began its controlled shutdown. The broker may stop once all active
    /// brokers have reached this offset.
    leaves_at: Option<Offset>,
    /// Whether the connection that carried the last heartbeat has closed.
    is_closed: bool,
}

/// Tracks the last heartbeat of each broker.
#[derive(Clone, Debug)]
pub struct Liveness {
    session_ms: u64,
    since: MonoMs,
    contacts: BTreeMap<NodeId, Contact>,
}

impl Liveness {
    /// Creates the state for a controller that became active at `now`. `session_timeout_ms` is
    /// `broker.session.timeout.ms`.
    #[must_use]
    pub fn new(session_ms: u64, now: MonoMs) -> Self {
        Self { session_ms, since: now, contacts: BTreeMap::new() }
    }

    /// Handles a heartbeat from the broker with the given registration.
    pub fn hear(
        &mut self,
        now: MonoMs,
        image: &MetadataImage,
        known: &BrokerRegistration,
        heartbeat: &Heartbeat,
    ) -> Verdict {
        let broker = heartbeat.broker;
        let before = self.contacts.get(&broker.node).and_then(|contact| contact.leaves_at);
        let leaves_at = before.filter(|_| known.in_controlled_shutdown);
        let metadata_offset = heartbeat.metadata_offset;
        let contact = Contact { at: now, metadata_offset, leaves_at, is_closed: false };
        self.contacts.insert(broker.node, contact);
        let is_caught_up = heartbeat.metadata_offset.0 >= broker.epoch.0;
        let verdict =
            |command, is_fenced, may_shut_down| Verdict { command, is_caught_up, is_fenced, may_shut_down };
        let fence = ControllerCommand::FenceBroker(broker);
        if known.is_fenced {
            let may_lead = !heartbeat.wants_fence && !heartbeat.wants_shutdown && is_caught_up;
            let command = may_lead.then_some(ControllerCommand::UnfenceBroker(broker));
            return verdict(command, !may_lead, heartbeat.wants_shutdown);
        }
        if heartbeat.wants_fence {
            return verdict(Some(fence), true, heartbeat.wants_shutdown);
        }
        if !heartbeat.wants_shutdown && !known.in_controlled_shutdown {
            return verdict(None, false, false);
        }
        let leads = |node| {
            let partitions = image.topics().values().flat_map(|topic| topic.partitions.values());
            partitions.into_iter().any(|partition| partition.leader == node)
        };
        if !known.in_controlled_shutdown {
            if !leads(broker.node) {
                return verdict(Some(fence), true, true);
            }
            return verdict(Some(ControllerCommand::BeginControlledShutdown(broker)), false, false);
        }
        // A new controller does not know when the shutdown began. The current log end offset is a safe upper
        // bound.
        let end = image.next_offset();
        let contact = self.contacts.get_mut(&broker.node).expect("the session was inserted above");
        let leaves_at = *contact.leaves_at.get_or_insert(end);
        let others = image.brokers().values().filter(|other| image.is_active(other.id));
        let has_followed = |other: &BrokerRegistration| {
            let contact = self.contacts.get(&other.id);
            contact.is_some_and(|contact| contact.metadata_offset.0 + 1 >= leaves_at.0)
        };
        if leads(broker.node) || !others.into_iter().all(|other| has_followed(other)) {
            return verdict(None, false, false);
        }
        verdict(Some(fence), true, true)
    }

    /// Records that the connection that carried the last heartbeat of `broker` has closed.
    pub fn close(&mut self, broker: NodeId) {
        if let Some(contact) = self.contacts.get_mut(&broker) {
            contact.is_closed = true;
        }
    }

    /// Returns the unfenced brokers that have no open connection to this controller and whose process may
    /// therefore be gone.
    pub fn unconnected<'a>(
        &'a self,
        image: &'a MetadataImage,
    ) -> impl Iterator<Item = &'a BrokerRegistration> + 'a {
        let is_here = |node| self.contacts.get(&node).is_some_and(|contact| !contact.is_closed);
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        unfenced.map(|broker| &**broker).filter(move |broker| !is_here(broker.id))
    }

    /// Returns the unfenced brokers that may be dead, because they have no connection to this controller or
    /// have sent no heartbeat for half of the session timeout.
    #[must_use]
    pub fn silent(&self, now: MonoMs, image: &MetadataImage) -> Vec<NodeId> {
        let is_heard = |node: &NodeId| {
            let contact = self.contacts.get(node);
            contact
                .is_some_and(|contact| !contact.is_closed && now.since_ms(contact.at) <= self.session_ms / 2)
        };
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        unfenced.map(|broker| broker.id).filter(|node| !is_heard(node)).collect()
    }

    /// Returns the broker whose session expired first, if any. Brokers are fenced one at a time.
    #[must_use]
    pub fn overdue(&self, now: MonoMs, image: &MetadataImage) -> Option<BrokerIdentity> {
        let heard_at = |node| self.contacts.get(&node).map_or(self.since, |contact| contact.at);
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        let silent = unfenced.filter(|broker| now.since_ms(heard_at(broker.id)) > self.session_ms);
        let longest = silent.min_by_key(|broker| heard_at(broker.id))?;
        Some(BrokerIdentity { node: longest.id, epoch: longest.epoch })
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
    use crate::snapshot::image_of;

    const SESSION_MS: u64 = 9_000;

    fn registered(node: i32, fenced: bool) -> MetadataRecord {
        RegisterBrokerRecord { broker_id: node, broker_epoch: 10, fenced, ..Default::default() }.into()
    }

    /// Returns the records for a topic whose partition 0 is led by `leader`.
    fn led(leader: i32) -> [MetadataRecord; 2] {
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
            broker: BrokerIdentity { node: NodeId(node), epoch: BrokerEpoch(10) },
            metadata_offset: Offset(metadata_offset),
            wants_fence: false,
            wants_shutdown: false,
        }
    }

    fn hear(liveness: &mut Liveness, image: &MetadataImage, heartbeat: Heartbeat) -> Verdict {
        let known = image.broker(heartbeat.broker.node).expect("the broker is registered");
        liveness.hear(MonoMs(1), image, known, &heartbeat)
    }

    #[test]
    fn broker_is_unfenced_once_it_has_applied_its_registration() {
        let image = image_of(Offset(20), &[registered(1, true)]);
        let mut liveness = Liveness::new(SESSION_MS, MonoMs(0));
        let early = hear(&mut liveness, &image, heartbeat(1, 9));
        assert_eq!((early.command, early.is_fenced, early.is_caught_up), (None, true, false));
        let ready = hear(&mut liveness, &image, heartbeat(1, 10));
        let broker = heartbeat(1, 10).broker;
        assert_eq!(ready.command, Some(ControllerCommand::UnfenceBroker(broker)));
        assert!(!ready.is_fenced);
        let waiting = hear(&mut liveness, &image, Heartbeat { wants_fence: true, ..heartbeat(1, 10) });
        assert_eq!((waiting.command, waiting.is_fenced), (None, true));
    }

    #[test]
    fn silent_broker_expires_a_full_session_after_the_controller_became_active() {
        let image = image_of(Offset(20), &[registered(1, false), registered(2, false), registered(3, true)]);
        let mut liveness = Liveness::new(SESSION_MS, MonoMs(5_000));
        assert_eq!(liveness.overdue(MonoMs(5_000 + SESSION_MS), &image), None);
        let known = image.broker(NodeId(1)).expect("the broker is registered");
        liveness.hear(MonoMs(6_000), &image, known, &heartbeat(1, 20));
        assert_eq!(liveness.silent(MonoMs(6_000), &image), [NodeId(2)]);
        assert_eq!(liveness.silent(MonoMs(6_001 + SESSION_MS / 2), &image), [NodeId(1), NodeId(2)]);
        let next = liveness.overdue(MonoMs(5_001 + SESSION_MS), &image);
        assert_eq!(next.map(|broker| broker.node), Some(NodeId(2)));
    }

    #[test]
    fn broker_may_shut_down_once_it_leads_nothing_and_all_brokers_have_caught_up() {
        let stops = |node| Heartbeat { wants_shutdown: true, ..heartbeat(node, 20) };
        let mut records = vec![registered(1, false), registered(2, false)];
        records.extend(led(1));
        let mut liveness = Liveness::new(SESSION_MS, MonoMs(0));
        let first = hear(&mut liveness, &image_of(Offset(20), &records), stops(1));
        let broker = stops(1).broker;
        assert_eq!(first.command, Some(ControllerCommand::BeginControlledShutdown(broker)));
        assert!(!first.may_shut_down);

        records.pop();
        records.pop();
        records.extend(led(2));
        let leaving = BrokerRegistrationChangeRecord {
            broker_id: 1,
            broker_epoch: 10,
            in_controlled_shutdown: 1,
            ..Default::default()
        };
        records.push(leaving.into());
        let image = image_of(Offset(30), &records);
        assert!(
            !hear(&mut liveness, &image, stops(1)).may_shut_down,
            "the other broker has not caught up yet"
        );
        hear(&mut liveness, &image, heartbeat(2, 28));
        assert!(!hear(&mut liveness, &image, stops(1)).may_shut_down);
        hear(&mut liveness, &image, heartbeat(2, 29));
        let last = hear(&mut liveness, &image, stops(1));
        assert_eq!(last.command, Some(ControllerCommand::FenceBroker(broker)));
        assert!(last.may_shut_down);
    }
}
