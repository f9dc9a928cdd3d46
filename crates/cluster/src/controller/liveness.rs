//! Which brokers live: what a heartbeat says, and who has been silent for too long (KIP-631).
//!
//! Soft state beside the image, of one controller's epoch; what follows from it are commands like any other.
//!
//! **Invariant:** a controller that takes over gives every broker a full session: it has heard nobody yet (B10).

use std::collections::BTreeMap;

use klamm_protocol::ids::{NodeId, Offset};
use klamm_protocol::time::MonoMs;

use super::{BrokerIdentity, ControllerCommand};
use crate::image::{BrokerRegistration, MetadataImage};

/// A broker says that it lives, and what it wants.
#[derive(Clone, Copy, Debug)]
pub struct Heartbeat {
    /// Who.
    pub broker: BrokerIdentity,
    /// The last record that it has followed.
    pub metadata_offset: Offset,
    /// It wants to stay fenced.
    pub wants_fence: bool,
    /// It wants to stop.
    pub wants_shutdown: bool,
}

/// What a heartbeat leads to.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    /// What the controller has to decide before the answer.
    pub command: Option<ControllerCommand>,
    /// The broker has followed its own registration.
    pub is_caught_up: bool,
    /// It leads nothing, and clients are not sent there.
    pub is_fenced: bool,
    /// Nobody needs it.
    pub may_shut_down: bool,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    at: MonoMs,
    metadata_offset: Offset,
    /// The log's end when it began to stop: it may go once everybody has followed that.
    leaves_at: Option<Offset>,
    /// The connection that it came by is closed.
    is_closed: bool,
}

/// When each broker was last heard.
#[derive(Clone, Debug)]
pub struct Liveness {
    session_ms: u64,
    since: MonoMs,
    contacts: BTreeMap<NodeId, Contact>,
}

impl Liveness {
    /// Of a controller that begins, with `broker.session.timeout.ms`.
    #[must_use]
    pub fn new(session_ms: u64, now: MonoMs) -> Self {
        Self { session_ms, since: now, contacts: BTreeMap::new() }
    }

    /// Notes a heartbeat of a broker whose registration is `known` (B9, B11).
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
        // A new controller has not seen when it began: what is known by now is late enough.
        let end = image.next_offset();
        let contact = self.contacts.get_mut(&broker.node).expect("heard just now");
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

    /// Notes that the connection is closed by which `broker` was heard.
    pub fn close(&mut self, broker: NodeId) {
        if let Some(contact) = self.contacts.get_mut(&broker) {
            contact.is_closed = true;
        }
    }

    /// Unfenced brokers whose process may be gone: no connection of theirs is here.
    pub fn unconnected<'a>(
        &'a self,
        image: &'a MetadataImage,
    ) -> impl Iterator<Item = &'a BrokerRegistration> + 'a {
        let is_here = |node| self.contacts.get(&node).is_some_and(|contact| !contact.is_closed);
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        unfenced.map(|broker| &**broker).filter(move |broker| !is_here(broker.id))
    }

    /// The unfenced brokers that may be dead: they have no connection to this controller, or have been silent for half
    /// a session.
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

    /// The broker that has been silent for longest beyond its session: one is fenced at a time.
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

    /// Partition 0 of a topic, led by `leader`.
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
        let known = image.broker(heartbeat.broker.node).expect("registered");
        liveness.hear(MonoMs(1), image, known, &heartbeat)
    }

    #[test]
    fn b9_a_broker_leads_once_it_has_followed_its_registration() {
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
    fn b10_who_is_silent_for_a_session_is_fenced_and_a_new_controller_begins_one() {
        let image = image_of(Offset(20), &[registered(1, false), registered(2, false), registered(3, true)]);
        let mut liveness = Liveness::new(SESSION_MS, MonoMs(5_000));
        assert_eq!(liveness.overdue(MonoMs(5_000 + SESSION_MS), &image), None);
        let known = image.broker(NodeId(1)).expect("registered");
        liveness.hear(MonoMs(6_000), &image, known, &heartbeat(1, 20));
        assert_eq!(liveness.silent(MonoMs(6_000), &image), [NodeId(2)]);
        assert_eq!(liveness.silent(MonoMs(6_001 + SESSION_MS / 2), &image), [NodeId(1), NodeId(2)]);
        let next = liveness.overdue(MonoMs(5_001 + SESSION_MS), &image);
        assert_eq!(next.map(|broker| broker.node), Some(NodeId(2)));
    }

    #[test]
    fn b11_a_broker_may_go_once_it_leads_nothing_and_all_have_followed() {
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
        assert!(!hear(&mut liveness, &image, stops(1)).may_shut_down, "nobody has followed that");
        hear(&mut liveness, &image, heartbeat(2, 28));
        assert!(!hear(&mut liveness, &image, stops(1)).may_shut_down);
        hear(&mut liveness, &image, heartbeat(2, 29));
        let last = hear(&mut liveness, &image, stops(1));
        assert_eq!(last.command, Some(ControllerCommand::FenceBroker(broker)));
        assert!(last.may_shut_down);
    }
}
