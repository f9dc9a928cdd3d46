//! ListGroups, versions 0 to 5. Lists the groups that this broker coordinates.
//!
//! - Version 4: filtering by state (KIP-518).
//! - Version 5: filtering by type (KIP-848).
//!
//! Fails with `COORDINATOR_LOAD_IN_PROGRESS` while any of this broker's coordinator partitions is loading.

use std::collections::BTreeSet;

use klamm_cluster::acl::{Operation, ResourceType};
use klamm_coordinator::group::requests;
use klamm_protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::context::RequestContext;
use super::long_ids::LongIdBudget;
use crate::coordinator::CoordinatorUnavailable;

pub(super) async fn handle(cx: RequestContext, request: ListGroupsRequest) -> ListGroupsResponse {
    let states = NameFilter::new(&request.states_filter);
    let types = NameFilter::new(&request.types_filter);
    let mut long_ids = LongIdBudget::new(cx.broker.config.response_bytes_max);
    let restricted = cx.access.as_ref().filter(|access| !access.allows_on_cluster(Operation::Describe));
    let is_authorized = |id: &str| {
        restricted.is_none_or(|access| access.allows(Operation::Describe, ResourceType::Group, id))
    };

    let mut groups = Vec::new();
    for shard in cx.broker.coordinators.groups.all() {
        match shard.call(requests::list_groups(states.for_shard(), types.for_shard())).await {
            Ok(listed) => groups.extend(listed.into_iter().filter(|group| {
                states.matches(&group.group_state)
                    && types.matches(&group.group_type)
                    && is_authorized(&group.group_id)
                    && long_ids.admit(&group.group_id)
            })),
            Err(CoordinatorUnavailable::NotCoordinator | CoordinatorUnavailable::TooLarge) => {}
            Err(error) => {
                let error_code = error.error_code().code();
                return ListGroupsResponse { error_code, ..Default::default() };
            }
        }
    }

    long_ids.finish(&cx.broker);
    ListGroupsResponse { groups, ..Default::default() }
}

/// A set of state or type names in lower case. An empty set matches everything.
struct NameFilter(BTreeSet<String>);

impl NameFilter {
    /// The longest filter that is passed to a shard. It exceeds the number of states and of types.
    const SHARD_NAMES_MAX: usize = 16;

    fn new(names: &[WireStr]) -> Self {
        Self(names.iter().map(|name| name.to_ascii_lowercase()).collect_ordered())
    }

    /// Returns the names to pass to a shard. A shard compares each name with each group, so it gets only
    /// short filters.
    fn for_shard(&self) -> Vec<String> {
        if self.0.len() <= Self::SHARD_NAMES_MAX { self.0.iter().cloned().collect() } else { Vec::new() }
    }

    fn matches(&self, name: &str) -> bool {
        self.0.is_empty() || self.0.contains(&name.to_ascii_lowercase())
    }
}
