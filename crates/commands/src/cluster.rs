//! `klamm cluster`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use klamm_client::admin::{Each, Upgrade};
use klamm_client::{Admin, ErrorCode, Partitions};
use klamm_protocol::ordered::CollectOrdered;

use crate::exit::{Interrupted, interruption};
use crate::moves;
use crate::report::row;
use crate::session::{Consent, Selection, Session, key_value, partitions_of, read_text};
use crate::spec::now_ms;

#[derive(Subcommand)]
pub enum Verb {
    /// The cluster's id, its health, and its brokers with what they lead.
    Describe,
    /// The levels of features such as metadata.version.
    Features {
        #[command(subcommand)]
        set: Option<SetFeatures>,
    },
    /// The brokers' directories; with --topic the copies of its partitions.
    LogDirs {
        /// Only these brokers.
        #[arg(long = "broker", value_name = "ID", value_delimiter = ',')]
        brokers: Vec<i32>,
        /// Show its partitions.
        #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
        topics: Vec<Selection>,
    },
    /// The controllers, and how far each node has their log.
    Quorum,
    /// The requests that the brokers serve.
    ApiVersions {
        /// Only these brokers.
        #[arg(long = "broker", value_name = "ID", value_delimiter = ',')]
        brokers: Vec<i32>,
    },
    /// Let the preferred replicas lead again.
    Elect {
        /// [default: all]
        #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
        topics: Vec<Selection>,
        /// Instead, where no replica in sync lives, let another lead: records are lost.
        #[arg(long)]
        unclean: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Move partitions to other brokers; without options, show the moves under way.
    Reassign(Reassign),
    /// Forget a broker that is gone for good.
    Unregister {
        broker: i32,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Subcommand)]
pub enum SetFeatures {
    /// Raise or lower levels; most cannot be lowered again.
    Set {
        #[arg(value_name = "NAME=LEVEL", value_parser = level, required = true)]
        levels: Vec<(String, i16)>,
        #[command(flatten)]
        consent: Consent,
    },
}

fn level(text: &str) -> Result<(String, i16), &'static str> {
    key_value(text).and_then(|(name, level)| {
        Ok((name, level.parse().map_err(|_| "a level is a number, as `klamm cluster features` shows it")?))
    })
}

#[derive(Args)]
pub struct Reassign {
    /// Spread the partitions over these brokers, with few moves.
    #[arg(long = "broker", value_name = "ID", value_delimiter = ',', group = "how")]
    brokers: Vec<i32>,
    /// Or as this file says, in the JSON of kafka-reassign-partitions.
    #[arg(long, value_name = "FILE", group = "how", conflicts_with = "topics")]
    plan: Option<PathBuf>,
    /// Or take the moves under way back, and the throttles off.
    #[arg(long, group = "how")]
    cancel: bool,
    /// [default: all]
    #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
    topics: Vec<Selection>,
    /// Copy at most so many bytes a second; waits for the end, and takes the throttle off.
    #[arg(long, value_name = "BYTES", requires = "how", conflicts_with = "cancel")]
    throttle: Option<u64>,
    /// Wait until the moves are over.
    #[arg(long, requires = "how")]
    wait: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(verb: Verb, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    match verb {
        Verb::Describe => describe(&admin, session).await?,
        Verb::Features { set } => features(set, &admin, session).await?,
        Verb::LogDirs { brokers, topics } => log_dirs(&brokers, &topics, &admin, session).await?,
        Verb::Quorum => {
            let quorum = admin.describe_quorum().await?;
            session.report.table(
                "quorum",
                "leader epoch high_watermark",
                [row![quorum.leader_id, quorum.leader_epoch, quorum.high_watermark]],
            );
            let voters = quorum
                .voters
                .iter()
                .map(|it| (if it.id == quorum.leader_id { "leader" } else { "follower" }, it));
            let rows = voters.chain(quorum.observers.iter().map(|it| ("observer", it))).map(|(role, it)| {
                row![
                    it.id,
                    role,
                    it.log_end_offset,
                    (quorum.high_watermark - it.log_end_offset).max(0),
                    it.last_fetch_ms.map(|ms| (now_ms() - ms).max(0)),
                    it.directory_id,
                    it.endpoints
                ]
            });
            session.report.table("nodes", "node role end lag silent_ms directory endpoints", rows);
        }
        Verb::ApiVersions { brokers } => {
            let all = session.report.sift(only(admin.api_versions().await?, &brokers)?);
            let rows = all.iter().flat_map(|(id, apis)| {
                apis.iter().filter_map(move |api| {
                    api.served.as_ref().map(|it| row![id, api.key, api.name, it.start(), it.end()])
                })
            });
            session.report.table("apis", "broker key api min max", rows);
        }
        Verb::Elect { topics, unclean, consent } => elect(&topics, unclean, consent, &admin, session).await?,
        Verb::Reassign(reassign) => reassign.run(&admin, session).await?,
        Verb::Unregister { broker, consent } => {
            if session.may(consent, &format!("unregister broker {broker}"))? {
                admin.unregister_broker(broker).await?;
                session.report.done_one("unregistered", broker);
            }
        }
    }
    Ok(())
}

fn only<T>(mut each: Each<i32, T>, brokers: &[i32]) -> Result<Each<i32, T>> {
    brokers
        .iter()
        .try_for_each(|id| each.get(id).map(drop).with_context(|| format!("no broker {id} is alive")))?;
    each.0.retain(|id, _| brokers.is_empty() || brokers.contains(id));
    Ok(each)
}

async fn describe(admin: &Admin, session: &mut Session) -> Result<()> {
    let (cluster, topics) = tokio::try_join!(admin.describe_cluster(), admin.list_topics())?;
    let all = || topics.values().flat_map(|topic| &topic.partitions);
    let (behind, leaderless) =
        (all().filter(|it| it.isr.len() < it.replicas.len()), all().filter(|it| it.leader.is_none()));
    session.report.table(
        "cluster",
        "cluster topics partitions under_replicated unavailable",
        [row![cluster.cluster_id, topics.len(), all().count(), behind.count(), leaderless.count()]],
    );
    let rows = cluster.brokers.iter().map(|broker| {
        let (led, held) = (
            all().filter(|it| it.leader == Some(broker.id)),
            all().filter(|it| it.replicas.contains(&broker.id)),
        );
        row![broker.id, broker.host, broker.port, broker.rack, led.count(), held.count()]
    });
    session.report.table("brokers", "broker host port rack leads replicas", rows);
    Ok(())
}

async fn features(set: Option<SetFeatures>, admin: &Admin, session: &mut Session) -> Result<()> {
    let all = admin.describe_features().await?.features;
    let Some(SetFeatures::Set { levels, consent }) = set else {
        session.report.table(
            "features",
            "feature level min max",
            all.iter().map(|(name, it)| row![name, it.level, it.supported.start(), it.supported.end()]),
        );
        return Ok(());
    };
    let current = |name: &String| all.get(name).map_or(0, |it| it.level);
    let way = |(name, level): &(String, i16)| {
        (name.clone(), (*level, if *level < current(name) { Upgrade::SafeDown } else { Upgrade::Up }))
    };
    admin.dry_run().update_features(levels.iter().map(way).collect_ordered()).await?;
    session.report.table(
        "plan",
        "feature level new",
        levels.iter().map(|(name, level)| row![name, current(name), level]),
    );
    if session.may(consent, "set these levels")? {
        admin.update_features(levels.iter().map(way).collect_ordered()).await?;
        levels.iter().for_each(|(name, _)| session.report.done_one("set", name));
    }
    Ok(())
}

async fn log_dirs(brokers: &[i32], topics: &[Selection], admin: &Admin, session: &mut Session) -> Result<()> {
    let all = session.report.sift(only(admin.describe_log_dirs().await?, brokers)?);
    let dirs = all.iter().flat_map(|(id, dirs)| dirs.iter().map(move |dir| (id, dir)));
    if topics.is_empty() {
        let rows = dirs.map(|(id, it)| {
            row![
                id,
                it.path,
                it.error.is_none(),
                it.replicas.len(),
                it.replicas.values().map(|it| it.size_bytes).sum::<i64>(),
                it.usable_bytes,
                it.total_bytes
            ]
        });
        session.report.table("dirs", "broker path online replicas size_bytes free_bytes total_bytes", rows);
    } else {
        let wanted = &partitions_of(admin, topics).await?;
        let rows = dirs.flat_map(|(id, dir)| {
            dir.replicas.iter().filter(|(at, _)| wanted.contains(at)).map(move |(at, it)| {
                row![id, dir.path, *at.topic, at.partition, it.size_bytes, it.offset_lag, it.is_future]
            })
        });
        session.report.table("replicas", "broker path topic partition size_bytes lag future", rows);
    }
    Ok(())
}

async fn elect(
    topics: &[Selection],
    is_unclean: bool,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let wanted = partitions_of(admin, topics).await?;
    let all = admin
        .describe_topics(wanted.iter().map(|at| &at.topic))
        .await?
        .all()?
        .into_values()
        .flat_map(|it| it.topic_partitions().zip(it.partitions));
    let due: BTreeMap<_, _> = all
        .filter(|(at, it)| {
            wanted.contains(at)
                && (it.leader.is_none() || !is_unclean && it.leader.as_ref() != it.replicas.first())
        })
        .collect_ordered();
    session.report.table(
        "plan",
        "topic partition leader replicas isr",
        due.iter().map(|(at, it)| row![*at.topic, at.partition, it.leader, it.replicas, it.isr]),
    );
    let consent = Consent { yes: consent.yes || !is_unclean && !consent.dry_run, ..consent };
    if due.is_empty() {
        session.hint("no partition needs an election");
    } else if session.may(consent, "let replicas lead that lack records")? {
        let mut each = admin.elect_leaders(due.into_keys().collect_ordered(), is_unclean).await?;
        each.0.retain(|_, result| {
            !result.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::ELECTION_NOT_NEEDED))
        });
        session.report.done("elected a leader for", each);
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
        moving.retain(|at, _| partitions.contains(at));
        if self.plan.is_none() && self.brokers.is_empty() {
            session.report.table(
                "moves",
                "topic partition replicas adding removing",
                moving
                    .iter()
                    .map(|(at, it)| row![*at.topic, at.partition, it.replicas, it.adding, it.removing]),
            );
            if self.cancel && session.may(self.consent, "take these moves back, and the throttles off")? {
                session.report.done(
                    "cancelled",
                    admin.reassign(moving.into_keys().map(|at| (at, None)).collect_ordered()).await?,
                );
                unthrottle(admin, &partitions).await?;
            }
            return Ok(());
        }
        let mut current = moves::current(admin, &partitions).await?;
        // A partition that moves has more replicas than it is meant to.
        current.iter_mut().for_each(|(at, replicas)| {
            replicas.retain(|id| !moving.get(at).is_some_and(|it| it.adding.contains(id)))
        });
        if self.plan.is_none() {
            let alive = admin
                .describe_cluster()
                .await?
                .brokers
                .into_iter()
                .map(|it| (it.id, Ok(it.rack)))
                .collect_ordered();
            plan = moves::spread(current.clone(), &only(Each(alive), &self.brokers)?.all()?)?;
        }
        plan.retain(|at, replicas| current.get(at) != Some(replicas) || moving.contains_key(at));
        current.retain(|at, _| plan.contains_key(at));
        session.report.table(
            "plan",
            "topic partition replicas new",
            plan.iter().map(|(at, new)| row![*at.topic, at.partition, current.get(at), new]),
        );
        session.report.table(
            "dirs",
            "broker new_path partitions",
            dirs.iter().map(|((id, path), all)| row![id, path, crate::report::texts(all)]),
        );
        if self.consent.dry_run {
            moves::check(admin, &plan, &dirs).await?;
        }
        if plan.is_empty() && dirs.is_empty() {
            session.hint("all is where it is meant to be");
        } else if session.may(self.consent, "move these partitions")? {
            self.execute(&current, plan, dirs, admin, session).await?;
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
        if let Some(rate) = self.throttle {
            moves::throttle(admin, current, &plan, rate).await?;
        }
        session.report.done(
            "moving",
            admin
                .reassign(plan.into_iter().map(|(at, replicas)| (at, Some(replicas))).collect_ordered())
                .await?,
        );
        let _ = session.report.show();
        // A broker moves between its directories only what it has.
        if self.wait || self.throttle.is_some() || !dirs.is_empty() {
            wait_for_moves(admin, current, session).await?;
        }
        for ((broker, path), partitions) in dirs {
            session.report.done(
                &format!("moving into {path} of broker {broker}:"),
                admin.move_to_log_dir(broker, &path, partitions).await?,
            );
        }
        if self.throttle.is_some() {
            unthrottle(admin, &current.keys().cloned().collect_ordered()).await
        } else {
            Ok(())
        }
    }
}

async fn wait_for_moves(admin: &Admin, moved: &moves::Plan, session: &Session) -> Result<()> {
    let progress = session.progress("partitions moved");
    progress.set_total(moved.len() as u64);
    loop {
        let left_count = admin.list_reassignments().await?.keys().filter(|at| moved.contains_key(at)).count();
        if left_count == 0 {
            return Ok(());
        }
        progress.set((moved.len() - left_count) as u64);
        if tokio::time::timeout(Duration::from_millis(200), interruption()).await.is_ok() {
            return Err(Interrupted)
                .context("the moves go on; when they are over, --cancel takes a throttle off");
        }
    }
}

async fn unthrottle(admin: &Admin, partitions: &Partitions) -> Result<()> {
    if admin.list_reassignments().await?.is_empty() {
        return moves::unthrottle(admin, partitions).await;
    }
    tracing::warn!(
        "other partitions are moving, so the throttles stay; when they are done, --cancel takes them off"
    );
    Ok(())
}
