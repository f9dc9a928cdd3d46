//! The topics and groups that a visitor may know of. The monitor sees more, and tells nobody more than that.

use std::collections::BTreeMap;

use klamm_client::admin::{Each, GroupListing, TopicDescription};
use klamm_client::{Admin, Error, ErrorCode};
use klamm_protocol::ordered::CollectOrdered;

use crate::lag::cluster::ClusterLag;

pub(crate) struct Sight {
    pub(crate) topics: BTreeMap<String, TopicDescription>,
    pub(crate) groups: BTreeMap<String, GroupListing>,
    pub(crate) missing: Missing,
}

/// What could not be had, and why.
#[derive(Default)]
pub(crate) struct Missing(pub(crate) BTreeMap<&'static str, String>);

impl Missing {
    pub(crate) fn note<T>(&mut self, what: &'static str, result: Result<T, Error>) -> Option<T> {
        let why = |error: Error| if is_denial(&error) { "not allowed".to_owned() } else { error.to_string() };
        result.map_err(|error| self.0.entry(what).or_insert_with(|| why(error))).ok()
    }

    pub(crate) fn note_each<K: Ord, T>(
        &mut self,
        what: &'static str,
        each: Result<Each<K, T>, Error>,
    ) -> BTreeMap<K, T> {
        let all = self.note(what, each).into_iter().flatten();
        all.filter_map(|(key, result)| Some((key, self.note(what, result)?))).collect_ordered()
    }
}

pub(crate) fn is_denial(error: &Error) -> bool {
    matches!(
        error.code(),
        Some(
            ErrorCode::TOPIC_AUTHORIZATION_FAILED
                | ErrorCode::GROUP_AUTHORIZATION_FAILED
                | ErrorCode::CLUSTER_AUTHORIZATION_FAILED
        )
    )
}

impl Sight {
    pub(crate) async fn of(admin: &Admin) -> Result<Self, Error> {
        let ((topics, groups), mut missing) =
            (tokio::join!(admin.list_topics(), admin.list_groups()), Missing::default());
        let groups = missing.note_each("groups", groups).into_values().flatten();
        Ok(Self {
            topics: topics?,
            groups: groups.map(|it| (it.group_id.clone(), it)).collect_ordered(),
            missing,
        })
    }

    /// What the visitor may have of it. Who may describe the cluster is listed all groups, but told the offsets of few.
    pub(crate) async fn cut(&mut self, admin: &Admin, mut lag: ClusterLag) -> ClusterLag {
        let (names, mut allowed) =
            (Vec::from_iter(self.groups.keys().filter(|it| lag.groups.contains_key(*it))), BTreeMap::new());
        for some in names.chunks(200) {
            allowed.extend(self.missing.note_each("offsets", admin.group_offsets(some).await));
        }
        lag.topics.retain(|name, _| self.topics.contains_key(&**name));
        lag.groups.retain(|name, group| {
            group.pairs.retain(|(topic, _), _| self.topics.contains_key(&**topic));
            allowed.contains_key(name)
        });
        // A reason can name anything.
        for (_, (_, why)) in lag.missing.iter_mut().filter(|(what, _)| **what != "cluster") {
            "the monitor has asked in vain".clone_into(why);
        }
        lag
    }
}
