//! Share groups (KIP-932): who is a member, who reads which partition, and which partitions have state.
//!
//! Partitions are shared, so nothing is revoked: a member goes to its target with its next heartbeat (`heartbeat`).
//! How far a group is in a partition lies in `__share_group_state`; this machine has it initialized and deleted
//! (`state`), also for who alters or deletes offsets (`admin`).
//!
//! What it deliberately does not do: know records, locks or start offsets; authorize. An empty group stays until it
//! is deleted.
//!
//! Invariant: a partition gets into a target only when its state is initialized.

mod admin;
mod assignor;
mod describe;
mod group;
mod heartbeat;
mod records;
mod state;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_cluster::features::SHARE_VERSION;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;

pub(super) use self::admin::Admin;
pub use self::group::ShareGroup;
pub(super) use self::state::Work;

use super::record::GroupRecord;
use super::refusal::Refusal;
use super::settings::Timing;
use super::{Group, GroupCoordinator, GroupCtx, GroupOutcome, GroupTimer};

/// Names one [`super::GroupEffect`], whichever machine asked for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(pub u128);

/// What came of a [`super::GroupEffect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareStateOutcome {
    /// The effect's.
    pub group_id: Arc<str>,
    /// The effect's.
    pub ticket: Ticket,
    /// The partitions for which it is not known to be done.
    pub failed: BTreeMap<(TopicId, i32), ErrorCode>,
}

/// A timer of a share group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShareTimer {
    /// The member must have sent a heartbeat by then.
    Session(Arc<str>),
    /// Members that wait for their first partitions are answered without.
    Held,
    /// The change of state that is under way is given up; without one the next begins.
    Work,
}

/// Whether the cluster's `share.version` allows share groups.
#[must_use]
pub fn is_served(image: &MetadataImage) -> bool {
    image.feature_level(SHARE_VERSION) >= 1
}

fn check_served(cx: &GroupCtx<'_>) -> Result<(), Refusal> {
    if is_served(cx.image) { Ok(()) } else { Err(Refusal::unsupported_version()) }
}

fn timing(cx: &GroupCtx<'_>, id: &Arc<str>) -> Timing {
    let keys = ["share.session.timeout.ms", "share.heartbeat.interval.ms", "share.assignment.interval.ms"];
    cx.settings.share.timing.of_group(cx, id, keys)
}

fn set_timer(cx: &GroupCtx<'_>, id: &Arc<str>, timer: ShareTimer, in_ms: i32, out: &mut GroupOutcome) {
    out.set_timer(GroupTimer::Share(id.clone(), timer), cx.mono.plus_ms(u64::try_from(in_ms).unwrap_or(0)));
}

/// The member has a whole session from now on.
fn watch(cx: &GroupCtx<'_>, id: &Arc<str>, member_id: &Arc<str>, out: &mut GroupOutcome) {
    set_timer(cx, id, ShareTimer::Session(member_id.clone()), timing(cx, id).session_timeout_ms, out);
}

/// The share group of this id; `None` if the id is free.
fn find<'a>(groups: &'a BTreeMap<Arc<str>, Group>, id: &str) -> Result<Option<&'a ShareGroup>, Refusal> {
    match groups.get(id) {
        Some(Group::Share(group)) => Ok(Some(group)),
        Some(_) => Err(Refusal::new(ErrorCode::GroupIdNotFound, format!("Group {id} is not a share group."))),
        None => Ok(None),
    }
}

fn existing<'a>(groups: &'a BTreeMap<Arc<str>, Group>, id: &str) -> Result<&'a ShareGroup, Refusal> {
    find(groups, id)?.ok_or_else(|| Refusal::group_not_found(id))
}

impl ShareGroup {
    pub(super) fn loaded(&self, cx: &GroupCtx<'_>, id: &Arc<str>, out: &mut GroupOutcome) {
        self.members.keys().for_each(|member_id| watch(cx, id, member_id, out));
        set_timer(cx, id, ShareTimer::Work, 0, out);
    }
}

impl GroupCoordinator {
    pub(super) fn expire_share(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        timer: ShareTimer,
        out: &mut GroupOutcome,
    ) {
        match timer {
            ShareTimer::Session(member_id) => {
                // One whose joining was refused is no member.
                let _ = self.remove_share_member(cx, id, &member_id, out);
            }
            ShareTimer::Held => self.answer_held(cx, id, None, out),
            ShareTimer::Work => self.go_on_with_state(cx, id, out),
        }
    }

    /// These records of the group were not written.
    pub(super) fn refused_share(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &str,
        records: &[&GroupRecord],
        out: &mut GroupOutcome,
    ) {
        let id = Arc::from(id);
        self.note_share_topics(&id, None);
        let mut stayed = BTreeSet::new();
        let mut is_about_state = false;
        for record in records {
            match record {
                GroupRecord::ShareGroupMemberMetadata(key, None) => {
                    stayed.extend([Arc::from(&*key.member_id)])
                }
                GroupRecord::ShareGroupStatePartitionMetadata(..) => is_about_state = true,
                _ => {}
            }
        }
        stayed.iter().for_each(|member_id| watch(cx, &id, member_id, out));
        self.refuse_held(&id, out);
        if is_about_state {
            self.withdraw_change(cx, &id, out);
        }
    }

    /// Notes up to which version of the topics the group has nothing to do about them.
    fn note_share_topics(&mut self, id: &str, version: Option<u64>) {
        if let Some(Group::Share(group)) = self.groups.get_mut(id) {
            group.checked_topics = version;
        }
    }
}
