//! Decides which of the store's topics a name means, how far an earlier run has got, and who gets the objects.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_protocol::ids::TopicId;
use klamm_protocol::topics::RESTORE_FROM_SETTING;
use klamm_tiering::{Folder, PartitionCatalog};
use klamm_util::ordered::CollectOrdered;

use super::placeholder::Placeholder;
use super::{Job, Recovery};
use crate::remote::catalog::Metadata;
use crate::remote::plan;
use crate::remote::sources::Source;

impl Recovery {
    /// Adds the topics that the options select, and returns their number.
    pub(in crate::remote) async fn add_requested(&mut self) -> Result<usize> {
        let mut requested = self.args.topics.clone().into_iter().collect_ordered::<BTreeSet<_>>();
        let live = self.sources.values().filter(|source| {
            self.args.all && self.is_selected(source) && !source.is_deleted() && !self.is_superseded(source)
        });
        requested.extend(live.map(|source| source.folder.topic.to_string()));
        for topic in requested {
            self.add(&topic).await?;
        }

        ensure!(
            !self.jobs.is_empty() || self.sources.values().any(|source| self.is_live(source)),
            "there is nothing to restore; `klamm remote restore` lists the store's topics, and deleted ones must be named"
        );
        Ok(self.jobs.len())
    }

    /// Adds the topic that has this name or folder.
    pub(crate) async fn add(&mut self, requested: &str) -> Result<()> {
        let Some(job) = self.prepare(requested).await? else { return Ok(()) };
        if let Some(other) = self.jobs.iter().find(|other| other.name == job.name) {
            bail!(
                "two topics would be named {}; leave it out, and restore {} or {} with `klamm remote restore FOLDER`",
                job.name,
                other.source.folder,
                job.source.folder
            );
        }
        self.jobs.push(job);
        Ok(())
    }

    /// Returns whether the store also has the topic that was restored from this one.
    pub(super) fn is_superseded(&self, source: &Source) -> bool {
        source.heir().is_some_and(|heir| {
            self.sources
                .get(&heir.topic_id)
                .is_some_and(|heir| !heir.is_deleted() || heir.folder.topic == source.folder.topic)
        })
    }

    fn is_selected(&self, source: &Source) -> bool {
        self.args.from_cluster.is_none() || source.cluster_id() == self.args.from_cluster.as_deref()
    }

    /// Returns false for a topic that has only read another one's objects, as in a drill.
    pub(super) fn holds_objects(&self, source: &Source) -> bool {
        source.size_bytes > 0 || self.sources.values().any(|other| other.heir() == Some(&source.folder))
    }

    pub(super) fn is_live(&self, source: &Source) -> bool {
        self.existing.get(&*source.folder.topic) == Some(&source.folder.topic_id)
    }

    /// Returns `None` if `--all` has found one of the cluster's own topics.
    pub(super) async fn prepare(&self, requested: &str) -> Result<Option<Job>> {
        let is_requested =
            |source: &&Source| *source.folder.topic == *requested || source.folder.to_string() == requested;
        let mut candidates = Vec::from_iter(
            self.sources.values().filter(is_requested).filter(|source| self.is_selected(source)),
        );
        let first = candidates.first().with_context(|| {
            format!("the store has no topic {requested}; `klamm remote restore` lists its topics")
        })?;
        let name = self.args.name.clone().unwrap_or_else(|| first.folder.topic.to_string());
        let mut created = self.existing.get(&name).copied();

        let mut is_finished = false;
        let mut placeholder = None;
        let mut catalogs = Vec::new();
        if let Some(id) = created {
            candidates.retain(|source| source.folder.topic_id != id);
            let is_own = candidates.iter().all(|source| source.is_deleted());
            let others = candidates.clone();
            let unfinished = self.unfinished_source(&name).await?;
            is_finished = unfinished.is_none();
            match unfinished {
                Some(folder) => candidates.retain(|source| source.folder == folder),
                None => {
                    catalogs = self.catalogs_of(id).await?;
                    self.keep_origins(&mut candidates, id, &catalogs);
                }
            }

            if candidates.is_empty() && self.args.all && is_own {
                return Ok(None);
            }
            if candidates.is_empty() {
                placeholder = Placeholder::find(&self.admin, &name)
                    .await?
                    .filter(|_| is_finished && !others.is_empty());
                ensure!(
                    placeholder.is_some(),
                    "the cluster already has a topic {name}; choose another name with `klamm remote restore {requested} --as NAME`"
                );
                candidates = others;
                created = None;
                is_finished = false;
            }
        }

        self.keep_best(&mut candidates);
        if candidates.len() > 1 && !is_finished {
            let folders = Vec::from_iter(candidates.iter().map(|source| source.folder.to_string()));
            bail!(
                "the store has several topics {requested}; add --from-cluster, or name one of these folders instead: {}",
                folders.join(", ")
            );
        }

        let source = candidates[0].clone();
        let holder = source.heir().unwrap_or(&source.folder);
        let is_in_use =
            self.existing.get(&*holder.topic) == Some(&holder.topic_id) && Some(holder.topic_id) != created;
        ensure!(
            !(self.args.take_over && is_in_use),
            "the topic {} of this cluster still uses the objects, so they cannot be taken over",
            holder.topic
        );

        let holder_cluster = self.sources.get(&holder.topic_id).unwrap_or(&source).cluster_id();
        let is_own_deleted =
            self.standing.is_owner() && holder_cluster == Some(&self.standing.cluster_id) && !is_in_use;
        let hands_over = self.args.take_over || is_own_deleted || Some(holder.topic_id) == created;

        ensure!(
            self.args.partitions.is_none_or(|count| count >= source.partition_count),
            "{requested} has at least {} partitions",
            source.partition_count
        );
        let declared_count = placeholder.as_ref().map_or(0, Placeholder::partition_count);
        ensure!(
            declared_count <= source.partition_count || self.args.partitions.is_some(),
            "the empty topic {name} has more partitions than the archived one, so keys would change their partition; delete it"
        );

        let mut partitions = plan::partitions(&self.archive, &source).await?;
        for (index, plan) in (0..).zip(&mut partitions).filter(|_| created.is_some()) {
            let catalog = catalogs.iter().find(|catalog| catalog.id().index.0 == index);
            let is_taken_over = is_finished && hands_over && Some(holder.topic_id) != created;
            plan.archived.holes = Vec::from_iter(
                plan.archived_since(catalog.map(|catalog| &**catalog)).filter(|_| is_taken_over),
            );
        }

        let other_owner = holder_cluster
            .filter(|id| hands_over && *id != self.standing.cluster_id && Some(holder.topic_id) != created)
            .map(str::to_owned);
        let shares = is_in_use && self.standing.is_owner();
        Ok(Some(Job {
            name,
            source,
            created,
            is_finished,
            placeholder,
            hands_over,
            other_owner,
            shares,
            partitions,
        }))
    }

    /// Keeps the sources from which the existing topic `id` may have been restored.
    pub(super) fn keep_origins(
        &self,
        candidates: &mut Vec<&Source>,
        id: TopicId,
        catalogs: &[Arc<PartitionCatalog>],
    ) {
        let inherited =
            catalogs.iter().flat_map(|catalog| catalog.inherited()).collect_ordered::<BTreeSet<_>>();
        let is_empty =
            |source: &Source| !source.has_offsets && !source.is_deleted() && self.sources.contains_key(&id);
        candidates.retain(|source| {
            inherited.contains(&source.folder)
                || source.heir().is_some_and(|heir| heir.topic_id == id)
                || is_empty(source)
        });
    }

    /// Narrows down the sources that share a name. An earlier preference outweighs the later ones.
    fn keep_best(&self, candidates: &mut Vec<&Source>) {
        prefer(candidates, |source| !self.is_superseded(source));
        prefer(candidates, |source| !self.is_live(source) && self.holds_objects(source));
        prefer(candidates, |source| !source.is_deleted() || !self.args.all && self.holds_objects(source));
        prefer(candidates, |source| self.holds_objects(source));
    }

    async fn unfinished_source(&self, topic: &str) -> Result<Option<Folder>> {
        let entries =
            self.admin.describe_configs([ConfigResource::new(ConfigKind::Topic, topic)]).await?.one()?;
        Ok(entries.get(RESTORE_FROM_SETTING).and_then(|entry| Folder::parse(entry.value.as_deref()?)))
    }

    pub(super) async fn catalogs_of(&self, topic: TopicId) -> Result<Vec<Arc<PartitionCatalog>>> {
        let mut metadata = Metadata::default();
        metadata.catch_up(&self.admin).await?;
        Ok(metadata.catalog.partitions().filter(|catalog| catalog.id().topic_id == topic).cloned().collect())
    }
}

/// Keeps only the candidates that satisfy `is_better`, unless there are none.
fn prefer(candidates: &mut Vec<&Source>, is_better: impl Fn(&Source) -> bool) {
    if candidates.iter().any(|source| is_better(source)) {
        candidates.retain(|source| is_better(source));
    }
}
