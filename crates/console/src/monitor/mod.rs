//! Polls one cluster in rounds and feeds the results to `lag`.
//!
//! If some data cannot be fetched, the monitor records the reason and continues with the rest. It reads
//! commits before end offsets, so that a commit never appears to be beyond the end of the log.
//!
//! **Invariant:** readers see only whole rounds, so a commit is never shown with the lag of the previous one.

mod commit_log;
mod groups;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use klamm_admin::groups::{fetch_progress, is_share};
use klamm_client::admin::{AdminResults, ListedOffset, TopicDescription};
use klamm_client::runtime::Runtime;
use klamm_client::{Admin, Bootstrap, Consumer, Error, ErrorCode, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison as _;

use self::commit_log::CommitLog;
pub(crate) use self::commit_log::OFFSETS_TOPIC;
use self::groups::FetchedGroups;
use crate::display::label;
use crate::display::pluralize;
use crate::lag::cluster::{ClusterLag, Placement};
use crate::lag::pair::{Owner, Probe, Status};

/// Data that rarely changes is fetched once in this many rounds.
const FULL_ROUND_EVERY: u64 = 6;
const GROUPS_PER_REQUEST: usize = 200;
/// An unresponsive broker delays each step of a round by at most this long.
const CALL_MS_MAX: u64 = 4_000;
/// The pause after an authentication failure. It is long so that retries do not get the account locked.
const AUTH_RETRY_BACKOFF_MS: i64 = 600_000;

/// A monitor's current state, shared with its readers. Only the monitor's task changes it.
#[derive(Clone)]
pub(crate) struct SharedLag(Arc<Mutex<Arc<ClusterLag>>>);

impl SharedLag {
    pub(crate) fn new(lag: ClusterLag) -> Self {
        Self(Arc::new(Mutex::new(Arc::new(lag))))
    }

    pub(crate) fn get(&self) -> Arc<ClusterLag> {
        self.0.lock().ignore_poison().clone()
    }

    fn publish(&self, lag: ClusterLag) {
        let previous = std::mem::replace(&mut *self.0.lock().ignore_poison(), Arc::new(lag));
        // Freeing a large state takes a while, so it happens outside the lock.
        drop(previous);
    }

    pub(crate) fn update<T>(&self, update: impl FnOnce(&mut ClusterLag) -> T) -> T {
        update(Arc::make_mut(&mut self.0.lock().ignore_poison()))
    }
}

pub(crate) struct Monitor {
    name: String,
    bootstrap: Bootstrap,
    runtime: Arc<dyn Runtime>,
    lag: SharedLag,
    follows_log: bool,
    /// The monitor's time minus the runtime's monotonic time.
    origin: i64,
    clients: Option<(Admin, CommitLog)>,
    auth_failure: Option<(Error, i64)>,
    round_count: u64,
    /// The state and the number of pairs that each group had when it was last described.
    described: BTreeMap<String, (String, usize)>,
    missing: BTreeMap<&'static str, String>,
}

impl Monitor {
    pub(crate) fn new(
        name: String,
        bootstrap: Bootstrap,
        runtime: Arc<dyn Runtime>,
        lag: SharedLag,
        follows_log: bool,
    ) -> Self {
        let timeout_keys =
            ["default.api.timeout.ms", "request.timeout.ms", "socket.connection.setup.timeout.ms"];
        let bootstrap = timeout_keys
            .into_iter()
            .fold(bootstrap, |bootstrap, key| bootstrap.set(key, CALL_MS_MAX))
            .set("client.id", "klamm-monitor")
            .set("allow.auto.create.topics", false);
        let origin = runtime.wall().0.max(lag.get().time) - runtime.mono().0 as i64;
        Self {
            name,
            bootstrap,
            runtime,
            lag,
            follows_log,
            origin,
            clients: None,
            auth_failure: None,
            round_count: 0,
            described: BTreeMap::new(),
            missing: BTreeMap::new(),
        }
    }

    fn now(&self) -> i64 {
        self.origin + self.runtime.mono().0 as i64
    }

    pub(crate) async fn round(&mut self) {
        let started_at = self.now();
        let result = match self.connect().await {
            Ok((admin, mut log)) => {
                let polled = Box::pin(self.poll_cluster(&admin, &mut log)).await;
                if polled.is_ok() {
                    self.clients = Some((admin, log));
                }
                polled
            }
            Err(error) => Err(error),
        };

        let now = self.now();
        let is_down = self.ok_or_record("cluster", result).is_none();
        self.lag.update(|lag| {
            lag.missing.retain(|what, _| self.missing.contains_key(what));
            for (what, reason) in std::mem::take(&mut self.missing) {
                if is_down && !lag.missing.contains_key(what) {
                    tracing::warn!("the lag monitor cannot poll cluster {}: {reason}", self.name);
                }
                let (_, latest_reason) = lag.missing.entry(what).or_insert((started_at, String::new()));
                *latest_reason = reason;
            }
            lag.round_ms = Some(now - started_at);
            if is_down {
                lag.set_time(now);
            }
        });
    }

    async fn connect(&mut self) -> Result<(Admin, CommitLog), Error> {
        match (self.clients.take(), &self.auth_failure) {
            (Some(clients), _) => return Ok(clients),
            (_, Some((error, failed_at))) if self.now() - failed_at < AUTH_RETRY_BACKOFF_MS => {
                return Err(error.clone());
            }
            _ => self.round_count = 0,
        }
        let admin = Admin::connect(&self.bootstrap).await;
        self.auth_failure = admin
            .as_ref()
            .err()
            .filter(|error| matches!(error, Error::NotLetIn { .. }))
            .map(|error| (error.clone(), self.now()));
        let admin = admin?;
        let reader = Consumer::builder(&admin)
            .from_beginning()
            .set("isolation.level", "read_committed")
            .set("klamm.fetch.buffer.bytes", 2 << 20);
        Ok((admin, CommitLog::new(reader.connect().await?, self.runtime.clone())))
    }

    /// Returns the value, or records why `what` could not be fetched.
    fn ok_or_record<T>(&mut self, what: &'static str, result: Result<T, Error>) -> Option<T> {
        if let Err(error) = &result {
            self.missing.entry(what).or_insert_with(|| error.to_string());
        }
        result.ok()
    }

    /// Returns the successful results and records the failures. A group or topic that was deleted after it
    /// was listed is not a failure.
    fn ok_or_record_each<K: Ord, T>(
        &mut self,
        what: &'static str,
        results: Result<AdminResults<K, T>, Error>,
    ) -> BTreeMap<K, T> {
        let is_deleted = |error: &Error| {
            matches!(
                error.code(),
                Some(ErrorCode::GROUP_ID_NOT_FOUND | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)
            )
        };
        let remaining = self
            .ok_or_record(what, results)
            .into_iter()
            .flatten()
            .filter(|(_, result)| !result.as_ref().is_err_and(is_deleted));
        remaining.filter_map(|(key, result)| Some((key, self.ok_or_record(what, result)?))).collect_ordered()
    }

    async fn poll_cluster(&mut self, admin: &Admin, log: &mut CommitLog) -> Result<(), Error> {
        let cluster = admin.describe_cluster().await?;
        let topics = admin.list_topics().await?;
        let is_full = self.round_count.is_multiple_of(FULL_ROUND_EVERY);
        self.round_count += 1;
        let mut groups = self.fetch_groups(admin, log, topics.get(OFFSETS_TOPIC), is_full).await;

        let (with_leader, leaderless): (Vec<_>, Vec<_>) = topics
            .values()
            .flat_map(|topic| topic.topic_partitions().zip(&topic.partitions))
            .partition(|(_, partition)| partition.leader.is_some());
        if let Some((partition, _)) = leaderless.first() {
            let count = pluralize(leaderless.len(), "partition");
            self.missing.insert("ends", format!("{count} without a leader, such as {partition}"));
        }

        // A deletion of records changes the lag at once.
        let behind = self.lag.get().partitions_with_lag();
        let start_queries = with_leader.iter().map(|(partition, _)| partition.clone());
        let start_queries = start_queries.filter(|partition| is_full || behind.contains(partition));
        let starts =
            self.ok_or_record_each("starts", admin.offsets(start_queries, Position::Beginning).await);
        let end_queries = with_leader.into_iter().map(|(partition, _)| (partition, -1)).collect_ordered();
        let ends = self.ok_or_record_each("ends", admin.offsets_for_times(end_queries).await);
        let first_written = self.fetch_first_written(admin, &topics, &ends).await;

        let now = self.now().max(self.lag.get().time + 1);
        let sees_all_commits = groups.commits.is_some();
        let ahead_ms = now - self.runtime.wall().0;
        let states =
            groups.listed.iter().map(|(name, group)| (name.clone(), group.state.clone())).collect_ordered();

        let mut lag = ClusterLag::clone(&self.lag.get());
        lag.cluster_id = cluster.cluster_id;
        lag.brokers = cluster
            .brokers
            .iter()
            .map(|broker| (broker.id, format!("{}:{}", broker.host, broker.port)))
            .collect_ordered();
        lag.handle_topics(topics.into_values().map(topic_placements));
        groups.check_share_state(&mut lag, &ends, now);
        groups.derive_share_offsets(&mut lag, &starts, &ends);

        let previous_round = lag.rounds.record(now);
        for (partition, listed) in ends {
            let Some(listed) = listed else { continue };
            if let (Some(then), Some(first)) = (previous_round, first_written.get(&partition))
                && let Some(ends) = lag.end_offsets_mut(&partition)
            {
                ends.observe(then, listed.offset.min(*first), listed.leader_epoch);
            }
            let Some(ends) = lag.handle_end_offset(now, previous_round, &partition, &listed) else {
                continue;
            };
            ends.start = starts.get(&partition).copied().or(ends.start);
        }

        groups.apply(&mut lag, now, ahead_ms);

        self.fetch_members(admin, &mut lag, states, is_full, now).await;
        let probes = self.probe(&log.admin(), lag.select_probes(now), ahead_ms).await;
        lag.evaluate(now, &probes, sees_all_commits);
        self.lag.publish(lag);
        Ok(())
    }

    /// For each partition that is new to the monitor, returns the first offset that was written since the last round.
    ///
    /// That is not always 0, because the topic may be a mirrored copy, or an ACL may have hidden it. A failure only
    /// leaves these records out of the write rate.
    async fn fetch_first_written(
        &self,
        admin: &Admin,
        topics: &BTreeMap<String, TopicDescription>,
        ends: &BTreeMap<TopicPartition, Option<ListedOffset>>,
    ) -> BTreeMap<TopicPartition, i64> {
        /// A record's timestamp is older than its append by the producer's delay and by the error of its clock.
        const TIMESTAMP_SLACK_MS: i64 = 30_000;

        let lag = self.lag.get();
        let Some(last_round) = lag.rounds.last_at else { return BTreeMap::new() };
        let has_records =
            |partition: &TopicPartition| matches!(ends.get(partition), Some(Some(end)) if end.offset > 0);
        let mut times = BTreeMap::new();
        for topic in topics.values() {
            let is_new = |partition: &TopicPartition| {
                !lag.has_observed(&topic.id, partition) && has_records(partition)
            };
            for partition in topic.topic_partitions().filter(is_new) {
                times.insert(partition, (last_round - TIMESTAMP_SLACK_MS).max(0));
            }
        }
        drop(lag);

        let results = admin.offsets_for_times(times).await.into_iter().flatten();
        results.filter_map(|(partition, listed)| Some((partition, listed.ok()??.offset))).collect_ordered()
    }

    async fn fetch_groups(
        &mut self,
        admin: &Admin,
        log: &mut CommitLog,
        topic: Option<&TopicDescription>,
        is_full: bool,
    ) -> FetchedGroups {
        let listed = self.ok_or_record_each("groups", admin.list_groups().await).into_values().flatten();
        let listed: BTreeMap<_, _> = listed.map(|group| (group.group_id.clone(), group)).collect_ordered();
        let has_all_leaders =
            topic.is_none_or(|topic| topic.partitions.iter().all(|partition| partition.leader.is_some()));

        // Also send OffsetFetch for groups that are not advancing, because a hanging transaction in the
        // offsets topic hides every commit after it.
        let lag = self.lag.get();
        let is_moving = |name: &String| {
            lag.groups.get(name).is_some_and(|group| {
                group.seen_at == lag.time
                    && group.pairs.values().all(|pair| pair.verdict.lag <= 0 || pair.last().time == lag.time)
            })
        };
        let (share_groups, mut names): (Vec<_>, Vec<_>) =
            listed.keys().partition(|name| listed[*name].group_type == "share");
        names.retain(|name| is_full || !log.is_following() || !is_moving(name));

        let mut offsets = BTreeMap::new();
        for chunk in names.chunks(GROUPS_PER_REQUEST) {
            offsets.extend(self.ok_or_record_each("offsets", admin.group_offsets(chunk).await));
        }
        let mut queues = BTreeMap::new();
        for chunk in share_groups.chunks(GROUPS_PER_REQUEST) {
            let names = chunk.iter().copied().cloned().collect();
            queues.extend(self.ok_or_record_each("offsets", fetch_progress(admin, names, true).await));
        }

        let commits = match topic {
            _ if !self.follows_log || listed.is_empty() => None,
            Some(topic) => self.ok_or_record("commit log", log.read(topic).await),
            None => {
                let reason = format!("the monitor is not authorized to describe {OFFSETS_TOPIC}");
                self.ok_or_record("commit log", Err(Error::Invalid(reason)))
            }
        };

        FetchedGroups {
            is_list_complete: has_all_leaders && !self.missing.contains_key("groups"),
            listed,
            offsets,
            queues,
            commits,
        }
    }

    async fn fetch_members(
        &mut self,
        admin: &Admin,
        lag: &mut ClusterLag,
        states: BTreeMap<String, String>,
        is_full: bool,
        now: i64,
    ) {
        let before = std::mem::take(&mut self.described);
        self.described = states
            .into_iter()
            .map(|(name, state)| (name.clone(), (state, lag.groups[&name].pairs.len())))
            .collect_ordered();

        let is_due = |(name, current): &(&String, &(String, usize))| {
            let (state, _) = current;
            before.get(*name) != Some(current)
                || state != "Empty" && (is_full || lag.groups[*name].status() > Status::Ok)
        };
        let names: Vec<_> = self.described.iter().filter(is_due).map(|(name, _)| name.clone()).collect();

        for chunk in names.chunks(GROUPS_PER_REQUEST) {
            for (name, described) in self.ok_or_record_each("members", admin.describe_groups(chunk).await) {
                for member in described.members.iter().filter(|_| !is_share(&described)) {
                    member
                        .assignment
                        .iter()
                        .for_each(|partition| lag.handle_assignment(now, &name, partition));
                }

                let owners = described.members.into_iter().map(|member| {
                    let member_id = label(&member.member_id).into_owned();
                    let client_id = label(&member.client_id).into_owned();
                    (Owner { member_id, client_id, host: member.host }, member.assignment)
                });
                if let Some(group) = lag.groups.get_mut(&name) {
                    group.handle_members(owners.collect(), described.state == "Stable");
                }
            }
        }
    }

    /// Fetches the timestamps of the given records.
    ///
    /// `admin` must use `read_committed` isolation. The monitor's clock is `ahead_ms` ahead of the wall
    /// clock.
    async fn probe(
        &mut self,
        admin: &Admin,
        targets: Vec<(TopicPartition, i64)>,
        ahead_ms: i64,
    ) -> BTreeMap<(TopicPartition, i64), Probe> {
        // Fetch the last stable offsets first. If a later fetch returns nothing, there is nothing to read up
        // to these offsets.
        let partitions = targets.iter().map(|(partition, _)| partition.clone());
        let stable = self.ok_or_record_each("records", admin.offsets(partitions, Position::End).await);
        let reachable = targets.into_iter().filter(|(partition, _)| stable.contains_key(partition)).collect();
        let times = self.ok_or_record("records", admin.record_times(reachable).await);

        let probe = |((partition, offset), time): ((TopicPartition, i64), Result<Option<i64>, Error>)| {
            let probe = match time {
                Ok(Some(time @ 0..)) => Probe::Time(time.saturating_add(ahead_ms)),
                Ok(Some(_)) => Probe::Time(i64::MAX),
                Ok(None) if stable[&partition] > offset => Probe::NothingBefore(stable[&partition]),
                Ok(None) => Probe::OpenTransaction,
                // Retention has deleted the record. Make the next round fetch the log start offsets.
                Err(error) if error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) => {
                    self.round_count = 0;
                    Probe::NotYet
                }
                Err(error) => self.ok_or_record("records", Err(error)).unwrap_or(Probe::Refused),
            };
            ((partition, offset), probe)
        };
        times.into_iter().flatten().map(probe).collect_ordered()
    }
}

fn topic_placements(topic: TopicDescription) -> (String, String, Vec<Placement>) {
    let placements = topic.partitions.iter().map(|partition| Placement {
        leader: partition.leader,
        is_preferred: partition.leader.as_ref() == partition.replicas.first(),
        replica_count: partition.replicas.len() as u16,
        in_sync_count: partition.isr.len() as u16,
    });
    (topic.name, topic.id, placements.collect())
}
