//! `klamm mirror`, which copies another cluster. The usual connection options name the target.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use klamm_client::{Properties, TopicPartition};
use klamm_mirror::{Clusters, GroupCopier, Mirror, PartitionStatus, Progress, Selection, survey};
use regex::Regex;
use tokio::time::Instant;

use crate::contexts::context_properties;
use crate::exit::{interruption, usage_error};
use crate::report::{abbreviate, row};
use crate::session::{Session, anchored};
use crate::spec;

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm mirror run --from kafka:9092 -b klamm:9092       copy everything, and keep following
  klamm mirror status --from kafka:9092 -b klamm:9092    show what remains
  klamm mirror finish --from kafka:9092 -b klamm:9092    check that clients can switch over";

/// How many names an error message lists.
const NAMES_MAX: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Statuses = BTreeMap<TopicPartition, PartitionStatus>;

#[derive(Subcommand)]
pub enum MirrorCommand {
    /// Copy topics, their settings and group offsets, and follow their changes until interrupted.
    Run {
        #[command(flatten)]
        source: Source,
        /// Also add the source's ACLs to the target.
        #[arg(long)]
        acls: bool,
    },
    /// Show each topic's lag. The exit code is 1 if a partition has diverged or is not available.
    Status(Source),
    /// Wait until the source is idle and completely copied, and copy the group offsets a last time.
    Finish {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: FinishOptions,
    },
}

#[derive(Args)]
pub struct FinishOptions {
    /// How long the source must have had no writes and no commits.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = spec::duration)]
    idle: Duration,
    /// How long to wait for that.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = spec::duration)]
    wait: Duration,
    /// Which offsets a group gets if it is ahead on the target, or has members there [default: fail and name it]
    #[arg(long, value_name = "SIDE")]
    prefer: Option<Side>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Side {
    Source,
    Target,
}

#[derive(Args)]
pub struct Source {
    /// The brokers of the cluster to copy.
    #[arg(long, value_name = "HOST:PORT", required_unless_present_any = ["from_config", "from_context"])]
    from: Option<String>,
    /// A client.properties file for that cluster.
    #[arg(long, value_name = "FILE")]
    from_config: Option<PathBuf>,
    /// A saved context for that cluster.
    #[arg(long, value_name = "NAME")]
    from_context: Option<String>,
    /// Copy only the topics whose whole name matches this regular expression.
    #[arg(long, value_name = "PATTERN", default_value = ".*", value_parser = anchored)]
    topics: Regex,
    /// Copy only the offsets of the groups whose whole name matches this regular expression.
    #[arg(long, value_name = "PATTERN", default_value = ".*", value_parser = anchored)]
    groups: Regex,
}

pub(crate) async fn run(command: MirrorCommand, session: &mut Session) -> Result<()> {
    match command {
        MirrorCommand::Run { source, acls } => {
            let mirror = Mirror::start(source.connect(acls, session).await?).await?;
            tokio::select! {
                () = follow(mirror, session) => {}
                () = interruption() => {}
            }
            Ok(())
        }
        MirrorCommand::Status(source) => {
            let statuses = survey(&source.connect(false, session).await?).await?;
            show(&statuses, session)
        }
        MirrorCommand::Finish { source, options } => {
            finish(&source.connect(false, session).await?, &options, session).await
        }
    }
}

impl Source {
    async fn connect(self, has_acls: bool, session: &Session) -> Result<Clusters> {
        let mut source = Properties::new().set("default.api.timeout.ms", 15_000);
        if let Some(name) = &self.from_context {
            source = source.and(&context_properties(name)?);
        }
        if let Some(path) = &self.from_config {
            source = source.and(&Properties::from_file(path)?);
        }
        if let Some(address) = &self.from {
            source = source.set("bootstrap.servers", address);
        }
        if source.get("bootstrap.servers").is_none() {
            return Err(usage_error("the source has no bootstrap.servers; pass --from HOST:PORT"));
        }
        let selection = Selection { topics: self.topics, groups: self.groups, has_acls };
        Ok(Clusters::connect((&source).into(), (&session.properties).into(), selection).await?)
    }
}

async fn follow(mut mirror: Mirror, session: &Session) {
    session.hint(
        "The mirror is running. Stop it with Ctrl-C; it continues where it was when you start it again.",
    );
    let mut previous = None;
    loop {
        let started = Instant::now();
        let progress = mirror.run_round().await;
        if previous.replace(progress) != Some(progress) {
            let Progress { copying, stopped, lag, bytes } = progress;
            let rate = bytes as f64 / 1e6 / started.elapsed().as_secs_f64();
            session.hint(format_args!("copying {copying} partitions at {rate:.1} MB/s, {lag} offsets behind; {stopped} not being copied"));
        }
    }
}

/// Shows one row for each topic, and fails if a partition has a problem.
fn show(statuses: &Statuses, session: &mut Session) -> Result<()> {
    let mut topics: BTreeMap<&str, (usize, i64)> = BTreeMap::new();
    for (partition, status) in statuses {
        let (count, lag) = topics.entry(&partition.topic).or_default();
        *count += 1;
        *lag += status.lag();
    }
    ensure!(!topics.is_empty(), "no topic of the source matches");
    session.report.table(
        "topics",
        "topic partitions lag",
        topics.iter().map(|(topic, (count, lag))| row![topic, count, lag]),
    );
    let problems: Vec<_> = statuses
        .iter()
        .filter_map(|(partition, it)| Some(row![partition.to_string(), it.problem.as_ref()?]))
        .collect();
    let shortened = partitions_where(statuses, |_, it| it.target_start > it.source_start);
    if !shortened.is_empty() {
        tracing::warn!(
            "the target has deleted old records that the source still has: {}",
            abbreviate(&shortened, NAMES_MAX)
        );
    }
    let count = problems.len();
    session.report.table("problems", "partition problem", problems);
    ensure!(count == 0, "{count} of {} partitions are not being copied", statuses.len());
    Ok(())
}

async fn finish(clusters: &Clusters, options: &FinishOptions, session: &mut Session) -> Result<()> {
    let mut groups =
        if options.prefer == Some(Side::Source) { GroupCopier::rewinding() } else { GroupCopier::default() };
    let mut statuses = survey(clusters).await?;
    let mut active_at = Instant::now();
    let deadline = active_at + options.wait.max(options.idle);
    let mut activity = String::new();
    let differing = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let previous = std::mem::replace(&mut statuses, survey(clusters).await?);
        if statuses.values().any(|status| status.has_diverged) {
            return show(&statuses, session);
        }
        let ready = statuses.iter().filter(|(_, status)| status.problem.is_none());
        let ends = ready.map(|(partition, status)| (partition.clone(), status.target_end)).collect();
        let unsettled = groups.copy(clusters, &ends).await.context("cannot copy the group offsets")?;
        let written = partitions_where(&statuses, |partition, it| {
            previous.get(partition).is_none_or(|old| old.source_end != it.source_end)
        });
        let now = Instant::now();
        if !written.is_empty() || !unsettled.reading.is_empty() {
            active_at = now;
            activity = describe_activity(&written, &unsettled.reading);
        }
        let behind =
            partitions_where(&statuses, |_, it| it.problem.is_some() || it.target_end != it.source_end);
        let is_idle = now > active_at && now - active_at >= options.idle;
        if is_idle && behind.is_empty() {
            break unsettled.differing;
        }
        if now >= deadline {
            let shown = show(&statuses, session);
            ensure!(is_idle, "{activity}");
            shown?;
            // The copy stops at an open transaction, so its partition is always among those that are behind.
            let open = clusters.open_transactions(behind.clone()).await?;
            ensure!(
                open.is_empty(),
                "transactions are still open on the source: {}",
                abbreviate(&open, NAMES_MAX)
            );
            bail!(
                "these partitions are still behind; check that `klamm mirror run` is running: {}",
                abbreviate(&behind, NAMES_MAX)
            );
        }
    };
    show(&statuses, session)?;
    ensure!(
        differing.is_empty() || options.prefer == Some(Side::Target),
        "these groups have other offsets on the target: {}. To keep those, pass --prefer target. To overwrite them, stop the \
         groups' members there and pass --prefer source",
        abbreviate(&differing, NAMES_MAX)
    );
    session.report.done_one("finished:", "stop `klamm mirror run`, and point the clients at the target");
    Ok(())
}

fn describe_activity(written: &[TopicPartition], reading: &[String]) -> String {
    let writers = (!written.is_empty())
        .then(|| format!("producers are still writing to the source: {}", abbreviate(written, NAMES_MAX)));
    let readers = (!reading.is_empty())
        .then(|| format!("groups are still reading from the source: {}", abbreviate(reading, NAMES_MAX)));
    writers.into_iter().chain(readers).collect::<Vec<_>>().join("; ")
}

fn partitions_where(
    statuses: &Statuses,
    test: impl Fn(&TopicPartition, &PartitionStatus) -> bool,
) -> Vec<TopicPartition> {
    statuses
        .iter()
        .filter(|(partition, status)| test(partition, status))
        .map(|(partition, _)| partition.clone())
        .collect()
}
