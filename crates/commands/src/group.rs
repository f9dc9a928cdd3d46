//! `klamm group`. The lag in seconds is the age of the oldest record that a member could take. For a share
//! group, the start offset takes the place of the committed offset.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clap::{ArgGroup, Args, Subcommand};
use klamm_admin::groups::{self, add_assigned, fetch_progress, is_share, offsets_of, set_positions};
use klamm_admin::offsets::{ResetTarget, fetch_bounds, new_offsets, plan_reset};
use klamm_admin::progress::{self, Progress, total_lag};
use klamm_client::admin::{GroupDescription, GroupMember};
use klamm_client::{Admin, Error, ErrorCode, Partitions, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::redrive::Redrive;
use crate::scheduled;
use crate::streams::application::check_has_no_state;
use crate::support::exit::{format_error, usage_error};
use crate::support::report::{counted, printable, row, to_strings};
use crate::support::session::{Consent, Selection, Session, partitions_of, read_text};
use crate::support::spec::{self, OffsetSpec};
use crate::support::{monitor, offsets_file};

#[derive(Subcommand)]
pub enum GroupCommand {
    /// List groups, with their lag in records and in seconds.
    List(Filter),
    /// Show the lag and the assigned member of each partition of a group.
    Describe {
        /// The groups to describe [default: all]
        #[arg(value_name = "GROUP")]
        groups: Vec<String>,
        #[command(flatten)]
        filter: Filter,
        /// Show one line per member instead.
        #[arg(long)]
        members: bool,
    },
    /// Print a group's offsets as TOPIC,PARTITION,OFFSET lines, which `reset --from-file` can read.
    Export {
        group: String,
        /// Export only the offsets of this topic.
        #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
        topics: Vec<Selection>,
    },
    /// Reset the offsets of a group that has no active members. Shows the plan first.
    Reset(Reset),
    /// Send a share group's new dead letters back to their topics. Shows the plan first.
    Redrive(Redrive),
    /// Delete groups that have no active members, or some of their offsets.
    Delete {
        #[arg(value_name = "GROUP", required = true)]
        groups: Vec<String>,
        /// Delete only the offsets of this topic.
        #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
        topics: Vec<Selection>,
        /// Go ahead even if the group is a streams application, whose state then counts records twice.
        #[arg(long)]
        keep_state: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
pub struct Filter {
    /// Show only groups of these types.
    #[arg(long = "type", value_name = "TYPE", value_delimiter = ',', ignore_case = true, value_parser = ["classic", "consumer", "share", "streams"])]
    types: Vec<String>,
    /// Show only groups in these states.
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',', ignore_case = true, value_parser = STATES)]
    states: Vec<String>,
    /// Also show each group's status, read from the HTTP port of `klamm serve` or `klamm console` [default:
    /// klamm.monitor in the context]
    #[arg(long, value_name = "URL")]
    monitor: Option<String>,
}

const STATES: [&str; 8] = [
    "Stable",
    "Empty",
    "PreparingRebalance",
    "CompletingRebalance",
    "Assigning",
    "Reconciling",
    "NotReady",
    "Dead",
];

#[derive(Args)]
#[command(group = ArgGroup::new("goal").required(true))]
pub struct Reset {
    group: String,
    /// The new position: beginning, end, an offset, -N (before the end) or @TIME.
    #[arg(long, value_name = "SPEC", allow_hyphen_values = true, group = "goal")]
    to: Option<OffsetSpec>,
    /// Move the offsets forward by N, or back if N is negative.
    #[arg(long, value_name = "N", allow_negative_numbers = true, group = "goal")]
    shift: Option<i64>,
    /// Read the new offsets from a file of TOPIC,PARTITION,OFFSET lines.
    #[arg(long, value_name = "FILE", group = "goal", conflicts_with = "topics")]
    from_file: Option<PathBuf>,
    /// If the group does not exist yet, create it as a share group.
    #[arg(long)]
    share: bool,
    /// The topics or partitions to reset [default: all that the group has offsets for]
    #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
    topics: Vec<Selection>,
    /// Go ahead even if the group is a streams application, whose state then counts records twice.
    #[arg(long)]
    keep_state: bool,
    #[command(flatten)]
    consent: Consent,
}

/// The table that follows the table of groups.
#[derive(Clone, Copy)]
enum Detail {
    Members,
    Partitions,
}

/// The lag of each partition, by group.
type Lags = BTreeMap<String, BTreeMap<TopicPartition, Lag>>;

#[derive(Clone, Copy, Default)]
struct Lag {
    committed: Option<i64>,
    end: Option<i64>,
    records: Option<i64>,
    seconds: Option<i64>,
    /// The part of `records` that is waiting for a retry.
    waiting: i64,
    /// The records that were deleted before the group had finished them.
    deleted: i64,
    oldest_due: Option<i64>,
}

pub(crate) async fn run(command: GroupCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    if let GroupCommand::Delete { groups, keep_state: false, .. } = &command {
        check_has_no_state(&admin, groups).await?;
    }

    match command {
        GroupCommand::List(filter) => show(&[], &filter, None, &admin, session).await,
        GroupCommand::Describe { groups, filter, members } => {
            let detail = if members { Detail::Members } else { Detail::Partitions };
            show(&groups, &filter, Some(detail), &admin, session).await
        }
        GroupCommand::Export { group, topics } => export(&group, &topics, &admin, session).await,
        GroupCommand::Redrive(redrive) => Box::pin(redrive.run(&admin, session)).await,
        GroupCommand::Reset(reset) => reset.run(&admin, session).await,
        GroupCommand::Delete { groups, topics, consent, .. } if topics.is_empty() => {
            session.report.table(
                "plan",
                "group",
                groups.iter().filter(|_| !consent.yes).map(|group| row![group]),
            );
            if session.confirm(consent, "delete these groups and their offsets")? {
                session.report.done("deleted", admin.delete_groups(groups).await?);
            }
            Ok(())
        }
        GroupCommand::Delete { groups, topics, consent, .. } => {
            delete_offsets(groups, topics, consent, &admin, session).await
        }
    }
}

async fn delete_offsets(
    groups: Vec<String>,
    topics: Vec<Selection>,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let partitions = partitions_of(admin, &topics).await?;
    let mut share_groups = admin.describe_groups(&groups).await?.successes();
    share_groups.retain(|_, group| is_share(group));
    if topics.iter().any(|selection| !selection.partitions.is_empty())
        && let Some(group) = share_groups.keys().next()
    {
        return Err(usage_error(format!(
            "{group} is a share group, whose offsets can only be deleted for whole topics; \
             omit the partitions"
        )));
    }

    session.report.table(
        "plan",
        "group partitions",
        groups.iter().filter(|_| !consent.yes).map(|group| row![group, to_strings(&partitions)]),
    );
    if !session.confirm(consent, "delete these offsets")? {
        return Ok(());
    }

    for group in &groups {
        let action = format!("deleted the offset of {group} in");
        if share_groups.contains_key(group) {
            let topics = topics.iter().map(|selection| &selection.topic);
            session.report.done(&action, admin.delete_share_group_offsets(group, topics).await?);
        } else {
            session.report.done(&action, admin.delete_group_offsets(group, partitions.clone()).await?);
        }
    }
    Ok(())
}

impl Filter {
    fn matches(&self, group_type: &str, state: &str) -> bool {
        [(&self.types, group_type), (&self.states, state)].iter().all(|(allowed, actual)| {
            allowed.is_empty() || allowed.iter().any(|value| value.eq_ignore_ascii_case(actual))
        })
    }
}

/// Shows the named groups, or else all groups that pass the filter.
async fn show(
    names: &[String],
    filter: &Filter,
    detail: Option<Detail>,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let listed = if names.is_empty() {
        session.report.keep_successes(admin.list_groups().await?)
    } else {
        BTreeMap::new()
    };
    let listed = listed.values().flatten().map(|listing| &listing.group_id);
    let mut groups = admin.describe_groups(names.iter().chain(listed)).await?;
    groups.0.retain(|_, result| match result {
        Ok(group) => filter.matches(&group.group_type, &group.state),
        Err(error) => !names.is_empty() || error.code() != Some(ErrorCode::GROUP_ID_NOT_FOUND),
    });
    let groups = session.report.keep_successes(groups);

    let lags = lags(&groups, admin, session).await?;
    warn_of_missed_records(&lags);
    let rows = groups.iter().map(|(name, group)| {
        let records = Vec::from_iter(lags[name].values().map(|lag| lag.records));
        let seconds = lags[name].values().map(|lag| lag.seconds);
        let seconds = seconds.collect::<Option<Vec<_>>>().and_then(|seconds| seconds.into_iter().max());
        row![name, group.group_type, group.state, group.members.len(), total_lag(&records), seconds]
    });
    let mut rows = Vec::from_iter(rows);

    let mut columns = "group type state members lag lag_seconds".to_owned();
    if let Some(url) = filter.monitor.as_deref().or(session.properties.get(monitor::URL_KEY)) {
        let mut statuses = match monitor::statuses(url, admin, &session.properties).await {
            Ok(statuses) => statuses,
            Err(error) => {
                session.report.fail("the monitor", &Error::Invalid(format_error(&error)));
                BTreeMap::new()
            }
        };
        for (name, row) in groups.keys().zip(&mut rows) {
            let verdict = statuses.remove(name).unwrap_or_default();
            row.extend(row![verdict.status, verdict.reason]);
        }
        columns += " status reason";
    }
    session.report.table("groups", &columns, rows);

    match detail {
        Some(Detail::Members) => show_members(&groups, session),
        Some(Detail::Partitions) => {
            show_partitions(&groups, &lags, session);
            show_retries(&lags, session);
            let topics = lags.values().flat_map(BTreeMap::keys).map(|partition| &*partition.topic);
            scheduled::show(&Vec::from_iter(topics), admin, session).await?;
        }
        None => {}
    }
    Ok(())
}

fn warn_of_missed_records(lags: &Lags) {
    for (name, partitions) in lags {
        let beyond_end = partitions.iter().find(|(_, lag)| lag.records.is_some_and(|records| records < 0));
        if let Some((partition, &Lag { committed: Some(committed), end: Some(end), .. })) = beyond_end {
            tracing::warn!(
                "group {}, {partition}: {}",
                printable(name),
                groups::describe_beyond_end(committed, end)
            );
        }
        if let count @ 1.. = partitions.values().map(|lag| lag.deleted).sum::<i64>() {
            tracing::warn!(
                "group {}: {} deleted before being read",
                printable(name),
                counted(count, "record")
            );
        }
    }
}

fn show_members(groups: &BTreeMap<String, GroupDescription>, session: &mut Session) {
    let rows = groups.iter().flat_map(|(name, group)| {
        group.members.iter().map(move |member| {
            row![
                name,
                member.member_id,
                member.instance_id,
                member.client_id,
                member.host,
                group.assignor,
                to_strings(&member.assignment)
            ]
        })
    });
    session.report.table("members", "group member instance client host assignor partitions", rows);
}

fn show_partitions(groups: &BTreeMap<String, GroupDescription>, lags: &Lags, session: &mut Session) {
    let rows = lags
        .iter()
        .flat_map(|(name, group_lags)| group_lags.iter().map(move |entry| (name, entry)))
        .map(|(name, (topic_partition, lag))| {
            let members =
                groups[name].members.iter().filter(|member| member.assignment.contains(topic_partition));
            // A share group may have hundreds of members on one partition, so duplicates are removed.
            let distinct = |field: fn(&GroupMember) -> &str| {
                let values = Vec::from_iter(members.clone().map(field).collect_ordered::<BTreeSet<_>>());
                (!values.is_empty()).then(|| values.join(","))
            };
            row![
                name,
                *topic_partition.topic,
                topic_partition.partition,
                lag.committed,
                lag.end,
                lag.records,
                lag.seconds,
                distinct(|member| &member.client_id),
                distinct(|member| &member.host)
            ]
        });
    session.report.table(
        "partitions",
        "group topic partition committed end lag lag_seconds client host",
        rows,
    );
}

fn show_retries(lags: &Lags, session: &mut Session) {
    let rows = Vec::from_iter(lags.iter().flat_map(|(name, partitions)| {
        let waiting = partitions.iter().filter(|(_, lag)| lag.waiting > 0);
        waiting.map(move |(partition, lag)| row![name, *partition.topic, partition.partition, lag.waiting])
    }));
    if !rows.is_empty() {
        session.report.table("retries", "group topic partition waiting_for_retry", rows);
    }
}

async fn lags(
    groups: &BTreeMap<String, GroupDescription>,
    admin: &Admin,
    session: &mut Session,
) -> Result<Lags> {
    let mut progress = BTreeMap::new();
    for wants_share in [false, true] {
        let names =
            groups.iter().filter(|(_, group)| is_share(group) == wants_share).map(|(name, _)| name.clone());
        progress.append(
            &mut session.report.keep_successes(fetch_progress(admin, names.collect(), wants_share).await?),
        );
    }
    for (name, group) in groups {
        add_assigned(progress.entry(name.clone()).or_default(), group);
    }

    let partitions: Partitions = progress.values().flat_map(BTreeMap::keys).cloned().collect_ordered();
    let topics = admin.describe_topics(partitions.iter().map(|name| &*name.topic)).await?;
    let partitions = session.without_leaderless(partitions, &topics.successes());
    let (starts, ends) = tokio::try_join!(
        admin.offsets(partitions.clone(), Position::Beginning),
        admin.offsets(partitions, Position::End)
    )?;
    let starts = starts.successes();
    let ends = session.report.keep_successes(ends);

    let mut lags = Lags::new();
    let mut probes = Vec::new();
    for (name, partitions) in progress {
        let group = lags.entry(name).or_default();
        for (partition, progress) in partitions {
            let log =
                starts.get(&partition).zip(ends.get(&partition)).map(|(start, end)| *start.min(end)..*end);
            let lag = Lag::new(progress.as_ref(), log);
            probes.extend(lag.oldest_due.map(|offset| (partition.clone(), offset)));
            group.insert(partition, lag);
        }
    }

    let times = admin.record_times(probes.into_iter().collect()).await?.successes();
    for (partition, lag) in lags.values_mut().flatten() {
        let time = lag.oldest_due.map_or(Some(&None), |offset| times.get(&(partition.clone(), offset)));
        match time {
            Some(Some(time_ms @ 0..)) => lag.seconds = Some((spec::now_ms() - time_ms).max(0) / 1_000),
            // Only transaction markers and gaps can be left.
            Some(None) if lag.records >= Some(0) => {
                lag.records = Some(lag.waiting);
                lag.seconds = Some(0);
            }
            _ => {}
        }
    }
    Ok(lags)
}

impl Lag {
    fn new(progress: Option<&Progress>, log: Option<Range<i64>>) -> Self {
        let mut lag = Self { committed: progress.map(|progress| progress.offset), ..Self::default() };
        let Some(log) = log else { return lag };
        lag.end = Some(log.end);
        lag.records = progress::lag(progress, &log);
        if let Some(progress) = progress {
            lag.waiting = progress.waiting(&log);
            lag.deleted = progress.deleted(&log);
            lag.oldest_due = Some(progress.oldest_due(&log)).filter(|offset| *offset < log.end);
        }
        lag
    }
}

impl Reset {
    async fn run(self, admin: &Admin, session: &mut Session) -> Result<()> {
        let group = &self.group;
        let described = admin.describe_groups([&self.group]).await?.one();
        if let Some(other) =
            described.as_ref().ok().filter(|description| self.share && !is_share(description))
        {
            bail!("{group} is a {} group, not a share group", other.group_type);
        }
        let is_share = self.share || described.as_ref().is_ok_and(is_share);

        if !self.consent.dry_run
            && let Some(member) =
                described.ok().and_then(|description| description.members.into_iter().next())
        {
            bail!(
                "group {group} has active members, such as {:?} at {}; stop them first",
                member.client_id,
                member.host
            );
        }

        let fetch = async || fetch_progress(admin, vec![group.clone()], is_share).await?.one();
        let current = offsets_of(&fetch().await?);
        if current.is_empty() {
            tracing::warn!("group {group} has no offsets yet");
        }

        let file_offsets = self.from_file.as_ref().map(|path| read_offsets(path, group)).transpose()?;
        let partitions: Partitions = match &file_offsets {
            Some(offsets) => offsets.keys().cloned().collect_ordered(),
            None if self.topics.is_empty() => current.keys().cloned().collect_ordered(),
            None => partitions_of(admin, &self.topics).await?,
        };
        if partitions.is_empty()
            || self.shift.is_some()
                && !partitions.iter().all(|topic_partition| current.contains_key(topic_partition))
        {
            bail!(
                "group {group} has no offsets for the selected partitions; use --topic with --to to set \
                 them"
            );
        }

        let target = match (self.to, file_offsets) {
            (Some(spec), _) => spec.into(),
            (None, Some(offsets)) => ResetTarget::Offsets(offsets),
            (None, None) => ResetTarget::Shift(self.shift.unwrap_or(0)),
        };
        let bounds = fetch_bounds(admin, &partitions).await?;
        let new_offsets = new_offsets(admin, &bounds, &current, &target).await?;
        let plan = plan_reset(&bounds, &fetch().await?, &new_offsets);
        let rows = plan.0.iter().map(|(partition, change)| {
            row![group, *partition.topic, partition.partition, change.old, change.new]
        });
        session.report.table("plan", "group topic partition committed new", rows);
        if is_share && !current.is_empty() {
            tracing::warn!("{} will {}", printable(group), plan.describe());
        }

        let goes_back =
            new_offsets.iter().any(|(partition, new)| current.get(partition).is_some_and(|old| new < old));
        if goes_back && !self.keep_state {
            check_has_no_state(admin, std::slice::from_ref(group)).await?;
        }

        if session.confirm(self.consent, "set these offsets")? {
            let bounds = fetch_bounds(admin, &partitions).await?;
            if plan_reset(&bounds, &fetch().await?, &new_offsets).basis() != plan.basis() {
                bail!(
                    "group {group} has made progress since the plan, so nothing was changed; run the command again"
                );
            }
            session.report.done("reset", set_positions(admin, group, is_share, new_offsets).await?);
        }
        Ok(())
    }
}

async fn export(group: &str, topics: &[Selection], admin: &Admin, session: &mut Session) -> Result<()> {
    let is_share =
        admin.describe_groups([group]).await?.one().is_ok_and(|description| is_share(&description));
    let mut group_offsets =
        offsets_of(&fetch_progress(admin, vec![group.to_owned()], is_share).await?.one()?);
    if !topics.is_empty() {
        let selected = partitions_of(admin, topics).await?;
        group_offsets.retain(|topic_partition, _| selected.contains(topic_partition));
    }
    if group_offsets.is_empty() {
        bail!("group {group} has no offsets{}", if topics.is_empty() { "" } else { " in these topics" });
    }

    if session.report.is_json {
        let rows = group_offsets
            .iter()
            .map(|(topic_partition, offset)| row![*topic_partition.topic, topic_partition.partition, offset]);
        session.report.table("offsets", "topic partition offset", rows);
        return Ok(());
    }

    let lines: String = group_offsets
        .iter()
        .map(|(topic_partition, offset)| {
            format!("{},{},{offset}\n", topic_partition.topic, topic_partition.partition)
        })
        .collect();
    Ok(crate::support::terminal::print_stdout(lines)?)
}

fn read_offsets(path: &Path, group: &str) -> Result<BTreeMap<TopicPartition, i64>> {
    let file = offsets_file::read(&read_text(path)?, group)?;
    if let [first, ..] = file.other_lines[..] {
        let count = file.other_lines.len();
        tracing::warn!(
            "{}: skipped {count} of the rows because they belong to other groups; the first is on \
             line {first}",
            path.display()
        );
    }
    if file.offsets.is_empty() {
        return Err(usage_error(format!("{} has no offsets for group {group}", path.display())));
    }
    Ok(file.offsets)
}
