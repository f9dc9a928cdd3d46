//! The steps of a planned switch to the target, once the records have been copied.

use std::collections::BTreeSet;

use klamm_client::admin::{ConfigKind, ConfigResource, ConfigSource, QuotaEntity};
use klamm_client::wire::MirroredDeletion;
use klamm_client::{Admin, Error, Position};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::LinkState;
use klamm_protocol::schedule::{ENABLE_SETTING, RETRY_BACKOFF_SETTING};
use klamm_util::ordered::CollectOrdered;

use crate::acls::Comparison;
use crate::clusters::{Bounds, Clusters, Sides, bounds, has_code};
use crate::findings::{Finding, Kind};
use crate::group_settings;
use crate::groups::{Copies, GroupCopier, GroupReport, Mode, Snapshot};
use crate::keys::{asks_for_check, count_wrong_keys};
use crate::layout::{Pair, Relation, wrong_keys};
use crate::links::new_link;
use crate::notes::{Note, RETENTION_KEYS};
use crate::options::PROBE_NAME;
use crate::own_topics::REPLICAS_MIN;
use crate::promotion::Standby;
use crate::settings;
use crate::survey::Survey;
use crate::topics::copy_settings;

/// A switch that is being prepared.
pub struct Cutover<'a> {
    clusters: &'a Clusters,
    copier: GroupCopier,
    mode: Mode,
    snapshot: Snapshot,
}

/// The result of the last checks.
#[derive(Debug, Default)]
pub struct Audit {
    /// The number of the source's ACLs that the target has too.
    pub acl_count: usize,
    /// The differences.
    pub findings: Vec<Finding>,
}

impl<'a> Cutover<'a> {
    /// If `prefers_source`, group offsets also move backwards.
    #[must_use]
    pub fn new(clusters: &'a Clusters, prefers_source: bool) -> Self {
        let mode = if prefers_source { Mode::All } else { Mode::Follow };
        Self { clusters, copier: GroupCopier::default(), mode, snapshot: Snapshot::default() }
    }

    /// Compares the partitions, and copies the group offsets if the records before them have arrived.
    ///
    /// # Errors
    /// Fails if a cluster cannot be reached.
    pub async fn poll(&mut self) -> Result<(Survey, GroupReport), Error> {
        self.snapshot = Snapshot::of_source(self.clusters).await?;
        let survey = Survey::take(self.clusters).await?;

        let mode = if survey.behind().is_empty() { self.mode } else { Mode::OnlyMissing };
        let report =
            self.copier.copy(&self.clusters.admins.target, &self.snapshot, &copies(&survey), mode).await?;
        Ok((survey, report))
    }

    /// Copies the settings a last time, and looks for everything else that the target lacks.
    ///
    /// # Errors
    /// Fails if a cluster cannot be reached.
    pub async fn audit(&self, survey: &Survey) -> Result<Audit, Error> {
        let mut audit = Audit { findings: self.check_topics(survey).await?, acl_count: 0 };
        audit.findings.extend(self.check_groups(survey).await?);
        self.check_acls(survey, &mut audit).await;
        audit.findings.extend(self.check_principals().await);
        Ok(audit)
    }

    /// Promotes the copies. Returns what has gone wrong, including records that the source has received since `survey`.
    ///
    /// # Errors
    /// Fails if a cluster cannot be reached.
    pub async fn promote(&self, survey: &Survey) -> Result<Vec<Finding>, Error> {
        let Sides { source, target } = &self.clusters.admins;
        let partitions = survey.verified();
        let deletions = partitions.iter().filter_map(|partition| {
            let status = survey.partitions[&partition.source];
            let copy = &partition.pair.target;
            let is_due = status.target_start < status.source_start
                && partition.pair.is_mirroring()
                && !copy.has_own_retention();
            is_due.then(|| {
                (partition.target.clone(), (copy.epoch(), MirroredDeletion::Before(status.source_start)))
            })
        });
        target.delete_mirrored(deletions.collect_ordered()).await?.all()?;

        let mut topics = survey.layout.orphans.clone();
        let mut complete = Vec::new();
        for pair in &survey.layout.pairs {
            let mut topic = pair.target.clone();
            topic.link.get_or_insert_with(|| new_link(&pair.source, &self.clusters.ids.source, 0));
            // What the source has lost in a failover or a restore is missing here too.
            if pair.source.link.is_none() || pair.source.notes.contains(&Note::Complete) {
                complete.push(topic.name.clone());
            }
            topics.push(topic);
        }
        let mut findings = Standby::of(Admin::connect(&self.clusters.bootstraps.target).await?, topics)
            .await
            .promote(&complete)
            .await;

        for (name, now) in
            bounds(source, partitions.into_iter().map(|partition| partition.source).collect()).await
        {
            let end = survey.partitions[&name].source_end;
            findings.extend(match now {
                Ok(now) if now.end == end => None,
                Ok(_) => Some(Kind::Stopped.about(name, format!("the source was written to from offset {end} during the promotion; `klamm mirror repair --promoted` resumes the copy"))),
                Err(error) => Some(Kind::Waiting.about(name, format!("it is promoted, but cannot be checked for late records: {error}"))),
            });
        }
        Ok(findings)
    }

    async fn check_topics(&self, survey: &Survey) -> Result<Vec<Finding>, Error> {
        let admins = &self.clusters.admins;
        let replicas_min = admins.target.registered_brokers().await?.len().min(REPLICAS_MIN);
        let mut findings = Vec::new();
        for pair in survey.layout.mirroring() {
            findings.extend(copy_settings(&admins.target, pair).await?);
            if pair.source.has_schedule() {
                let name = &pair.source.name;
                findings.push(Kind::Stopped.about(
                    name,
                    format!(
                        "both clusters would deliver its scheduled records; first run \
                     `klamm config set topic {name} {ENABLE_SETTING}=false` on the source"
                    ),
                ));
            }
            for note in &pair.target.notes {
                if let Note::Own(key) = note
                    && let Some((original, own)) = pair.source.setting(key).zip(pair.target.setting(key))
                    && original != own
                {
                    findings.push(Kind::Warning.about(
                        &pair.source.name,
                        format!("an override keeps {key} at {own}, while the source has {original}"),
                    ));
                }
            }
            let count = pair.target.replica_count();
            findings.extend((count < replicas_min).then(|| {
                Kind::Warning.about(&pair.source.name, format!("it has only {count} replicas on the target"))
            }));
        }

        for pair in &survey.layout.pairs {
            let Pair { source, target, relation } = &**pair;
            if *relation == Relation::Linked(LinkState::Promoted) {
                findings.push(Kind::Warning.about(
                    &source.name,
                    "it was already promoted, so its settings and groups are not checked",
                ));
            } else if *relation == Relation::Unlinked {
                let plan =
                    settings::plan(&source.configs, &target.configs, &target.notes, target.replica_count());
                for key in plan.changes.keys() {
                    let kind =
                        if RETENTION_KEYS.contains(&key.as_str()) { Kind::Waiting } else { Kind::Warning };
                    findings.push(
                        kind.about(&source.name, format!("its {key} differs; `klamm mirror run` copies it")),
                    );
                }
            }
        }

        // The mirror of an earlier release has left no notes.
        for partition in survey.verified() {
            let pair = &partition.pair;
            let is_unchecked = pair.relation == Relation::Unlinked && pair.source.has_policy("compact")
                || pair.target.notes.iter().any(|note| asks_for_check(note, &partition));
            if is_unchecked && let count @ 1.. = count_wrong_keys(admins, &partition).await? {
                findings.push(wrong_keys(&partition.target, count));
            }
        }

        // A topic that the mirror may not describe looks as if it had been deleted.
        let orphans = survey.layout.orphans.iter().filter(|topic| topic.state() != Some(LinkState::Promoted));
        let names = orphans.filter_map(|topic| topic.name.strip_prefix(&self.clusters.selection.prefix));
        for (name, result) in admins.source.describe_topics(names.chain([PROBE_NAME])).await?.0 {
            if result.is_err_and(|error| has_code(&error, ErrorCode::TopicAuthorizationFailed)) {
                findings.push(match &*name {
                    PROBE_NAME => Kind::Warning
                        .about("topics", "the source shows only those that the mirror may describe"),
                    _ => Kind::Gaps.about(name, "the mirror may no longer read it on the source"),
                });
            }
        }
        Ok(findings)
    }

    /// Only a share group's start offset is copied. With retry backoff, any number of finished records can follow it.
    async fn check_retries(&self, survey: &Survey, copies: &Copies) -> Result<Vec<Finding>, Error> {
        let source = &self.clusters.admins.source;
        let queues = self.snapshot.groups.iter().filter(|(_, group)| group.is_share).map(|(id, _)| id);
        let mut settings = source
            .describe_configs(queues.map(|id| ConfigResource::new(ConfigKind::Group, id)))
            .await?
            .successes();
        settings.retain(|_, entries| {
            entries.get(RETRY_BACKOFF_SETTING).is_some_and(|entry| entry.source == ConfigSource::Group)
        });

        let mut findings = Vec::new();
        for (id, offsets) in
            source.share_group_offsets(settings.keys().map(|group| &group.name)).await?.all()?
        {
            let copied = offsets.iter().filter(|(name, _)| copies.contains_key(name));
            let finished = copied.filter_map(|(name, offset)| {
                Some((survey.partitions[name].source_end - offset.start_offset? - offset.lag?).max(0))
            });
            if let count @ 1.. = finished.sum::<i64>() {
                findings.push(Kind::Groups.about(id, format!(
                    "the target would deliver {count} finished records again, because earlier ones still need a retry; let \
                     the consumers finish those first"
                )));
            }
        }
        Ok(findings)
    }

    async fn check_groups(&self, survey: &Survey) -> Result<Vec<Finding>, Error> {
        let copies = copies(survey);
        if copies.is_empty() {
            return Ok(Vec::new());
        }
        let mut findings = group_settings::copy(self.clusters, &self.snapshot, &copies).await?;
        findings.extend(group_settings::check_visibility(self.clusters, &self.snapshot).await?);

        let Sides { source, target } = &self.clusters.admins;
        let selected = &self.clusters.selection.groups;
        let unselected = Snapshot::read(source, "source", &|id| !selected.contains(id)).await?;
        for id in unselected.absent_from(&self.snapshot, |name| copies.contains_key(name)) {
            findings.push(Kind::Warning.about(
                id,
                "the group reads these topics but is not selected, so its offsets are not copied",
            ));
        }
        let target_names: BTreeSet<_> = copies.values().map(|(name, _)| name).collect_ordered();
        for id in Snapshot::read(target, "target", &|id| selected.contains(id))
            .await?
            .absent_from(&self.snapshot, |name| target_names.contains(name))
        {
            findings
                .push(Kind::Warning.about(id, "the group has offsets only on the target, and keeps them"));
        }

        findings.extend(self.check_retries(survey, &copies).await?);

        // A late start or a shorter retention is a loss for a group that still needs those records.
        let source_starts = source.offsets(copies.keys().cloned(), Position::Beginning).await?.all()?;
        for (id, group) in &self.snapshot.groups {
            for (name, offset) in group.offsets.iter().filter(|(name, _)| copies.contains_key(name)) {
                let status = survey.partitions[name];
                let start = status.target_start.max(status.source_start);
                if (source_starts[name]..start).contains(&offset.offset) {
                    findings.push(Kind::Gaps.about(
                        name,
                        format!(
                            "the group {id} is at offset {}, but the copy starts at {start}",
                            offset.offset
                        ),
                    ));
                }
            }
        }
        Ok(findings)
    }

    async fn check_acls(&self, survey: &Survey, audit: &mut Audit) {
        let comparison = match Comparison::read(self.clusters, &survey.layout).await {
            Ok(comparison) => comparison.unwrap_or_default(),
            Err(error) => return audit.findings.push(Kind::Acls.about("ACLs", error)),
        };

        audit.acl_count = comparison.wanted.len() - comparison.missing.len();
        let differences = [
            (Kind::Acls, "the target lacks", comparison.missing),
            (Kind::Acls, "the source has revoked", comparison.revoked),
            (Kind::Warning, "only the target has", comparison.only_on_target),
        ];
        for (kind, difference, acls) in differences {
            audit.findings.extend(acls.iter().map(|acl| kind.about("ACLs", format!("{difference} {acl}"))));
        }
    }

    /// Names the users and quotas that the target lacks. Kafka does not reveal credentials, and quotas depend on a cluster's size.
    async fn check_principals(&self) -> Vec<Finding> {
        let Sides { source, target } = &self.clusters.admins;
        let users = async {
            let (originals, copies) = tokio::try_join!(source.list_users(), target.list_users())?;
            Ok(Vec::from_iter(originals.into_keys().filter(|name| !copies.contains_key(name))))
        };
        let quotas = async {
            let all = QuotaEntity::default();
            let (originals, copies) =
                tokio::try_join!(source.describe_quotas(&all), target.describe_quotas(&all))?;
            Ok(Vec::from_iter(
                originals
                    .iter()
                    .filter(|(entity, quotas)| copies.get(entity) != Some(quotas))
                    .map(|(entity, _)| entity.to_string()),
            ))
        };

        let describe = |subject: &str, missing: Result<Vec<String>, Error>| match missing {
            Ok(missing) if missing.is_empty() => None,
            Ok(missing) => Some(Kind::Warning.about(
                subject,
                format!("the target lacks these, which are not copied: {}", missing.join("; ")),
            )),
            Err(error) => Some(
                Kind::Warning.about(subject, format!("they are not copied, and cannot be compared: {error}")),
            ),
        };
        describe("users", users.await).into_iter().chain(describe("quotas", quotas.await)).collect()
    }
}

fn copies(survey: &Survey) -> Copies {
    let copies = survey.verified().into_iter().map(|partition| {
        let status = survey.partitions[&partition.source];
        (partition.source, (partition.target, Bounds { start: status.target_start, end: status.target_end }))
    });
    copies.collect_ordered()
}
