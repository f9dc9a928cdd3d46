//! The reasons why scheduled records are not being delivered, as conditions of the broker.

use klamm_cluster::features::KLAMM_DELAYED_DELIVERY;
use klamm_protocol::schedule::target_of;
use klamm_protocol::time::MonoMs;

use super::Broker;
use super::conditions::{ByCause, Condition, ConditionKind};
use super::schedules::LiveSchedule;

/// A change of leader also holds up the records, but for less than this.
const FAILING_MS_MIN: u64 = 30_000;
/// Longer than it takes to abort a transaction with the default timeout.
const OPEN_TRANSACTION_MS_MIN: u64 = 90_000;

impl Broker {
    pub(crate) fn schedule_conditions(&self) -> Vec<Condition> {
        let now = self.host.mono();
        let mut blocked = ByCause::default();
        for live in self.schedules.partitions().values() {
            if let Some(Condition { kind, message }) = of_partition(live, now) {
                blocked
                    .add(kind, "do not deliver their records", &live.log.topic, live.log.index, || message);
            }
        }
        let mut conditions = blocked.into_conditions();
        conditions.extend(self.schedules.crowded_dirs.load().iter().map(|dir| {
            ConditionKind::LimitReached.with(format!(
                "schedule topics take half of the cap of {}, and reject producers; raise the cap, or lower their \
                 delete.retention.ms",
                dir.display()
            ))
        }));

        let topics = self.topics.load();
        let image = self.image.load();
        for topic in topics.topics() {
            let Some(target) = target_of(&topic.name).and_then(|name| topics.by_name(name)) else { continue };
            let config = topic.config.load();
            if !config.is_schedule_topic || target.config.load().is_read_only_copy() {
                continue;
            }

            let partitions = image.topic(topic.id).into_iter().flat_map(|topic| topic.partitions.values());
            let mut leaders = partitions.filter_map(|partition| image.broker(partition.leader));
            if config.is_read_only_copy() {
                let cause = "it is a read-only copy; promote it, or finish its restore";
                conditions.push(held_up(ConditionKind::Misconfigured, &topic.name, cause));
            } else if let Some(leader) =
                leaders.find(|leader| !leader.features.contains_key(KLAMM_DELAYED_DELIVERY))
            {
                let cause =
                    format!("broker {} leads a partition, but lacks the feature; upgrade it", leader.id);
                conditions.push(held_up(ConditionKind::ScheduleBlocked, &topic.name, &cause));
            }
        }
        conditions
    }
}

fn of_partition(live: &LiveSchedule, now: MonoMs) -> Option<Condition> {
    let status = live.status().clone();
    let failure = status.failure.filter(|(since, _)| now.since_ms(*since) >= FAILING_MS_MIN);
    let transaction =
        status.open_transaction.filter(|(_, since)| now.since_ms(*since) >= OPEN_TRANSACTION_MS_MIN);
    let (kind, cause) = match (failure, transaction) {
        (Some((_, cause)), _) => (ConditionKind::ScheduleBlocked, cause),
        (None, Some((offset, _))) => (
            ConditionKind::ScheduleBlocked,
            format!(
                "an open transaction holds back those from offset {offset} on; see `klamm transaction list`"
            ),
        ),
        (None, None) => {
            (ConditionKind::Misconfigured, status.hold.filter(|_| status.pending_count > Some(0))?)
        }
    };
    Some(held_up(kind, &format!("{}-{}", live.log.topic, live.log.index), &cause))
}

fn held_up(kind: ConditionKind, name: &str, cause: &str) -> Condition {
    kind.with(format!("the records in {name} are not being delivered: {cause}"))
}
