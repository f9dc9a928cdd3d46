//! Copies the ACLs that concern the selected topics and groups, and follows their deletion.
//!
//! A compacted topic on the target lists the ACLs that have come from each source. Only those are ever deleted, so the target keeps its own.

use std::collections::BTreeSet;

use klamm_client::admin::{Acl, AclFilter, PatternType, Permission, ResourceType};
use klamm_client::{Admin, Error};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::LinkState;
use klamm_protocol::records::BatchBuilder;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use crate::clusters::{Clusters, Sides, has_code, now_ms};
use crate::findings::{Finding, Kind};
use crate::heartbeat;
use crate::layout::{Layout, Relation};
use crate::own_topics;

const TOPIC: &str = "__klamm_mirror_acls";
const ACLS_PER_REQUEST: usize = 500;

/// How the ACLs of the two clusters compare.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// The source's ACLs for the selection, as the target should have them.
    pub wanted: BTreeSet<Acl>,
    pub missing: Vec<Acl>,
    /// These came from the source, which no longer has them.
    pub revoked: Vec<Acl>,
    pub only_on_target: Vec<Acl>,
    recorded: BTreeSet<String>,
    /// Why it is not known which ACLs came from the source.
    pub record_error: Option<Error>,
}

impl Comparison {
    /// Returns `None` if the source has no authorizer.
    pub(crate) async fn read(clusters: &Clusters, layout: &Layout) -> Result<Option<Self>, Error> {
        let Sides { source, target } = &clusters.admins;
        // This is read first, so that an ACL that a second mirror has just copied does not seem revoked.
        let recorded = read_recorded(target).await;
        let Some(originals) = describe(source, "source").await? else { return Ok(None) };
        let existing = describe(target, "target").await?.unwrap_or_default();

        let mut comparison = Self {
            record_error: recorded.clone().err(),
            recorded: recorded.unwrap_or_default(),
            ..Self::default()
        };
        let is_detached = |acl: &Acl| {
            let is_topic =
                acl.resource_type == ResourceType::Topic && acl.pattern_type == PatternType::Literal;
            let detached = layout
                .pairs
                .iter()
                .filter(|pair| pair.is_fenced() || pair.relation == Relation::Foreign)
                .map(|pair| &pair.target);
            is_topic && detached.chain(&layout.orphans).any(|topic| topic.name == acl.name)
        };
        let selected = originals.iter().filter(|acl| is_selected(acl, clusters, layout));
        comparison.wanted =
            selected.map(|acl| renamed(acl, clusters)).filter(|acl| !is_detached(acl)).collect_ordered();
        comparison.missing = comparison.wanted.difference(&existing).cloned().collect();

        // After a reversal, the source lists the ACLs that it once got from the target.
        let was_copy = layout.pairs.iter().any(|pair| pair.source.link.is_some());
        let given = if was_copy { read_recorded(source).await.unwrap_or_default() } else { BTreeSet::new() };
        let on_source: BTreeSet<Acl> = originals.iter().map(|acl| renamed(acl, clusters)).collect_ordered();
        let extra = existing.difference(&on_source).filter(|acl| !is_detached(acl)).cloned();
        (comparison.revoked, comparison.only_on_target) = extra.partition(|acl| {
            comparison.recorded.contains(&key(acl, clusters))
                || given.contains(&key_for(acl, &clusters.ids.target, ""))
        });
        Ok(Some(comparison))
    }
}

/// Makes the target's ACLs follow the source's. No step grants access that neither the old nor the new ACLs grant.
pub(crate) async fn copy(clusters: &Clusters, layout: &Layout) -> Result<Vec<Finding>, Error> {
    let target = &clusters.admins.target;
    let Some(Comparison { wanted, mut missing, mut revoked, recorded, record_error, .. }) =
        Comparison::read(clusters, layout).await?
    else {
        return Ok(vec![Kind::Warning.about("ACLs", "the source has no authorizer")]);
    };

    let unrecorded = wanted.iter().map(|acl| key(acl, clusters)).filter(|key| !recorded.contains(key));
    let record_error = match record_error {
        None => record(target, unrecorded.collect(), Some(b"")).await.err(),
        error => error,
    };

    missing.shared_sort_by_key(|acl| acl.permission != Permission::Deny);
    for acls in missing.chunks(ACLS_PER_REQUEST) {
        target.create_acls(acls.to_vec()).await?.all()?;
    }

    // A source that has lost all its topics has probably lost its ACLs too, and the standby is about to be needed.
    let lost_count =
        layout.orphans.iter().filter(|topic| topic.state() == Some(LinkState::Mirroring)).count()
            + layout.pairs.iter().filter(|pair| pair.relation == Relation::Foreign).count();
    let is_intact = layout.mirroring().next().is_some() && (lost_count == 0 || !wanted.is_empty());
    revoked.retain(|_| is_intact);
    revoked.iter().for_each(|acl| tracing::warn!("deleting an ACL that the source no longer has: {acl}"));
    revoked.shared_sort_by_key(|acl| acl.permission == Permission::Deny);
    for acls in revoked.chunks(ACLS_PER_REQUEST) {
        target.delete_acls(acls.iter().cloned().map(AclFilter::from)).await?.all()?;
        record(target, acls.iter().map(|acl| key(acl, clusters)).collect(), None).await?;
    }

    let advice = |error| {
        format!(
            "deletions are not followed; the mirror needs Create, Read and Write on the target's topic {TOPIC}: {error}"
        )
    };
    Ok(Vec::from_iter(record_error.map(|error| Kind::Acls.about("ACLs", advice(error)))))
}

async fn describe(admin: &Admin, side: &str) -> Result<Option<BTreeSet<Acl>>, Error> {
    match admin.describe_acls(&AclFilter::default()).await {
        Ok(acls) => Ok(Some(acls.into_iter().collect_ordered())),
        Err(error)
            if has_code(&error, ErrorCode::SecurityDisabled)
                || matches!(error, Error::Unsupported { .. }) =>
        {
            Ok(None)
        }
        Err(error) => Err(Error::Invalid(format!(
            "cannot read them on the {side}, which needs Describe on the cluster: {error}"
        ))),
    }
}

/// An ACL for a prefix is left out if all the topics that it covers are. Those for other resources than topics and groups always count.
fn is_selected(acl: &Acl, clusters: &Clusters, layout: &Layout) -> bool {
    let selection = &clusters.selection;
    let covers = |name: &String| name.starts_with(&acl.name);
    match (acl.resource_type, acl.pattern_type) {
        _ if acl.name.starts_with(heartbeat::GROUP) => false,
        (_, PatternType::Literal) if acl.name == "*" => true,
        (ResourceType::Topic, PatternType::Literal) => selection.topics.contains(&acl.name),
        (ResourceType::Group, PatternType::Literal) => selection.groups.contains(&acl.name),
        (ResourceType::Topic, _) => {
            let mut selected = layout.pairs.iter().map(|pair| &pair.source).chain(&layout.only_on_source);
            selected.any(|topic| covers(&topic.name))
                || !layout.unselected.iter().any(|name| covers(name) && !selection.topics.contains(name))
        }
        _ => true,
    }
}

fn renamed(acl: &Acl, clusters: &Clusters) -> Acl {
    let selection = &clusters.selection;
    if acl.resource_type != ResourceType::Topic || selection.prefix.is_empty() {
        acl.clone()
    } else if acl.pattern_type == PatternType::Literal && acl.name == "*" {
        Acl { pattern_type: PatternType::Prefixed, name: selection.prefix.clone(), ..acl.clone() }
    } else {
        Acl { name: selection.target_name(&acl.name), ..acl.clone() }
    }
}

fn key(acl: &Acl, clusters: &Clusters) -> String {
    key_for(acl, &clusters.ids.source, &clusters.selection.prefix)
}

fn key_for(acl: &Acl, cluster: &str, prefix: &str) -> String {
    let Acl { resource_type, name, pattern_type, principal, host, operation, permission } = acl;
    let codes = [*resource_type as i8, *pattern_type as i8, *operation as i8, *permission as i8];
    serde_json::json!([cluster, prefix, name, principal, host, codes]).to_string()
}

async fn read_recorded(target: &Admin) -> Result<BTreeSet<String>, Error> {
    let mut keys = BTreeSet::new();
    let apply = |key: &[u8], value: Option<&[u8]>| {
        let key = String::from_utf8_lossy(key).into_owned();
        _ = if value.is_some() { keys.insert(key) } else { keys.remove(&key) };
    };
    own_topics::read(target, TOPIC, apply).await?;
    Ok(keys)
}

async fn record(target: &Admin, keys: Vec<String>, value: Option<&[u8]>) -> Result<(), Error> {
    for keys in keys.chunks(ACLS_PER_REQUEST) {
        let mut batch = BatchBuilder::new();
        keys.iter().for_each(|key| batch.push(now_ms(), Some(key.as_bytes()), value, &[]));
        own_topics::append(target, TOPIC, batch.build()).await?;
    }
    Ok(())
}
