//! Handles CreateAcls and DeleteAcls. Enforcing the ACLs is the job of the authorizer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::metadata_records::RemoveAccessControlEntryRecord;

use super::command::AclFilter;
use super::decision::{Decision, DecisionContext};
use super::{ApiError, Controller, ControllerReply, RECORDS_PER_BATCH_MAX};
use crate::acl::{ALLOW, ANY, CLUSTER_NAME, DENY, LITERAL, MATCH, Operation, PREFIXED, ResourceType};
use crate::image::{AclEntry, MetadataImage};
use crate::record::MetadataRecord;

/// Looking up every prefix of a name takes time with the square of its length, so a longer one is compared with every ACL.
const PREFIX_BYTES_MAX: usize = 256;

impl AclFilter {
    /// Returns the ACLs in `image` that the filter matches, by ID.
    #[must_use]
    pub fn select<'a>(&self, image: &'a MetadataImage) -> BTreeMap<Uuid, &'a Arc<AclEntry>> {
        let names = match (self.resource_name.as_deref(), self.pattern_type) {
            (Some(name), MATCH) if name.len() <= PREFIX_BYTES_MAX => {
                (0..=name.len()).filter_map(|end| name.get(..end)).chain(["*"]).map(Some).collect()
            }
            (_, MATCH) => vec![None],
            (name, _) => vec![name],
        };

        let mut selected = BTreeMap::new();
        for name in names {
            selected
                .extend(image.acls_of(name, self.principal.as_deref()).filter(|(_, acl)| self.matches(acl)));
        }
        selected
    }

    /// Returns whether the filter matches `acl`.
    #[must_use]
    pub fn matches(&self, acl: &AclEntry) -> bool {
        let code_matches = |expected: i8, code: i8| expected == ANY || expected == code;
        let text_matches = |expected: &Option<String>, text: &str| {
            expected.as_deref().is_none_or(|expected| expected == text)
        };
        let resource_matches = match (&self.resource_name, self.pattern_type) {
            (None, MATCH) => true,
            (Some(name), MATCH) if acl.pattern_type == PREFIXED => name.starts_with(&*acl.resource_name),
            (Some(name), MATCH) => [name, "*"].contains(&&*acl.resource_name),
            (name, pattern) => {
                code_matches(pattern, acl.pattern_type) && text_matches(name, &acl.resource_name)
            }
        };
        resource_matches
            && code_matches(self.resource_type, acl.resource_type)
            && code_matches(self.operation, acl.operation)
            && code_matches(self.permission_type, acl.permission_type)
            && text_matches(&self.principal, &acl.principal)
            && text_matches(&self.host, &acl.host)
    }
}

impl Controller {
    pub(super) fn create_acls(&self, cx: &mut DecisionContext<'_>, acls: &[AclEntry]) -> Decision {
        let exists = |acl: &AclEntry| {
            self.image()
                .acls_of(Some(&acl.resource_name), Some(&acl.principal))
                .any(|(_, known)| **known == *acl)
        };
        let results: Vec<_> = acls.iter().map(|acl| self.check_acl(acl)).collect();
        let mut created = BTreeSet::new();
        let new_acls = acls
            .iter()
            .zip(&results)
            .filter(|(acl, result)| result.is_ok() && !exists(acl) && created.insert(*acl));
        let records = new_acls.map(|(acl, _)| {
            let id = Uuid::from_random(u128::from((cx.random)()) << 64 | u128::from((cx.random)()));
            MetadataRecord::from(acl.to_record(id))
        });
        self.write(records.collect(), ControllerReply::CreateAcls(results))
    }

    pub(super) fn delete_acls(&self, filters: &[AclFilter]) -> Decision {
        let mut ids = BTreeSet::new();
        let mut count = 0;
        let results = filters.iter().map(|filter| {
            let matching = filter.select(self.image());
            if count + matching.len() > RECORDS_PER_BATCH_MAX {
                let message = format!(
                    "Cannot remove more than {RECORDS_PER_BATCH_MAX} acls in a single delete operation."
                );
                return Err(ApiError::new(ErrorCode::InvalidRequest, message));
            }
            count += matching.len();
            ids.extend(matching.keys().copied());
            Ok(matching.into_values().cloned().collect())
        });
        let reply = ControllerReply::DeleteAcls(results.collect());
        self.write(ids.into_iter().map(|id| RemoveAccessControlEntryRecord { id }.into()).collect(), reply)
    }

    fn check_acl(&self, acl: &AclEntry) -> Result<(), ApiError> {
        let is_known = (ResourceType::Topic as i8..=ResourceType::User as i8).contains(&acl.resource_type)
            && (Operation::All as i8..=Operation::TwoPhaseCommit as i8).contains(&acl.operation)
            && [LITERAL, PREFIXED].contains(&acl.pattern_type)
            && [ALLOW, DENY].contains(&acl.permission_type);
        let is_range = acl.host.contains('/');

        let message =
            if acl.resource_type == ResourceType::Cluster as i8 && &*acl.resource_name != CLUSTER_NAME {
                "The only valid name for the CLUSTER resource is kafka-cluster"
            } else if acl.resource_name.is_empty() {
                "Invalid empty resource name"
            } else if !is_known {
                "An ACL must have a specific resource type, pattern type, operation and permission type"
            } else if !acl.principal.contains(':') {
                "A principal must have the form TYPE:NAME, such as User:alice"
            } else if is_range && !self.image().metadata_version().has_address_ranges() {
                return Err(ApiError::new(
                    ErrorCode::UnsupportedVersion,
                    "CIDR address ranges require metadata.version 4.4-IV1",
                ));
            } else if is_range && acl.host.parse::<ipnet::IpNet>().is_err() {
                "An address range must be in CIDR notation, such as 10.0.0.0/8"
            } else {
                return Ok(());
            };
        Err(ApiError::new(ErrorCode::InvalidRequest, message))
    }
}
