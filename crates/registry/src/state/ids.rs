//! Keeps IDs from being assigned again when the topic no longer has their schemas.
//!
//! A restored or promoted topic can lack its original's last schemas, while records and clients still have their IDs. The IDs
//! therefore jump. A jump grows with the time since the last one, so that
//! a second restore of one backup passes the IDs of the first.
//!
//! They also jump once if other topics have come to the cluster without their schemas.
//!
//! A topic can also be deleted. A registry that is running then continues after the highest IDs that it has seen. One that
//! starts later finds the highest ID in the cluster's metadata, and jumps from there.

use imbl::OrdMap;
use klamm_util::ordered::CollectOrdered as _;
use serde_json::{Value, json};

use super::record::{Key, Record};
use super::subjects::{IdSkip, State};

/// The number of lost schemas that a jump allows for.
const SKIPPED_IDS: i32 = 100_000;
/// The beginning of 2026. From then on, an ID passes every three seconds, which takes a century to use half of them.
const ID_CLOCK_START_MS: i64 = 1_767_225_600_000;
const ID_CLOCK_TICK_MS: i64 = 3_000;

/// The highest ID that each context has had, in any topic that this registry has read.
#[derive(Clone, Default)]
pub struct UsedIds(OrdMap<String, i32>);

impl UsedIds {
    pub fn include(&mut self, state: &State) {
        for context in state.highest_ids.keys() {
            let highest = self.0.entry(context.clone()).or_default();
            *highest = state.highest_id(context).max(*highest);
        }
    }
}

impl State {
    /// Returns the record that marks the IDs in `used` as assigned, unless they all are.
    pub fn used_ids_record(&self, used: &UsedIds) -> Option<Record> {
        let lost = Vec::from_iter(used.0.iter().filter(|(context, id)| **id > self.highest_id(context)));
        (!lost.is_empty()).then(|| {
            let mut raised = self.clone();
            raised.highest_ids.extend(lost.into_iter().map(|(context, id)| (context.clone(), *id)));
            raised.highest_ids_record()
        })
    }

    /// Returns the highest ID that counts as used in any context.
    pub fn highest_id_of_all(&self) -> i32 {
        self.highest_ids.values().copied().fold(self.id_skip.floor, i32::max)
    }

    pub fn has_jumped(&self) -> bool {
        self.id_skip != IdSkip::default()
    }

    /// Returns the record that makes the IDs jump past `used_id`, unless the topic knows of that ID.
    pub fn lost_ids_record(&self, used_id: i32) -> Option<Record> {
        (used_id > self.highest_id_of_all()).then(|| {
            let mut raised = self.clone();
            raised.id_skip.floor = used_id + SKIPPED_IDS.min((i32::MAX - used_id) / 2);
            raised.highest_ids_record()
        })
    }

    /// Returns the record that makes the IDs jump, unless they have already jumped for this copy of the topic.
    pub fn id_skip_record(&self, link_epoch: i64, now_ms: i64) -> Option<Record> {
        if self.id_skip.link_epoch == link_epoch {
            return None;
        }

        let tick = ((now_ms - ID_CLOCK_START_MS) / ID_CLOCK_TICK_MS).clamp(0, 1 << 30) as i32;
        let jump = SKIPPED_IDS + (tick - self.id_skip.tick.clamp(0, tick));
        // An import can have left few IDs.
        let skip = |id: i32| id + jump.min(i32::MAX.saturating_sub(id) / 2);

        let mut skipped = self.clone();
        skipped.id_skip = IdSkip { link_epoch, floor: skip(self.id_skip.floor), tick };
        for context in self.highest_ids.keys() {
            skipped.highest_ids.insert(context.clone(), skip(self.highest_id(context)));
        }
        Some(skipped.highest_ids_record())
    }

    pub(super) fn highest_ids_record(&self) -> Record {
        let all = Value::Object(
            self.highest_ids.iter().map(|(context, id)| (context.clone(), (*id).into())).collect_ordered(),
        );
        let mut value = json!({ "highestIds": all });
        if self.has_jumped() {
            value["idSkip"] = json!(self.id_skip);
        }
        self.put(&Key::HighestIds, &value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_restore_of_one_backup_jumps_further() {
        let mut state = State::default();
        state.highest_ids.insert(".".into(), 50_000_000);
        for (ms, expected) in [(0, "50100000"), (60_000, "50100020")] {
            let record = state.id_skip_record(1, ID_CLOCK_START_MS + ms);
            assert!(format!("{record:?}").contains(expected), "{record:?}");
        }
    }
}
