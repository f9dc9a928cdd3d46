//! `kafka-reassign-partitions`. Unlike Kafka's tool, which reassigns every replica at random, `--generate`
//! proposes a plan with few moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use klamm_client::admin::{AdminResults, ConfigChange, ConfigKind, ConfigResource, LogDir};
use klamm_client::{Admin, Class, Partitions, TopicPartition};
use klamm_util::ordered::{CollectOrdered, singleton};
use serde_json::json;

use super::exception::Exception;
use super::options::{Options, Syntax};
use super::print::{display_or, joined, out};
use super::{Tool, java, json};
use crate::support::moves::{self, Plan};
use crate::support::session::{Selection, partitions_of};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-reassign-partitions",
    syntax: Syntax { reaches_controllers: true, ..Syntax::new("klamm cluster reassign", GRAMMAR) },
    failure_text: Some(failure_text),
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = r#"
    --list: list the reassignments in progress
    --generate: propose a reassignment plan
    --topics-to-move-json-file FILE: the topics to plan for, as in {"topics":[{"topic":"t"}]}
    --broker-list 1,2: the brokers to assign the replicas to
    --disable-rack-aware: ignore the brokers' racks
    --execute: start the reassignments in a plan
    --verify: show the status of a plan, and remove the throttles once it has finished
    --cancel: cancel the reassignments in a plan
    --reassignment-json-file FILE: the plan
    --additional: start even if other reassignments are in progress
    --throttle BYTES: limit replication between brokers to this many bytes per second
    --replica-alter-log-dirs-throttle BYTES: limit moves between a broker's log directories to this many bytes per second
    --timeout MS: how long to wait for a move between log directories to start
    --disallow-replication-factor-change: reject a plan that changes the number of replicas
    --preserve-throttles: do not remove the throttles"#;

const DIR_THROTTLE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";

/// The partitions to move, keyed by broker and target log directory.
type DirTargets = BTreeMap<(i32, String), Partitions>;

async fn run(options: &Options) -> Result<()> {
    let action = options.exactly_one(&["list", "generate", "execute", "verify", "cancel"])?;
    options.only_with("generate", &["topics-to-move-json-file", "broker-list", "disable-rack-aware"])?;
    options.only_with(
        "execute",
        &["additional", "throttle", "replica-alter-log-dirs-throttle", "disallow-replication-factor-change"],
    )?;
    options.excludes("reassignment-json-file", &["list", "generate"])?;
    options.excludes("preserve-throttles", &["list", "generate", "execute"])?;
    run_action(options, action).await.map_err(Exception::wrap_execution)
}

/// Creates an error that is printed without its exception class.
fn terse(message: impl ToString) -> Exception {
    Exception::new("tools.Terse", message)
}

fn failure_text(exception: &Exception) -> String {
    if exception.class == terse("").class {
        exception.message.clone()
    } else {
        format!("Error: {}\n{exception}\n", exception.message)
    }
}

async fn run_action(options: &Options, action: &str) -> Result<()> {
    options.excludes("bootstrap-controller", &["generate", "execute", "verify"])?;
    if action == "cancel" {
        options.only_with("preserve-throttles", &["bootstrap-controller"])?;
    }
    let admin = options.admin().await?;
    let (plan, dir_targets) = match action {
        "list" => return list(&admin).await,
        "generate" => return generate(options, &admin).await,
        _ => moves::parse(&json::read(options, "reassignment-json-file")?.to_string())?,
    };
    let is_finished = match action {
        "execute" => return execute(options, &admin, &plan, &dir_targets).await,
        "verify" => verify(&admin, &plan).await? & verify_dirs(&admin, &dir_targets).await?,
        _ => cancel(options, &admin, &plan, &dir_targets).await.map(|()| true)?,
    };
    if is_finished && !options.has("preserve-throttles") {
        unthrottle(&admin, &plan).await?;
    }
    Ok(())
}

fn plural(count: usize) -> &'static str {
    if count == 1 { "" } else { "s" }
}

async fn list(admin: &Admin) -> Result<()> {
    let reassignments = admin.list_reassignments().await?;
    out!(
        "{}",
        if reassignments.is_empty() {
            "No partition reassignments found."
        } else {
            "Current partition reassignments:"
        }
    );

    for (topic_partition, reassignment) in reassignments {
        let parts = [
            ("replicas", reassignment.replicas),
            ("adding", reassignment.adding),
            ("removing", reassignment.removing),
        ];
        let parts = parts
            .iter()
            .filter(|(_, ids)| !ids.is_empty())
            .map(|(name, ids)| format!("{name}: {}.", joined(ids, ",")));
        out!("{topic_partition}: {}", joined(parts, " "));
    }
    Ok(())
}

/// The log directories of the brokers that responded.
#[derive(Default)]
struct LogDirs(BTreeMap<i32, Vec<LogDir>>);

impl LogDirs {
    async fn fetch(admin: &Admin) -> Result<Self> {
        Ok(Self(admin.describe_log_dirs().await?.successes()))
    }

    /// Returns a replica's current log directory and the one that it is moving to.
    fn find(&self, broker_id: i32, topic_partition: &TopicPartition) -> [Option<&str>; 2] {
        [false, true].map(|is_future| {
            let has = |dir: &&LogDir| {
                dir.replicas.get(topic_partition).is_some_and(|replica| replica.is_future == is_future)
            };
            Some(&*self.0.get(&broker_id)?.iter().find(has)?.path)
        })
    }

    fn json(&self, plan: &Plan) -> String {
        let partitions = plan.iter().map(|(topic_partition, ids)| {
            let paths: Vec<_> =
                ids.iter().map(|id| self.find(*id, topic_partition)[0].unwrap_or("any")).collect();
            format!(
                r#"{{"topic":"{}","partition":{},"replicas":{},"log_dirs":{}}}"#,
                topic_partition.topic,
                topic_partition.partition,
                json!(ids),
                json!(paths)
            )
        });
        format!(r#"{{"version":1,"partitions":[{}]}}"#, joined(partitions, ","))
    }
}

async fn generate(options: &Options, admin: &Admin) -> Result<()> {
    options.only_with("broker-list", &["generate"])?;
    let file = json::read(options, "topics-to-move-json-file")?;
    let ids = options.list::<i32>("broker-list")?;
    let selection = |entry: &serde_json::Value| {
        Some(Selection { topic: entry["topic"].as_str()?.to_owned(), partitions: Vec::new() })
    };
    let topics: Option<Vec<_>> =
        file["topics"].as_array().and_then(|entries| entries.iter().map(selection).collect());
    let topics = topics
        .filter(|entries| !entries.is_empty())
        .context(r#"the file must have the form {"topics":[{"topic":"t"}]}"#)?;

    let current = moves::current(admin, &partitions_of(admin, &topics).await?).await?;
    let brokers =
        admin.describe_cluster().await?.brokers.into_iter().filter(|broker| ids.contains(&broker.id));
    let racks = brokers
        .map(|broker| (broker.id, broker.rack.filter(|_| !options.has("disable-rack-aware"))))
        .collect_ordered();
    let proposed = moves::spread(current.clone(), &racks)?;
    out!("Current partition replica assignment\n{}\n", LogDirs::fetch(admin).await?.json(&current));
    out!("Proposed partition reassignment configuration\n{}", LogDirs::default().json(&proposed));
    Ok(())
}

async fn execute(options: &Options, admin: &Admin, plan: &Plan, dir_targets: &DirTargets) -> Result<()> {
    let parse_rate =
        |name| options.parsed::<i64>(name).map(|parsed| parsed.and_then(|rate| u64::try_from(rate).ok()));
    let rate = parse_rate("throttle")?;
    let dir_rate = parse_rate("replica-alter-log-dirs-throttle")?;

    let current = check(options, admin, plan).await?;
    out!("Current partition replica assignment\n\n{}\n", LogDirs::fetch(admin).await?.json(&current));
    out!("Save this to use as the --reassignment-json-file option during rollback");

    if rate.or(dir_rate).is_some() {
        out!(
            "Warning: You must run --verify periodically, until the reassignment completes, to ensure the \
             throttle is removed."
        );
    }
    if let Some(rate) = rate {
        moves::throttle(admin, &current, plan, rate).await?;
        out!("The inter-broker throttle limit was set to {rate} B/s");
    }
    if let Some(rate) = dir_rate {
        throttle_dirs(
            admin,
            dir_targets.keys().map(|(id, _)| *id).collect(),
            ConfigChange::Set(rate.to_string()),
        )
        .await?;
        out!("The replica-alter-dir throttle limit was set to {rate} B/s");
    }

    moves::announce_dirs(admin, &current, dir_targets).await;
    let targets = plan.iter().map(|(name, ids)| (name.clone(), Some(ids.clone())));
    let errors = failures(admin.reassign(targets.collect_ordered()).await?);
    ensure!(errors.is_empty(), terse(format!("Error reassigning partition(s):\n{errors}")));
    out!(
        "Successfully started partition reassignment{} for {}",
        plural(plan.len()),
        joined(plan.keys(), ",")
    );

    move_to_dirs(options, admin, dir_targets).await
}

/// Validates `plan` and returns the current assignment, without the replicas that a reassignment is still
/// adding.
async fn check(options: &Options, admin: &Admin, plan: &Plan) -> Result<Plan> {
    ensure!(!plan.is_empty(), "Partition reassignment list cannot be empty");
    let moving = admin.list_reassignments().await?;
    let brokers = admin.describe_cluster().await?.brokers;
    ensure!(
        moving.is_empty() || options.has("additional"),
        terse("Cannot execute because there is an existing partition assignment.  Use --additional.")
    );
    if let Some(id) = plan.values().flatten().find(|id| !brokers.iter().any(|broker| broker.id == **id)) {
        bail!(Exception::new("tools.AdminCommandFailed", format!("Unknown broker id {id}")));
    }

    let mut current = moves::current(admin, &plan.keys().cloned().collect_ordered()).await?;
    for (topic_partition, planned) in plan {
        let ids = current
            .get_mut(topic_partition)
            .with_context(|| format!("Unable to find partition: {topic_partition}"))?;
        ids.retain(|id| {
            moving.get(topic_partition).is_none_or(|reassignment| !reassignment.adding.contains(id))
        });
        ensure!(
            ids.len() == planned.len() || !options.has("disallow-replication-factor-change"),
            terse(format!(
                "Error reassigning partition(s):\n{topic_partition}: The replication factor is changed"
            ))
        );
    }
    Ok(current)
}

fn failures(results: AdminResults<TopicPartition, ()>) -> String {
    joined(
        results.into_iter().filter_map(|(topic_partition, result)| {
            Some(format!("{topic_partition}: {}", Exception::from_client_error(&result.err()?).message))
        }),
        "\n",
    )
}

async fn move_to_dirs(options: &Options, admin: &Admin, dir_targets: &DirTargets) -> Result<()> {
    let started = std::time::Instant::now();
    let limit = Duration::from_millis(options.parsed("timeout")?.unwrap_or(10_000));
    for ((id, path), partitions) in dir_targets {
        // A broker rejects the move until it has learned about its new replica.
        while let Err(error) = admin.move_to_log_dir(*id, path, partitions.clone()).await?.all() {
            ensure!(error.class() == Class::Retriable && started.elapsed() < limit, error);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        for topic_partition in partitions {
            out!(
                "Successfully started moving log directory to {path} for replica {topic_partition} with broker {id} "
            );
        }
    }
    Ok(())
}

/// Prints the status of each partition in `plan`. Returns whether all reassignments have finished, including
/// those of other plans.
async fn verify(admin: &Admin, plan: &Plan) -> Result<bool> {
    let moving = admin.list_reassignments().await?;
    let current = moves::current(admin, &plan.keys().cloned().collect_ordered()).await?;
    out!("Status of partition reassignment:");
    for (topic_partition, planned) in plan {
        match current.get(topic_partition) {
            _ if moving.contains_key(topic_partition) => {
                out!("Reassignment of partition {topic_partition} is still in progress.")
            }
            Some(ids) if ids == planned => out!("Reassignment of partition {topic_partition} is completed."),
            ids => out!(
                "There is no active reassignment of partition {topic_partition}, but replica set is {} rather than {}.",
                display_or(ids.map(|ids| joined(ids, ",")), ""),
                joined(planned, ",")
            ),
        }
    }
    Ok(moving.is_empty())
}

/// Prints the status of each move between log directories. Returns whether all of them have finished.
async fn verify_dirs(admin: &Admin, dir_targets: &DirTargets) -> Result<bool> {
    let dirs = LogDirs::fetch(admin).await?;
    let mut lines = BTreeMap::new();
    let mut is_finished = true;
    for ((id, target), topic_partition) in dir_targets.iter().flat_map(|(target, partitions)| {
        partitions.iter().map(move |topic_partition| (target, topic_partition))
    }) {
        let location = dirs.find(*id, topic_partition);
        is_finished &= matches!(location, [Some(_), None]);

        let line = match location {
            [None, _] => format!(
                "Partition {topic_partition} cannot be found in any live log directory on broker {id}."
            ),
            [Some(current_dir), None] if current_dir == target => {
                format!("Reassignment of replica {topic_partition}-{id} completed successfully.")
            }
            [Some(current_dir), None] => {
                format!(
                    "Partition {topic_partition} on broker {id} is not being moved from log dir {current_dir} to {target}."
                )
            }
            [_, Some(future_dir)] if future_dir == target => {
                format!("Reassignment of replica {topic_partition}-{id} is still in progress.")
            }
            [_, Some(future_dir)] => {
                format!(
                    "Partition {topic_partition} on broker {id} is being moved to log dir {future_dir} instead of {target}."
                )
            }
        };
        lines.insert((id, topic_partition), line);
    }

    out!("{}", joined(lines.values(), "\n"));
    Ok(is_finished)
}

async fn cancel(options: &Options, admin: &Admin, plan: &Plan, dir_targets: &DirTargets) -> Result<()> {
    let moving: Vec<_> = admin
        .list_reassignments()
        .await?
        .into_keys()
        .filter(|topic_partition| plan.contains_key(topic_partition))
        .collect();
    let cancellations = moving.iter().map(|name| (name.clone(), None));
    let errors = failures(admin.reassign(cancellations.collect_ordered()).await?);
    ensure!(
        errors.is_empty(),
        terse(format!(
            "Error cancelling partition reassignment{} for:\n{errors}",
            plural(errors.lines().count())
        ))
    );

    match moving.len() {
        0 => out!("None of the specified partition reassignments are active."),
        count => out!(
            "Successfully cancelled partition reassignment{} for: {}",
            plural(count),
            joined(moving, ",")
        ),
    }

    let dirs = LogDirs::fetch(admin).await?;
    let mut reverts = DirTargets::new();
    for (id, topic_partition) in dir_targets
        .iter()
        .flat_map(|((id, _), partitions)| partitions.iter().map(|topic_partition| (*id, topic_partition)))
    {
        if let [Some(current_dir), Some(_)] = dirs.find(id, topic_partition) {
            reverts.entry((id, current_dir.to_owned())).or_default().insert(topic_partition.clone());
        }
    }
    if reverts.is_empty() {
        super::print::write("None of the specified partition moves are active.");
    }
    move_to_dirs(options, admin, &reverts).await
}

async fn throttle_dirs(admin: &Admin, ids: Vec<i32>, change: ConfigChange) -> Result<()> {
    let change = |id| {
        (ConfigResource::new(ConfigKind::Broker, id), singleton((DIR_THROTTLE.to_owned(), change.clone())))
    };
    Ok(admin.alter_configs(ids.iter().map(change).collect_ordered()).await?.all().map(drop)?)
}

async fn unthrottle(admin: &Admin, plan: &Plan) -> Result<()> {
    let ids: Vec<_> = admin.describe_cluster().await?.brokers.iter().map(|broker| broker.id).collect();
    let topics = java::hash_order(
        plan.keys().map(|topic_partition| &topic_partition.topic).collect_ordered::<BTreeSet<_>>(),
        |topic| java::hash(topic),
    );
    out!("Clearing broker-level throttles on broker{} {}", plural(ids.len()), joined(&ids, ","));
    throttle_dirs(admin, ids, ConfigChange::Delete).await?;
    out!("Clearing topic-level throttles on topic{} {}", plural(topics.len()), joined(&topics, ","));
    let partitions = plan.keys().cloned().collect_ordered();
    moves::unthrottle(admin, &partitions, Default::default(), moves::DeleteRates::Always).await
}
