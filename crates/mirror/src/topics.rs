//! Creates the target's topics, and keeps their partition counts and settings equal to the source's. It never deletes a topic.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use klamm_client::admin::{ConfigChange, NewPartitions};
use klamm_client::wire::all;
use klamm_client::{Admin, Error, NewTopic, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::{LINK_SETTING, NOTES_SETTING};
use klamm_protocol::schedule::{ENABLE_SETTING, IS_SCHEDULE_SETTING, is_fixed};
use klamm_util::ordered::{CollectOrdered, singleton};

use crate::clusters::{CONCURRENT_ITEMS_MAX, Clusters, has_code};
use crate::findings::{Finding, Kind};
use crate::layout::{Layout, Pair, Relation, Topic};
use crate::links::{Changes, adding, alter, new_link, removing, set_link};
use crate::notes::{Note, RETENTION_KEYS, join};
use crate::options::{Options, OverrideValue};
use crate::own_topics::REPLICAS_MIN;
use crate::settings::{self, has_value};
use crate::verify::{Usage, extents, find_divergence, usage};

/// The result of bringing the topics up to date.
#[derive(Default)]
pub(crate) struct Update {
    pub findings: Vec<Finding>,
    /// The topics that have their settings. In any other, the target's own retention could delete what is copied.
    pub configured: BTreeSet<String>,
    /// Whether a topic or partition has been added, or its notes have changed, so that the layout must be read again.
    pub has_changed: bool,
}

pub(crate) async fn update(clusters: &Clusters, layout: &Layout, options: &Options) -> Update {
    let mut total = Update::default();

    // An earlier release left no trace of a cut-over, so the quiet topics of a cluster that is in use look like copies.
    let is_first_run = layout.mirroring().next().is_none();
    let mut is_in_use = false;
    for pair in layout.pairs.iter().filter(|pair| pair.relation == Relation::Unlinked) {
        let usage = usage(&clusters.admins, &pair.partitions()).await.unwrap_or(Usage::None);
        is_in_use |= usage != Usage::None;
        if is_first_run && usage == Usage::WrittenAfterCopy {
            let message = format!(
                "producers have written to the copy of {}, so the target may be in use. If it is not, leave that topic out \
                 with --exclude-topics, or run `klamm mirror repair --promoted`",
                pair.source.name
            );
            total.findings.push(Kind::Stopped.about("the mirror", message));
            return total;
        }
    }

    if !layout.only_on_source.is_empty()
        && let Err(error) = create(clusters, &layout.only_on_source, options, &mut total).await
    {
        total.findings.push(Kind::Waiting.about("the creation of topics", error));
    }

    let updates = layout.pairs.iter().map(async |pair| {
        let mut update = Update::default();
        let result = match pair.relation {
            Relation::Unlinked => adopt(clusters, pair, options, is_in_use, &mut update).await,
            _ if pair.is_mirroring() && layout.has_discarded_schedule(pair) => {
                update.has_changed = true;
                let pause = [(ENABLE_SETTING.to_owned(), ConfigChange::Delete)];
                alter(&clusters.admins.target, &pair.target, pause.into()).await
            }
            _ if pair.is_mirroring() => {
                match note_schemas(&clusters.admins.target, &pair.target, layout).await {
                    Ok(()) => follow(&clusters.admins.target, pair, options, &mut update).await,
                    failed => failed,
                }
            }
            _ => Ok(()),
        };
        update.findings.extend(result.err().map(|error| Kind::Waiting.about(&pair.source.name, error)));
        update
    });
    for update in all(CONCURRENT_ITEMS_MAX, updates).await {
        total.findings.extend(update.findings);
        total.configured.extend(update.configured);
        total.has_changed |= update.has_changed;
    }
    total
}

async fn create(
    clusters: &Clusters,
    topics: &[Topic],
    options: &Options,
    update: &mut Update,
) -> Result<(), Error> {
    // A broker that is restarting counts too.
    let broker_count = clusters.admins.target.registered_brokers().await?.len();
    let mut new_topics = Vec::new();
    for topic in topics {
        let replica_count = topic.replica_count().max(REPLICAS_MIN).min(broker_count) as i16;
        let new_topic = NewTopic::new(clusters.selection.target_name(&topic.name))
            .partitions(topic.partitions.len() as i32)
            .replication_factor(options.replication_factor.unwrap_or(replica_count))
            .config(LINK_SETTING, new_link(topic, &clusters.ids.source, 0));
        let new_topic = settings::missing_schedule_settings(&topic.configs, &BTreeMap::new())
            .fold(new_topic, |new_topic, (key, value)| new_topic.config(key, value));
        match skipped_records(&clusters.admins.source, topic, options).await {
            Ok(notes) => new_topics.push(new_topic.config(NOTES_SETTING, join(&notes))),
            Err(error) => update.findings.push(Kind::Waiting.about(&topic.name, error)),
        }
    }

    for (name, result) in clusters.admins.target.create_topics(new_topics).await?.0 {
        match result {
            Err(error) if !has_code(&error, ErrorCode::TopicAlreadyExists) => {
                update.findings.push(
                    Kind::Waiting
                        .about(name, format!("it cannot be created on the target: {}", explain(error))),
                );
            }
            _ => update.has_changed = true,
        }
    }
    Ok(())
}

/// Links a topic that the target already has, if it is empty or an earlier release has copied it.
async fn adopt(
    clusters: &Clusters,
    pair: &Rc<Pair>,
    options: &Options,
    is_target_in_use: bool,
    update: &mut Update,
) -> Result<(), Error> {
    if pair.target.partitions.len() > pair.source.partitions.len() {
        return Ok(());
    }

    let admins = &clusters.admins;
    let partitions = pair.partitions();
    let mut is_empty = true;
    let mut has_records = false;
    let mut lacks_records = false;
    for (partition, extent) in partitions.iter().zip(extents(admins, &partitions).await) {
        let extent = extent?;
        is_empty &= extent.target.end == 0;
        has_records |= extent.target.start < extent.target.end;
        lacks_records |= extent.source.start < extent.target.start;
        if let Some(divergence) = find_divergence(admins, partition, extent).await? {
            update.findings.push(divergence.finding(partition));
            return Ok(());
        }
    }

    if is_target_in_use && !has_records {
        let message = "the target's topic is empty, but others with the source's names are in use there; check -b, or exclude those";
        update.findings.push(Kind::Stopped.about(&pair.source.name, message));
        return Ok(());
    }
    if lacks_records && !has_records {
        let message = "the target's topic has had records, and none is left to show that it is a copy; `klamm mirror repair` takes it over";
        update.findings.push(Kind::Stopped.about(&pair.source.name, message));
        return Ok(());
    }

    let notes = if is_empty {
        skipped_records(&admins.source, &pair.source, options).await?
    } else {
        Vec::from_iter(pair.source.has_policy("compact").then_some(Note::UncheckedTopic))
    };
    let link = new_link(&pair.source, &clusters.ids.source, 0);
    set_link(&admins.target, &pair.target.name, &link, adding(&notes)).await.map_err(explain)?;
    update.has_changed = true;
    Ok(())
}

/// Returns where each partition of a new copy starts. A compacted topic or a schedule topic is copied whole.
async fn skipped_records(source: &Admin, topic: &Topic, options: &Options) -> Result<Vec<Note>, Error> {
    let Some(start_ms) = options.start_ms.filter(|_| !topic.needs_old_records()) else {
        return Ok(Vec::new());
    };
    if topic.partitions.iter().any(|partition| partition.leader.is_none()) {
        return Err(Error::Invalid("a partition has no leader on the source".to_owned()));
    }

    let names =
        topic.partitions.iter().map(|partition| TopicPartition::new(&topic.name, partition.partition));
    let ends = source.stable_offsets(names.clone().collect()).await?.all()?;
    let firsts =
        source.offsets_for_times(names.map(|name| (name, start_ms)).collect_ordered()).await?.all()?;
    let notes = firsts.into_iter().filter_map(|(name, first)| {
        let end = first.map_or(ends[&name], |first| first.offset.min(ends[&name]));
        (end > 0).then_some(Note::Skipped { partition: name.partition, end })
    });
    Ok(notes.collect())
}

/// Tells the target's registry which IDs the copy's records may have.
async fn note_schemas(target: &Admin, copy: &Topic, layout: &Layout) -> Result<(), Error> {
    let Some(origin) = layout.absent_schemas else { return Ok(()) };
    let noted = copy
        .notes
        .iter()
        .filter(|note| matches!(note, Note::Schemas(noted) if noted.registry == origin.registry));
    let noted = Vec::from_iter(noted.cloned());
    if noted.last() < Some(&Note::Schemas(origin)) {
        alter(target, copy, adding(&[Note::Schemas(origin)])).await?;
        alter(target, copy, removing(&noted)).await?;
    }
    Ok(())
}

async fn follow(target: &Admin, pair: &Pair, options: &Options, update: &mut Update) -> Result<(), Error> {
    // The lanes must see the notes of an override before they delete any records.
    if apply_overrides(target, pair, options).await? {
        update.has_changed = true;
        return Ok(());
    }
    update.findings = copy_settings(target, pair).await?;
    update.configured.insert(pair.source.name.clone());

    if pair.target.partitions.len() < pair.source.partitions.len() {
        let count = pair.source.partitions.len() as i32;
        target
            .create_partitions([NewPartitions {
                topic: pair.target.name.clone(),
                count,
                replicas: Vec::new(),
            }])
            .await?
            .one()?;
        update.has_changed = true;
    }
    Ok(())
}

/// Returns whether the notes have changed.
async fn apply_overrides(target: &Admin, pair: &Pair, options: &Options) -> Result<bool, Error> {
    let is_schedule = pair.source.setting(IS_SCHEDULE_SETTING).is_some_and(|value| value == "true");
    let matching = options.overrides.iter().filter(|entry| entry.topics.is_match(&pair.source.name));
    let values: BTreeMap<&String, &OverrideValue> = matching
        .filter(|entry| !is_schedule || !is_fixed(&entry.key))
        .map(|entry| (&entry.key, &entry.value))
        .collect_ordered();
    let mut changes = Changes::new();
    let mut begun = Vec::new();
    let mut ended = Vec::new();
    for (key, value) in values {
        let note = Note::Own(key.clone());
        match (*value != OverrideValue::Source, pair.target.notes.contains(&note)) {
            (true, false) => begun.push(note),
            (false, true) => ended.push(note),
            _ => {}
        }
        if let OverrideValue::Fixed(value) = value
            && !pair.target.configs.get(key).is_some_and(|entry| has_value(entry, value))
        {
            changes.insert(key.clone(), ConfigChange::Set(value.clone()));
        }
    }
    // A compacted topic cannot be tiered.
    changes.retain(|key, _| key != "remote.storage.enable" || !pair.source.has_policy("compact"));

    changes.extend(adding(&begun));
    alter(target, &pair.target, changes)
        .await
        .map_err(|error| Error::Invalid(format!("cannot apply --topic-config: {error}")))?;
    alter(target, &pair.target, removing(&ended)).await?;
    Ok(!begun.is_empty() || !ended.is_empty())
}

/// Gives a copy those of the source's settings that the target accepts, and returns the remaining differences.
pub(crate) async fn copy_settings(target: &Admin, pair: &Pair) -> Result<Vec<Finding>, Error> {
    let copy = &pair.target;
    let mut plan = settings::plan(&pair.source.configs, &copy.configs, &copy.notes, copy.replica_count());
    let is_rejection = |error: &Error| {
        has_code(error, ErrorCode::InvalidConfig) || has_code(error, ErrorCode::InvalidRequest)
    };

    match alter(target, copy, plan.changes.clone()).await {
        Err(error) if is_rejection(&error) => {
            for (key, change) in plan.changes {
                match alter(target, copy, singleton((key.clone(), change))).await {
                    Err(_) if key == IS_SCHEDULE_SETTING => {
                        return Err(Error::Invalid(format!(
                            "the target would not deliver its records: {}",
                            explain(error)
                        )));
                    }
                    // Any value of these has been translated, so the conflict is with a setting of the target.
                    Err(error) if RETENTION_KEYS.contains(&key.as_str()) => {
                        return Err(Error::Invalid(format!(
                            "cannot copy {key}, which decides what is kept; see --topic-config: {error}"
                        )));
                    }
                    Err(error) if is_rejection(&error) => {
                        plan.warnings.push(format!("{key} is not copied: {error}"))
                    }
                    result => result?,
                }
            }
        }
        result => result?,
    }
    Ok(plan.warnings.into_iter().map(|warning| Kind::Warning.about(&pair.source.name, warning)).collect())
}

/// Adds advice to an error from creating or linking a topic.
pub(crate) fn explain(error: Error) -> Error {
    if has_code(&error, ErrorCode::InvalidReplicationFactor) {
        Error::Invalid(format!("{error} (see --replication-factor)"))
    } else {
        error
    }
}
