//! The topic setting that marks a topic as a mirrored copy.
//!
//! Its value has the form `STATE/EPOCH/OFFSETS/SOURCE_TOPIC_ID/SOURCE_CLUSTER_ID`. Within an epoch, the states only follow each other
//! in the order of [`LinkState`].
//!
//! **Invariant:** the controller never lets a link [go back](MirrorLink::may_follow). A mirror repeats the link in each change of
//! settings, so a mirror that has missed a promotion changes nothing.

use std::fmt;

use crate::ids::Uuid;

/// The setting that holds the link.
pub const LINK_SETTING: &str = "klamm.mirror.link";
/// The setting that lists what the mirror must remember about a topic, such as the records that it has missed.
pub const NOTES_SETTING: &str = "klamm.mirror.notes";
/// In the link of a topic that is being restored, the source's cluster ID begins with this.
pub const RESTORE_PREFIX: &str = "backup:";
/// These are state rather than configuration. Tools that copy or replace a topic's settings neither see nor remove them.
pub const MIRROR_SETTINGS: [&str; 2] = [LINK_SETTING, NOTES_SETTING];

/// The note of a copy that has records of transactions.
pub const TRANSACTIONS_NOTE: &str = "transactions";
/// The note `settled:OFFSET:OFFSET…` has the offset of each partition before which a failover removes nothing.
pub const SETTLED_PREFIX: &str = "settled:";

/// Returns the offset of each partition from which a failover may still remove records, or `None` if it removes none.
/// Compaction must not replace a key's value with one of those. A partition that is not listed has the offset 0.
#[must_use]
pub fn settled_offsets(notes: &str) -> Option<Vec<i64>> {
    let latest = notes.rsplit(',').find_map(|note| note.strip_prefix(SETTLED_PREFIX)).unwrap_or_default();
    let offsets = latest.split_terminator(':').map(|offset| offset.parse().unwrap_or(0));
    notes.split(',').any(|note| note == TRANSACTIONS_NOTE).then(|| offsets.collect())
}

/// Who may change a linked topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkState {
    /// An operator is truncating the logs to the records that they share with the source.
    Rewinding,
    /// Only the mirror writes.
    Mirroring,
    /// Nobody writes, so that the end offsets can be recorded.
    Stopped,
    /// Only producers write.
    Promoted,
}

/// Connects a topic to the topic that it is a copy of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorLink {
    /// Who may change the topic.
    pub state: LinkState,
    /// Rises each time that the topic starts to follow a source. It is positive.
    pub epoch: i64,
    /// Where each partition entered the state, or -1 if that is not known; see [`MirrorLink::offset`].
    pub offsets: Vec<i64>,
    /// Zero if the source has no topic IDs.
    pub source_topic: Uuid,
    /// The source's cluster ID.
    pub source_cluster: String,
}

impl LinkState {
    const ALL: [Self; 4] = [Self::Rewinding, Self::Mirroring, Self::Stopped, Self::Promoted];

    /// Returns the state's name in the setting.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Rewinding => "rewinding",
            Self::Mirroring => "mirroring",
            Self::Stopped => "stopped",
            Self::Promoted => "promoted",
        }
    }

    /// Returns whether the mirror has been locked out.
    #[must_use]
    pub fn is_fenced(self) -> bool {
        self >= Self::Stopped
    }
}

impl MirrorLink {
    /// Parses the setting's value.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.splitn(5, '/');
        let state = fields.next()?;
        Some(Self {
            state: LinkState::ALL.into_iter().find(|known| known.name() == state)?,
            epoch: fields.next()?.parse().ok().filter(|epoch| *epoch > 0)?,
            offsets: fields
                .next()?
                .split_terminator(':')
                .map(|offset| offset.parse().ok())
                .collect::<Option<_>>()?,
            source_topic: Uuid::parse(fields.next()?).ok()?,
            source_cluster: fields.next()?.to_owned(),
        })
    }

    /// Returns where a partition entered the state, if that was recorded. A partition that was added later entered it at 0.
    #[must_use]
    pub fn offset(&self, partition: i32) -> Option<i64> {
        let offset = self.offsets.get(usize::try_from(partition).ok()?).copied().unwrap_or(0);
        (!self.offsets.is_empty() && offset >= 0).then_some(offset)
    }

    /// Returns whether a restore has set the link, rather than a mirror.
    #[must_use]
    pub fn is_restore(&self) -> bool {
        self.source_cluster.starts_with(RESTORE_PREFIX)
    }

    /// Returns whether this link may replace `earlier`.
    #[must_use]
    pub fn may_follow(&self, earlier: &Self) -> bool {
        self == earlier || (self.epoch, self.state) > (earlier.epoch, earlier.state)
    }
}

impl fmt::Display for MirrorLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { state, epoch, offsets, source_topic, source_cluster } = self;
        let offsets: Vec<String> = offsets.iter().map(i64::to_string).collect();
        write!(f, "{}/{epoch}/{}/{source_topic}/{source_cluster}", state.name(), offsets.join(":"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(head: &str) -> MirrorLink {
        MirrorLink::parse(&format!("{head}/AAAAAAAAAAAAAAAAAAAAAQ/redpanda.a/b")).unwrap()
    }

    #[test]
    fn a_link_keeps_its_text_and_its_offsets() {
        let promoted = link("promoted/7/12:-1");
        assert_eq!(promoted.to_string(), "promoted/7/12:-1/AAAAAAAAAAAAAAAAAAAAAQ/redpanda.a/b");
        assert_eq!([0, 1, 2].map(|partition| promoted.offset(partition)), [Some(12), None, Some(0)]);
        assert_eq!(link("promoted/7/").offset(0), None);
    }

    #[test]
    fn only_a_copy_with_transactions_has_unsettled_records() {
        let notes = ["begun", "transactions", "settled:1:2,transactions,settled:5:6"];
        assert_eq!(notes.map(settled_offsets), [None, Some(vec![]), Some(vec![5, 6])]);
    }

    #[test]
    fn a_link_never_goes_back() {
        let heads =
            ["stopped/7/0", "promoted/7/3", "rewinding/8/", "mirroring/7/0", "stopped/7/1", "promoted/6/0"];
        assert_eq!(
            heads.map(|head| link(head).may_follow(&link("stopped/7/0"))),
            [true, true, true, false, false, false]
        );
    }
}
