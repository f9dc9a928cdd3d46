//! `klamm cluster`.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use klamm_client::admin::{AdminResults, Reassignment, Upgrade};
use klamm_client::{Admin, ErrorCode, Partitions, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::operations::controller::{self, ControllerCommand};
use crate::operations::mover::MoveOptions;
use crate::operations::throttle::parse_rate;
use crate::operations::verify::Verify;
use crate::operations::{election, health, nodes, placement};
use crate::support::exit::{Interrupted, interruption};
use crate::support::moves::{self, DeleteRates};
use crate::support::report::row;
use crate::support::session::{Consent, Selection, Session, key_value, partitions_of, read_text};
use crate::support::spec::{InvalidValue, now_ms};

#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Show the cluster ID, partition health, and each broker's leader and replica counts.
    Describe,
    /// Check the quorum, the brokers and the partitions. Exits with 1 if there is a problem.
    Health {
        /// Wait until the cluster is healthy.
        #[arg(long)]
        wait: bool,
    },
    /// Check that the cluster stays available without a node. Exits with 1 if it would not.
    CanStop {
        node: i32,
        /// Wait until the node can stop.
        #[arg(long)]
        wait: bool,
        /// Accept the downtime of partitions and quorums that are too small to ever do without the node.
        #[arg(long)]
        allow_downtime: bool,
    },
    /// Compare the committed contents of all replicas. Exits with 1 unless they are equal.
    Verify(Verify),
    /// Even out replicas, bytes, leaders and disks, and replicate the internal topics. Run it again to resume.
    Balance {
        #[command(flatten)]
        options: MoveOptions,
        #[command(flatten)]
        consent: Consent,
    },
    /// Move all replicas off brokers, and keep new ones off them. Run it again to resume.
    Drain {
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<i32>,
        /// Let the brokers receive replicas again.
        #[arg(long, conflicts_with = "MoveOptions")]
        undo: bool,
        #[command(flatten)]
        options: MoveOptions,
        #[command(flatten)]
        consent: Consent,
    },
    /// Drain a node and remove it from the cluster. Run it again to resume.
    Decommission {
        node: i32,
        #[command(flatten)]
        options: MoveOptions,
        #[command(flatten)]
        consent: Consent,
    },
    /// Add or remove a voter of the controller quorum.
    #[command(subcommand)]
    Controller(ControllerCommand),
    /// Show or change the levels of features such as metadata.version.
    Features {
        #[command(subcommand)]
        set: Option<SetFeatures>,
    },
    /// Show the brokers' log directories, or with --topic the replicas of that topic.
    LogDirs {
        /// Show only these brokers.
        #[arg(long = "broker", value_name = "ID", value_delimiter = ',')]
        brokers: Vec<i32>,
        /// Show the replicas of this topic.
        #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
        topics: Vec<Selection>,
    },
    /// Show the controller quorum and how far each node has replicated the metadata log.
    Quorum,
    /// Show the APIs and versions that each broker supports.
    ApiVersions {
        /// Show only these brokers.
        #[arg(long = "broker", value_name = "ID", value_delimiter = ',')]
        brokers: Vec<i32>,
    },
    /// Move leadership back to the preferred replicas.
    Elect {
        /// The topics or partitions to elect leaders for [default: all]
        #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
        topics: Vec<Selection>,
        /// Instead, elect the most complete replica of partitions that have no live in-sync replica. This loses
        /// records.
        #[arg(long)]
        unclean: bool,
        /// Recreate a partition on live brokers if all of its own are down. This loses all its records.
        #[arg(long, requires = "unclean")]
        recreate_lost: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Reassign partitions to other brokers. Without options, show the reassignments in progress.
    Reassign(Reassign),
    /// Unregister a broker that has been removed permanently.
    Unregister {
        broker: i32,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Subcommand)]
pub enum SetFeatures {
    /// Upgrade or downgrade feature levels. Most upgrades cannot be undone.
    Set {
        #[arg(value_name = "NAME=LEVEL", value_parser = parse_feature_level, required = true)]
        levels: Vec<(String, i16)>,
        #[command(flatten)]
        consent: Consent,
    },
}

fn parse_feature_level(text: &str) -> Result<(String, i16), InvalidValue> {
    let (name, level) = key_value(text)?;
    let level = level.parse().map_err(|_| InvalidValue::FeatureLevel)?;
    Ok((name, level))
}

#[derive(Args)]
pub struct Reassign {
    /// Spread the partitions over these brokers, moving few replicas.
    #[arg(long = "broker", value_name = "ID", value_delimiter = ',', group = "how")]
    brokers: Vec<i32>,
    /// Apply the plan in FILE, which uses the JSON format of kafka-reassign-partitions.
    #[arg(long, value_name = "FILE", group = "how", conflicts_with = "topics")]
    plan: Option<PathBuf>,
    /// Cancel the reassignments in progress and remove the throttles.
    #[arg(long, group = "how")]
    cancel: bool,
    /// The topics or partitions to reassign [default: all]
    #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
    topics: Vec<Selection>,
    /// Limit replication to this many bytes per second, such as 50MiB. Waits for the reassignment to finish and then
    /// removes the throttle.
    #[arg(long, value_name = "RATE", value_parser = parse_rate, requires = "how", conflicts_with = "cancel")]
    throttle: Option<NonZeroU64>,
    /// Wait until the reassignment has finished.
    #[arg(long, requires = "how")]
    wait: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(command: ClusterCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    match command {
        ClusterCommand::Describe => describe(&admin, session).await?,
        ClusterCommand::Health { wait } => health::health(wait, &admin, session).await?,
        ClusterCommand::CanStop { node, wait, allow_downtime } => {
            health::can_stop(node, wait, allow_downtime, &admin, session).await?
        }
        ClusterCommand::Verify(verify) => Box::pin(verify.run(&admin, session)).await?,
        ClusterCommand::Balance { options, consent } => {
            Box::pin(placement::balance(&options, consent, &admin, session)).await?
        }
        ClusterCommand::Drain { nodes, undo: true, consent, .. } => {
            nodes::undo_drain(&nodes, consent, &admin, session).await?
        }
        ClusterCommand::Drain { nodes, options, consent, .. } => {
            Box::pin(nodes::drain(&nodes, &options, consent, &admin, session)).await?
        }
        ClusterCommand::Decommission { node, options, consent } => {
            Box::pin(nodes::decommission(node, &options, consent, &admin, session)).await?
        }
        ClusterCommand::Controller(command) => controller::run(command, &admin, session).await?,
        ClusterCommand::Features { set } => features(set, &admin, session).await?,
        ClusterCommand::LogDirs { brokers, topics } => log_dirs(&brokers, &topics, &admin, session).await?,
        ClusterCommand::Quorum => quorum(&admin, session).await?,
        ClusterCommand::ApiVersions { brokers } => {
            let apis_by_broker =
                session.report.keep_successes(filter_brokers(admin.api_versions().await?, &brokers)?);
            let rows = apis_by_broker.iter().flat_map(|(id, apis)| {
                apis.iter().filter_map(move |api| {
                    api.served
                        .as_ref()
                        .map(|versions| row![id, api.key, api.name, versions.start(), versions.end()])
                })
            });
            session.report.table("apis", "broker key api min max", rows);
        }
        ClusterCommand::Elect { topics, unclean: true, recreate_lost, consent } => {
            Box::pin(election::elect_unclean(&topics, recreate_lost, consent, &admin, session)).await?
        }
        ClusterCommand::Elect { topics, consent, .. } => {
            elect_preferred(&topics, consent, &admin, session).await?
        }
        ClusterCommand::Reassign(reassign) => reassign.run(&admin, session).await?,
        ClusterCommand::Unregister { broker, consent } => {
            if session.confirm(consent, &format!("unregister broker {broker}"))? {
                admin.unregister_broker(broker).await?;
                session.report.done_one("unregistered", broker);
            }
        }
    }
    Ok(())
}

fn filter_brokers<T>(mut results: AdminResults<i32, T>, brokers: &[i32]) -> Result<AdminResults<i32, T>> {
    brokers.iter().try_for_each(|id| {
        results.get(id).map(drop).with_context(|| format!("broker {id} does not exist or is not alive"))
    })?;
    results.0.retain(|id, _| brokers.is_empty() || brokers.contains(id));
    Ok(results)
}

async fn describe(admin: &Admin, session: &mut Session) -> Result<()> {
    let (cluster, topics) = tokio::try_join!(admin.describe_cluster(), admin.list_topics())?;
    let partitions = || topics.values().flat_map(|topic| &topic.partitions);

    let under_replicated = partitions().filter(|partition| partition.isr.len() < partition.replicas.len());
    let leaderless = partitions().filter(|partition| partition.leader.is_none());
    session.report.table(
        "cluster",
        "cluster topics partitions under_replicated unavailable",
        [row![
            cluster.cluster_id,
            topics.len(),
            partitions().count(),
            under_replicated.count(),
            leaderless.count()
        ]],
    );

    let rows = cluster.brokers.iter().map(|broker| {
        let led = partitions().filter(|partition| partition.leader == Some(broker.id));
        let hosted = partitions().filter(|partition| partition.replicas.contains(&broker.id));
        row![broker.id, broker.host, broker.port, broker.rack, led.count(), hosted.count()]
    });
    session.report.table("brokers", "broker host port rack leads replicas", rows);
    Ok(())
}

async fn quorum(admin: &Admin, session: &mut Session) -> Result<()> {
    let quorum = admin.describe_quorum().await?;
    let summary = row![quorum.leader_id, quorum.leader_epoch, quorum.high_watermark];
    session.report.table("quorum", "leader epoch high_watermark", [summary]);

    let voters = quorum
        .voters
        .iter()
        .map(|node| (if node.id == quorum.leader_id { "leader" } else { "follower" }, node));
    let observers = quorum.observers.iter().map(|node| ("observer", node));
    let rows = voters.chain(observers).map(|(role, node)| {
        let lag = (quorum.high_watermark - node.log_end_offset).max(0);
        let silent_ms = node.last_fetch_ms.map(|ms| (now_ms() - ms).max(0));
        row![node.id, role, node.log_end_offset, lag, silent_ms, node.directory_id, node.endpoints]
    });
    session.report.table("nodes", "node role end lag silent_ms directory endpoints", rows);
    Ok(())
}

async fn features(set: Option<SetFeatures>, admin: &Admin, session: &mut Session) -> Result<()> {
    let features = admin.describe_features().await?.features;
    let Some(SetFeatures::Set { levels, consent }) = set else {
        session.report.table(
            "features",
            "feature level min max",
            features.iter().map(|(name, feature)| {
                row![name, feature.level, feature.supported.start(), feature.supported.end()]
            }),
        );
        return Ok(());
    };

    let current = |name: &String| features.get(name).map_or(0, |feature| feature.level);
    let to_update = |(name, level): &(String, i16)| {
        (name.clone(), (*level, if *level < current(name) { Upgrade::SafeDown } else { Upgrade::Up }))
    };
    admin.dry_run().update_features(levels.iter().map(to_update).collect_ordered()).await?;

    session.report.table(
        "plan",
        "feature level new",
        levels.iter().map(|(name, level)| row![name, current(name), level]),
    );

    if session.confirm(consent, "set these feature levels")? {
        admin.update_features(levels.iter().map(to_update).collect_ordered()).await?;
        for (name, _) in &levels {
            session.report.done_one("set", name);
        }
    }
    Ok(())
}

async fn log_dirs(brokers: &[i32], topics: &[Selection], admin: &Admin, session: &mut Session) -> Result<()> {
    let dirs_by_broker =
        session.report.keep_successes(filter_brokers(admin.describe_log_dirs().await?, brokers)?);
    let dirs = dirs_by_broker.iter().flat_map(|(id, dirs)| dirs.iter().map(move |dir| (id, dir)));

    if topics.is_empty() {
        let rows = dirs.map(|(id, dir)| {
            row![
                id,
                dir.path,
                dir.error.is_none(),
                dir.replicas.len(),
                dir.replicas.values().map(|replica| replica.size_bytes).sum::<i64>(),
                dir.usable_bytes,
                dir.total_bytes
            ]
        });
        session.report.table("dirs", "broker path online replicas size_bytes free_bytes total_bytes", rows);
    } else {
        let selected = &partitions_of(admin, topics).await?;
        let rows = dirs.flat_map(|(id, dir)| {
            dir.replicas.iter().filter(|(topic_partition, _)| selected.contains(topic_partition)).map(
                move |(topic_partition, replica)| {
                    row![
                        id,
                        dir.path,
                        *topic_partition.topic,
                        topic_partition.partition,
                        replica.size_bytes,
                        replica.offset_lag,
                        replica.is_future
                    ]
                },
            )
        });
        session.report.table("replicas", "broker path topic partition size_bytes lag future", rows);
    }
    Ok(())
}

async fn elect_preferred(
    topics: &[Selection],
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let selected = partitions_of(admin, topics).await?;
    let partitions = admin
        .describe_topics(selected.iter().map(|topic_partition| &topic_partition.topic))
        .await?
        .all()?
        .into_values()
        .flat_map(|topic| topic.topic_partitions().zip(topic.partitions));
    let candidates: BTreeMap<_, _> = partitions
        .filter(|(topic_partition, partition)| {
            selected.contains(topic_partition) && partition.leader.as_ref() != partition.replicas.first()
        })
        .collect_ordered();

    session.report.table(
        "plan",
        "topic partition leader replicas isr",
        candidates.iter().map(|(topic_partition, partition)| {
            row![
                *topic_partition.topic,
                topic_partition.partition,
                partition.leader,
                partition.replicas,
                partition.isr
            ]
        }),
    );

    // Only an unclean election asks for confirmation.
    let consent = Consent { yes: consent.yes || !consent.dry_run, ..consent };
    if candidates.is_empty() {
        session.note("no partition needs an election");
    } else if session.confirm(consent, "elect the preferred replicas")? {
        let mut results = admin.elect_leaders(candidates.into_keys().collect_ordered(), false).await?;
        results.0.retain(|_, result| {
            !result.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::ELECTION_NOT_NEEDED))
        });
        session.report.done("elected a leader for", results);
    }
    Ok(())
}

impl Reassign {
    async fn run(self, admin: &Admin, session: &mut Session) -> Result<()> {
        let (mut plan, dirs) =
            self.plan.as_ref().map(|path| moves::parse(&read_text(path)?)).transpose()?.unwrap_or_default();
        let partitions = if self.plan.is_some() {
            plan.keys().cloned().collect_ordered()
        } else {
            partitions_of(admin, &self.topics).await?
        };

        let mut moving = admin.list_reassignments().await?;
        moving.retain(|topic_partition, _| partitions.contains(topic_partition));
        if self.plan.is_none() && self.brokers.is_empty() {
            return self.show_or_cancel(moving, &partitions, admin, session).await;
        }

        let mut current = moves::current(admin, &partitions).await?;
        // During a reassignment, the replica list also contains the replicas that are being added.
        for (topic_partition, replicas) in &mut current {
            replicas.retain(|id| {
                !moving.get(topic_partition).is_some_and(|reassignment| reassignment.adding.contains(id))
            });
        }

        if self.plan.is_none() {
            let alive = admin
                .describe_cluster()
                .await?
                .brokers
                .into_iter()
                .map(|broker| (broker.id, Ok(broker.rack)))
                .collect_ordered();
            plan =
                moves::spread(current.clone(), &filter_brokers(AdminResults(alive), &self.brokers)?.all()?)?;
        }

        plan.retain(|topic_partition, replicas| {
            current.get(topic_partition) != Some(replicas) || moving.contains_key(topic_partition)
        });
        current.retain(|topic_partition, _| plan.contains_key(topic_partition));

        session.report.table(
            "plan",
            "topic partition replicas new",
            plan.iter().map(|(topic_partition, new)| {
                row![*topic_partition.topic, topic_partition.partition, current.get(topic_partition), new]
            }),
        );
        session.report.table(
            "dirs",
            "broker new_path partitions",
            dirs.iter().map(|((id, path), partitions)| {
                row![id, path, crate::support::report::to_strings(partitions)]
            }),
        );

        if self.consent.dry_run {
            moves::check(admin, &plan, &dirs).await?;
        }
        if plan.is_empty() && dirs.is_empty() {
            session.hint("all partitions are already assigned as planned");
        } else if session.confirm(self.consent, "reassign these partitions")? {
            self.execute(&current, plan, dirs, admin, session).await?;
        }
        Ok(())
    }

    async fn show_or_cancel(
        &self,
        moving: BTreeMap<TopicPartition, Reassignment>,
        partitions: &Partitions,
        admin: &Admin,
        session: &mut Session,
    ) -> Result<()> {
        let rows = moving.iter().map(|(name, Reassignment { replicas, adding, removing, .. })| {
            row![*name.topic, name.partition, replicas, adding, removing]
        });
        session.report.table("moves", "topic partition replicas adding removing", rows);

        if self.cancel
            && session.confirm(self.consent, "cancel these reassignments and remove the throttles")?
        {
            let cancellations = moving.into_keys().map(|name| (name, None)).collect_ordered();
            session.report.done("cancelled", admin.reassign(cancellations).await?);
            moves::unthrottle(admin, partitions, Default::default(), DeleteRates::IfListsChange).await?;
        }
        Ok(())
    }

    async fn execute(
        &self,
        current: &moves::Plan,
        plan: moves::Plan,
        dirs: moves::Dirs,
        admin: &Admin,
        session: &mut Session,
    ) -> Result<()> {
        let replaced_rates = match self.throttle {
            Some(rate) => Some(moves::throttle(admin, current, &plan, rate.get()).await?),
            None => None,
        };

        moves::announce_dirs(admin, current, &dirs).await;
        let targets = plan.into_iter().map(|(name, replicas)| (name, Some(replicas))).collect_ordered();
        session.report.done("moving", admin.reassign(targets).await?);
        let _ = session.report.show();

        // A broker can move a replica between its log directories only once it hosts that replica.
        if self.wait || self.throttle.is_some() || !dirs.is_empty() {
            wait_for_moves(admin, current, session).await?;
        }
        for ((broker, path), partitions) in dirs {
            session.report.done(
                &format!("moving to {path} on broker {broker}:"),
                admin.move_to_log_dir(broker, &path, partitions).await?,
            );
        }

        if let Some(replaced) = replaced_rates {
            let partitions = current.keys().cloned().collect_ordered();
            moves::unthrottle(admin, &partitions, replaced, DeleteRates::Always).await?;
        }
        Ok(())
    }
}

async fn wait_for_moves(admin: &Admin, moved: &moves::Plan, session: &Session) -> Result<()> {
    let progress = session.progress("partitions moved");
    progress.set_total(moved.len() as u64);
    loop {
        let remaining_count = admin
            .list_reassignments()
            .await?
            .keys()
            .filter(|topic_partition| moved.contains_key(topic_partition))
            .count();
        if remaining_count == 0 {
            return Ok(());
        }

        progress.set((moved.len() - remaining_count) as u64);
        if tokio::time::timeout(Duration::from_millis(200), interruption()).await.is_ok() {
            return Err(Interrupted).context(
                "the reassignment continues; once it has finished, use --cancel to remove any throttle",
            );
        }
    }
}
