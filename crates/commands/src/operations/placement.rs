//! `klamm cluster balance` and `klamm topic alter --replication-factor`.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use anyhow::{Context, Result, bail, ensure};
use klamm_admin::cluster::state::{
    ClusterState, MIN_ISR, broker_settings, min_isrs, number, settings_by_broker,
};
use klamm_admin::cluster::verdicts::{INTERNAL_FACTOR, INTERNAL_TOPICS};
use klamm_client::Admin;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource, ConfigSource};
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;
use klamm_protocol::topics::TRANSACTION_TOPIC;
use klamm_util::ordered::{CollectOrdered, singleton};
use regex::Regex;

use super::directories;
use super::goal::Goal;
use super::mover::{self, MoveOptions};
use crate::support::report::counted;
use crate::support::session::{Consent, Session, anchored};

const EXCLUDED_TOPICS: &str = "klamm.balance.exclude.topics";
const TRANSACTION_MIN_ISR: &str = "transaction.state.log.min.isr";
/// Kafka's default for [`TRANSACTION_MIN_ISR`], and for the metadata of tiered storage.
const INTERNAL_MIN_ISR: usize = 2;

pub(crate) async fn balance(
    options: &MoveOptions,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let cluster = ClusterState::fetch(admin).await?;
    let keys: Vec<_> =
        INTERNAL_TOPICS.iter().filter_map(|(_, key)| *key).chain([TRANSACTION_MIN_ISR]).collect_ordered();
    let Some(broker) = cluster.alive_brokers().next() else { bail!("no broker is alive") };
    let settings = broker_settings(admin, broker, &keys).await?;
    let configured =
        |key| settings.get(key).filter(|entry| entry.source != ConfigSource::Default).and_then(number);
    let factors =
        INTERNAL_TOPICS.map(|(topic, key)| (topic, key.and_then(configured).unwrap_or(INTERNAL_FACTOR)));
    let goal = Goal::Balance { factors: factors.into(), excluded: excluded_topics(admin).await? };

    for (id, _) in cluster.brokers.iter().filter(|(_, broker)| broker.is_cordoned) {
        tracing::warn!(
            "broker {id} gets no replicas because it is cordoned; `klamm cluster drain {id} --undo` ends that"
        );
    }

    let reassignments = goal.propose(&cluster, options.limits(), session)?;
    let directory_moves = directories::propose(&goal, &cluster, options, session);
    let actions: Vec<_> = reassignments.into_iter().chain(directory_moves).collect();
    // Even without moves, an interrupted run may have left throttles to remove and leaders to elect.
    let is_confirmed = if actions.is_empty() {
        !consent.dry_run
    } else {
        session.confirm(consent, &actions.join(", and "))?
    };

    if is_confirmed {
        let cluster = mover::run(&goal, options, admin, session).await?;
        let min_isr = configured(TRANSACTION_MIN_ISR).unwrap_or(INTERNAL_MIN_ISR);
        raise_min_isr(&cluster, TRANSACTION_TOPIC, min_isr, admin, session).await?;
        raise_min_isr(&cluster, REMOTE_LOG_METADATA_TOPIC, INTERNAL_MIN_ISR, admin, session).await?;
        directories::run(&goal, options, admin, session).await?;
        session.report.done_one("the cluster is", "balanced");
    }
    Ok(())
}

/// Returns the patterns of the topics that any live broker excludes from balancing.
async fn excluded_topics(admin: &Admin) -> Result<Vec<Regex>> {
    let mut patterns = BTreeSet::new();
    for settings in settings_by_broker(admin, &[EXCLUDED_TOPICS]).await?.all()?.values() {
        let list = settings.get(EXCLUDED_TOPICS).and_then(|entry| entry.value.as_deref()).unwrap_or_default();
        patterns
            .extend(list.split(',').map(str::trim).filter(|pattern| !pattern.is_empty()).map(str::to_owned));
    }

    let patterns = Vec::from_iter(patterns);
    if !patterns.is_empty() {
        tracing::warn!("{EXCLUDED_TOPICS} keeps these topics where they are: {}", patterns.join(", "));
    }
    patterns
        .iter()
        .map(|pattern| anchored(pattern).with_context(|| format!("{EXCLUDED_TOPICS} is invalid")))
        .collect()
}

/// Raises an internal topic's minimum ISR, once every partition could meet it with one broker down.
async fn raise_min_isr(
    cluster: &ClusterState,
    topic: &str,
    wanted: usize,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let partitions = cluster.partitions.iter().filter(|(name, _)| *name.topic == *topic);
    if partitions.map(|(_, partition)| partition.isr.len()).min().is_none_or(|smallest| smallest <= wanted) {
        return Ok(());
    }
    if min_isrs(admin, singleton(topic)).await?.values().any(|current| *current < wanted) {
        let change = singleton((MIN_ISR.to_owned(), ConfigChange::Set(wanted.to_string())));
        let results =
            admin.alter_configs(singleton((ConfigResource::new(ConfigKind::Topic, topic), change))).await?;
        session.report.done(&format!("raised {MIN_ISR} to {wanted} for"), results);
    }
    Ok(())
}

pub(crate) async fn set_replication_factor(
    topic: &str,
    factor: NonZeroUsize,
    options: &MoveOptions,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let cluster = ClusterState::fetch(admin).await?;
    let broker_count = cluster.brokers.len();
    ensure!(
        factor.get() <= broker_count,
        "the cluster has only {}; choose a replication factor of at most {broker_count}, or add brokers",
        counted(broker_count, "broker")
    );

    if cluster
        .partitions
        .iter()
        .any(|(name, partition)| *name.topic == *topic && partition.target().len() > factor.get())
    {
        let Some(min_isr) = min_isrs(admin, singleton(topic)).await?.remove(topic) else {
            bail!("cannot read the {MIN_ISR} of {topic}; check that you may describe its configuration");
        };
        ensure!(
            factor.get() >= min_isr,
            "{topic} has {MIN_ISR}={min_isr}; lower that first with `klamm config set topic {topic} {MIN_ISR}={factor}`"
        );
    }

    ensure!(
        cluster.running_moves().iter().all(|change| change.topic != topic || change.to.len() == factor.get()),
        "{topic} is being reassigned to another number of replicas; wait for that, or cancel it with \
         `klamm cluster reassign --cancel --topic {topic}`"
    );

    let goal = Goal::Factor(topic.to_owned(), factor);
    let is_confirmed = match goal.propose(&cluster, options.limits(), session)? {
        Some(action) => session.confirm(consent, &action)?,
        None => !consent.dry_run,
    };

    if is_confirmed {
        let cluster = mover::run(&goal, options, admin, session).await?;
        ensure!(
            cluster.partitions.keys().any(|name| *name.topic == *topic),
            "{topic} was deleted in the meantime"
        );
        session.report.done_one(&format!("set the replication factor to {factor} for"), topic);
    }
    Ok(())
}
