//! Reads the source at moments at which no transaction commits, and records each as a [point](crate::points) once the copies
//! have reached it. A mirror whose topics have no transactions does none of this.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use klamm_client::runtime::TokioRuntime;
use klamm_client::wire::try_all;
use klamm_client::{Admin, Error, Position, TopicPartition};
use klamm_protocol::commit_hold::HOLD_MS_MAX;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::LinkState;
use klamm_util::ordered::CollectOrdered as _;
use tokio::time::{sleep, timeout};

use super::{Mirror, POLL_INTERVAL};
use crate::batches::batches;
use crate::clusters::{CONCURRENT_ITEMS_MAX, fetch, has_code, now_ms};
use crate::findings::{Finding, Kind};
use crate::groups::Snapshot;
use crate::layout::{Pair, Relation};
use crate::ledger::{Event, Ledger};
use crate::links::{adding, alter, removing};
use crate::notes::Note;
use crate::points::{self, AGE_MS_MAX, PartitionPoint, Point, Scope, TopicPoint};
use crate::quiet::{Doubt, while_quiet};

/// Kafka cannot hold its commits, so one attempt often fails.
const ATTEMPTS_MAX: u32 = 5;
/// While the copy has yet to reach this many points, the source is not disturbed for another.
const PENDING_MAX: usize = 4;
/// A transaction that has been open for a long time can have any number of records after it.
const SCAN_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a compacted topic's settled offsets are raised. Each time is a change of the target's metadata.
const SETTLING_INTERVAL_MS: i64 = 30_000;

/// The source's groups, and perhaps its partitions at the same moment.
pub(super) struct Reading {
    pub groups: Snapshot,
    /// It is `None` unless the source was quiet.
    pub partitions: Option<BTreeMap<TopicPartition, PartitionPoint>>,
}

/// What the mirror remembers of its points.
#[derive(Default)]
pub(super) struct Settler {
    latest: Option<Point>,
    /// Whether `latest` considers the points of earlier runs.
    is_loaded: bool,
    /// Why the last attempt has failed.
    problem: Option<String>,
    /// Whether a missing permission is the cause. A busy Kafka or a first copy is no fault of the mirror.
    is_denied: bool,
    settled_at_ms: i64,
}

impl Settler {
    /// Returns whether a failover would roll back to the latest point. Later group offsets must then not be copied.
    fn has_recent_point(&self) -> bool {
        self.latest.as_ref().is_some_and(|point| !point.is_outdated && now_ms() - point.at_ms < AGE_MS_MAX)
    }
}

impl Mirror {
    pub(super) fn has_transactions(&self) -> bool {
        self.shared.progress.borrow().values().any(|progress| progress.has_transactions)
            || self.shared.layout().mirroring().any(|pair| pair.target.has_unsettled_transactions())
    }

    pub(super) async fn read_source(
        &self,
        settler: &mut Settler,
        pending_count: usize,
    ) -> Result<Reading, Error> {
        let clusters = &self.shared.clusters;
        if !self.has_transactions() || pending_count >= PENDING_MAX {
            return Ok(Reading { groups: Snapshot::of_source(clusters).await?, partitions: None });
        }

        let is_copy = self.shared.layout().mirroring().any(|pair| pair.source.has_unsettled_transactions());
        let mut attempt_count = 0;
        loop {
            let reading = async {
                let groups = Snapshot::of_source(clusters).await?;
                let unstable = timeout(Duration::from_millis(HOLD_MS_MAX), self.read_unstable()).await;
                Ok::<_, Error>((groups, unstable.ok().and_then(Result::ok)))
            };
            let (read, doubt) =
                while_quiet(&clusters.admins.source, &TokioRuntime::current(), Box::pin(reading)).await;
            let (groups, unstable) = read?;

            let doubt = doubt.or(is_copy.then_some(Doubt::Copy));
            attempt_count += 1;
            if doubt == Some(Doubt::Busy) && attempt_count < ATTEMPTS_MAX {
                sleep(POLL_INTERVAL).await;
                continue;
            }

            let partitions = match (doubt, unstable.filter(|_| groups.failures.is_empty())) {
                (Some(doubt), _) => Err(doubt.to_string()),
                (None, None) => Err("some of the source's offsets cannot be read".to_owned()),
                (None, Some(unstable)) => {
                    self.find_uncommitted(unstable).await.map_err(|error| error.to_string())
                }
            };
            settler.is_denied = doubt == Some(Doubt::Hidden);
            settler.problem = partitions.as_ref().err().cloned();
            return Ok(Reading { groups, partitions: partitions.ok() });
        }
    }

    /// Returns the offsets from each last stable offset to the high watermark. A partition without a leader gets an end that no copy reaches.
    async fn read_unstable(&self) -> Result<BTreeMap<TopicPartition, Range<i64>>, Error> {
        let clusters = &self.shared.clusters;
        let source = &clusters.admins.source;
        let mut unstable = BTreeMap::new();
        let mut led = Vec::new();
        for topic in
            source.list_topics().await?.values().filter(|topic| clusters.selection.has_topic(&topic.name))
        {
            for (name, partition) in topic.topic_partitions().zip(&topic.partitions) {
                led.extend(partition.leader.map(|_| name.clone()));
                unstable.insert(name, i64::MAX..i64::MAX);
            }
        }

        let (stable_ends, ends) =
            tokio::try_join!(source.stable_offsets(led.clone()), source.offsets(led, Position::End))?;
        let stable_ends = stable_ends.successes();
        for (name, end) in ends.successes() {
            unstable.extend(stable_ends.get(&name).map(|stable_end| (name.clone(), *stable_end..end)));
        }
        Ok(unstable)
    }

    /// Takes in a reading whose records have arrived, and returns whether its group offsets may be copied.
    pub(super) async fn record(&self, settler: &mut Settler, reading: &Reading) -> Result<bool, Error> {
        if !self.has_transactions() {
            return Ok(true);
        }

        let clusters = &self.shared.clusters;
        let target = &clusters.admins.target;
        if !settler.is_loaded {
            let points = match Point::read(target, &[]).await {
                Err(error) if has_code(&error, ErrorCode::TopicAuthorizationFailed) => Vec::new(),
                points => points?,
            };
            let scope = Scope::of(clusters);
            settler.latest = points.into_iter().rfind(|point| point.scope == scope);
            settler.is_loaded = true;
        }

        if self.record_point(settler, reading).await {
            return Ok(true);
        }
        if settler.has_recent_point() {
            return Ok(false);
        }
        if let Some(point) = settler.latest.as_mut().filter(|point| !point.is_outdated) {
            Point { is_outdated: true, ..point.clone() }.write(target, None).await?;
            point.is_outdated = true;
        }
        Ok(true)
    }

    /// Returns whether the reading has become a point.
    async fn record_point(&self, settler: &mut Settler, reading: &Reading) -> bool {
        let Some(partitions) = &reading.partitions else { return false };
        let target = &self.shared.clusters.admins.target;
        let layout = self.shared.layout();
        let recording = async {
            let point = self.point_of(&reading.groups, partitions)?;
            // A copy stays when its original is deleted, and a failover then needs its last point.
            let is_promoted =
                |name: &String| layout.pairs.iter().any(|pair| pair.target.name == *name && pair.is_fenced());
            if let Some(earlier) = &settler.latest
                && let Some(name) =
                    earlier.topics.keys().find(|name| !point.topics.contains_key(*name) && !is_promoted(name))
            {
                earlier.write(target, Some(name)).await?;
            }
            point.write(target, None).await?;
            Ok::<_, Error>(point)
        };
        match recording.await {
            Ok(point) => {
                settler.latest = Some(point);
                true
            }
            Err(error) => {
                settler.is_denied = has_code(&error, ErrorCode::TopicAuthorizationFailed);
                let advice =
                    format!("; allow Create, Read and Write on the target's topic {}", points::TOPIC);
                settler.problem = Some(format!("{error}{}", if settler.is_denied { &advice } else { "" }));
                false
            }
        }
    }

    fn point_of(
        &self,
        groups: &Snapshot,
        partitions: &BTreeMap<TopicPartition, PartitionPoint>,
    ) -> Result<Point, Error> {
        let layout = self.shared.layout();
        // A failover that has been interrupted needs a point that has all its topics.
        let is_changing = |pair: &&Rc<Pair>| {
            matches!(pair.relation, Relation::Linked(LinkState::Stopped | LinkState::Rewinding))
        };
        if let Some(pair) = layout.pairs.iter().find(is_changing) {
            return Err(Error::Invalid(format!(
                "the failover or the repair of {} has not finished",
                pair.target.name
            )));
        }

        let clusters = &self.shared.clusters;
        let mut point = Point { at_ms: groups.begun_at_ms, scope: Scope::of(clusters), ..Point::default() };
        let mut names = BTreeMap::new();
        for pair in layout.mirroring() {
            let reached = pair.partitions().into_iter().map(|partition| {
                // The source may have got the partition since.
                let mut found = partitions.get(&partition.source).cloned().unwrap_or_default();
                let is_reached = self.shared.track(&partition, |progress| {
                    found.start = progress.target_start;
                    let has_transactions =
                        progress.has_transactions || pair.target.has_unsettled_transactions();
                    !has_transactions || progress.had_state(found.end, point.at_ms)
                });
                let is_behind = || Error::Invalid(format!("the copy of {} is behind", partition.source));
                (is_reached == Some(true)).then_some(found).ok_or_else(is_behind)
            });
            let partitions = reached.collect::<Result<_, _>>()?;
            point
                .topics
                .insert(pair.target.name.clone(), TopicPoint { epoch: pair.target.epoch(), partitions });
            names.insert(&*pair.source.name, &pair.target.name);
        }

        for (id, group) in groups.groups.iter().filter(|(_, group)| !group.is_share) {
            let commits = group.offsets.iter().filter_map(|(name, commit)| {
                Some((
                    String::clone(names.get(&*name.topic)?),
                    name.partition,
                    commit.offset,
                    commit.metadata.clone(),
                ))
            });
            point.groups.insert(id.clone(), commits.collect());
        }
        point.groups.retain(|_, commits| !commits.is_empty());

        let uncopied = partitions.keys().filter(|name| !names.contains_key(&*name.topic));
        point.uncopied.extend(uncopied.map(|name| clusters.selection.target_name(&name.topic)));
        Ok(point)
    }

    /// The copy's batches have no producers, so the open transactions are found by reading the unstable offsets once more.
    async fn find_uncommitted(
        &self,
        unstable: BTreeMap<TopicPartition, Range<i64>>,
    ) -> Result<BTreeMap<TopicPartition, PartitionPoint>, Error> {
        let source = &self.shared.clusters.admins.source;
        let scans = unstable
            .into_iter()
            .map(async |(name, offsets)| scan(source, &name, offsets).await.map(|point| (name, point)));
        let scans = timeout(SCAN_TIME_MAX, try_all(CONCURRENT_ITEMS_MAX, scans)).await;
        scans
            .map_err(|_| {
                Error::Invalid("a transaction on the source has been open for a long time".to_owned())
            })?
            .map(|points| points.into_iter().collect_ordered())
    }

    /// Lets the brokers compact what a failover no longer removes, and warns if a failover could not keep transactions whole.
    pub(super) async fn settle(&self, settler: &mut Settler) -> Result<Option<Finding>, Error> {
        let is_waiting = now_ms() - self.started_at_ms < AGE_MS_MAX;
        let has_recent_point = settler.has_recent_point();
        if !self.has_transactions() || !has_recent_point && is_waiting {
            return Ok(None);
        }

        if now_ms() - settler.settled_at_ms >= SETTLING_INTERVAL_MS {
            settler.settled_at_ms = now_ms();
            let layout = self.shared.layout();
            for pair in layout.mirroring().filter(|pair| pair.target.has_policy("compact")) {
                self.settle_topic(pair, settler.latest.as_ref().filter(|_| has_recent_point)).await?;
            }
        }

        let cause = settler.problem.as_deref().unwrap_or("the copy is behind");
        let message = format!(
            "a failover would refuse, because there is no recent state in which all are whole: {cause}"
        );
        let kind = if settler.is_denied { Kind::Groups } else { Kind::Warning };
        Ok((!has_recent_point).then(|| kind.about("transactions", message)))
    }

    /// Without a point, everything counts as settled, or the copy would grow for ever.
    async fn settle_topic(&self, pair: &Rc<Pair>, point: Option<&Point>) -> Result<(), Error> {
        let copy = &pair.target;
        let offsets = pair.partitions().into_iter().map(|partition| match point {
            Some(point) => point.covers(copy).then(|| point.partition(&partition.target).first_removed()),
            None => self.shared.track(&partition, |progress| progress.target_end),
        });
        let note = Note::Settled(offsets.map(|offset| offset.unwrap_or(0)).collect());
        if !copy.has_unsettled_transactions() || copy.notes.contains(&note) {
            return Ok(());
        }

        let target = &self.shared.clusters.admins.target;
        let earlier =
            Vec::from_iter(copy.notes.iter().filter(|note| matches!(note, Note::Settled(_))).cloned());
        alter(target, copy, adding(&[note])).await?;
        alter(target, copy, removing(&earlier)).await
    }
}

async fn scan(
    source: &Admin,
    name: &TopicPartition,
    mut offsets: Range<i64>,
) -> Result<PartitionPoint, Error> {
    let mut ledger = Ledger::default();
    while !offsets.is_empty() {
        for batch in batches(&fetch(source, name, offsets.start, true).await?.bytes) {
            let header = &batch.header;
            if offsets.is_empty() {
                break;
            }
            // The copy may have a batch that the source has removed by now.
            if header.base_offset.0 > offsets.start || header.record_count == 0 {
                return Err(Error::Invalid(format!("{name} is compacted faster than it can be read")));
            }
            Event::of(&batch).into_iter().for_each(|event| ledger.apply(event));
            offsets.start = header.next_offset().0;
        }
    }

    // The copy does not have the aborted records anyway.
    ledger.aborted.clear();
    Ok(PartitionPoint { start: 0, end: offsets.end, uncommitted: ledger.uncommitted() })
}
