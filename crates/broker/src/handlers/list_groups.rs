//! ListGroups, versions 0 to 5. Lists the groups that this broker coordinates.
//!
//! - Version 4: filtering by state (KIP-518).
//! - Version 5: filtering by type (KIP-848).
//!
//! Fails with `COORDINATOR_LOAD_IN_PROGRESS` while any of this broker's coordinator partitions is loading.

use std::collections::BTreeSet;

use klamm_cluster::acl::{Operation, ResourceType};
use klamm_coordinator::group::questions;
use klamm_protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::wire::WireStr;

use super::context::Context;
use super::long_ids::LongIds;
use crate::coordinator::Unavailable;
use klamm_host::Host;

pub(super) async fn handle<H: Host>(cx: Context<H>, request: ListGroupsRequest) -> ListGroupsResponse {
    let states = Filter::of(&request.states_filter);
    let types = Filter::of(&request.types_filter);
    let mut long_ids = LongIds::within(cx.broker.config.response_bytes_max);
    let restricted = cx.access.as_ref().filter(|access| !access.allows_on_cluster(Operation::Describe));
    let may_see = |id: &str| {
        restricted.is_none_or(|access| access.allows(Operation::Describe, ResourceType::Group, id))
    };
    let mut groups = Vec::new();
    for shard in cx.broker.coordinators.groups.all() {
        match shard.answer(questions::list_groups(states.for_shard(), types.for_shard())).await {
            Ok(listed) => groups.extend(listed.into_iter().filter(|group| {
                states.admits(&group.group_state)
                    && types.admits(&group.group_type)
                    && may_see(&group.group_id)
                    && long_ids.admit(&group.group_id)
            })),
            Err(Unavailable::Lost | Unavailable::TooLarge) => {}
            Err(loading) => {
                let error_code = loading.error_code().code();
                return ListGroupsResponse { error_code, ..Default::default() };
            }
        }
    }
    long_ids.finish(&cx.broker);
    ListGroupsResponse { groups, ..Default::default() }
}

/// A set of state or type names in lower case. An empty set matches everything.
struct Filter(BTreeSet<String>);

impl Filter {
    /// The longest filter that is passed to a shard. It exceeds the number of states and of types.
    const SHORT_COUNT_MAX: usize = 16;

    fn of(names: &[WireStr]) -> Self {
        Self(names.iter().map(|name| name.to_ascii_lowercase()).collect_ordered())
    }

    /// Returns the names to pass to a shard. A shard compares each name with each group, so it gets only
    /// short filters.
    fn for_shard(&self) -> Vec<String> {
        if self.0.len() <= Self::SHORT_COUNT_MAX { self.0.iter().cloned().collect() } else { Vec::new() }
    }

    fn admits(&self, name: &str) -> bool {
        self.0.is_empty() || self.0.contains(&name.to_ascii_lowercase())
    }
}
