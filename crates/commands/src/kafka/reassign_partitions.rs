//! `kafka-reassign-partitions`. Unlike Kafka's tool, which reassigns every replica at random, `--generate`
//! proposes a plan with few moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource, Each, LogDir};
use klamm_client::{Admin, Class, Partitions, TopicPartition};
use klamm_protocol::ordered::{CollectOrdered, singleton};
use serde_json::json;

use super::exception::Exception;
use super::options::{NO_CONTROLLERS, Options, Syntax};
use super::print::{joined, or, out};
use super::{Tool, java, json};
use crate::moves::{self, Plan};
use crate::session::{Selection, partitions_of};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-reassign-partitions",
    syntax: Syntax { refused: &[NO_CONTROLLERS], ..Syntax::new("klamm cluster reassign", GRAMMAR) },
    failure_text: Some(failure),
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
type Goals = BTreeMap<(i32, String), Partitions>;

async fn run(options: &Options) -> Result<()> {
    let action = options.exactly_one(&["list", "generate", "execute", "verify", "cancel"])?;
    options.only_with("generate", &["topics-to-move-json-file", "broker-list", "disable-rack-aware"])?;
    options.only_with(
        "execute",
        &["additional", "throttle", "replica-alter-log-dirs-throttle", "disallow-replication-factor-change"],
    )?;
    options.excludes("reassignment-json-file", &["list", "generate"])?;
    options.excludes("preserve-throttles", &["list", "generate", "execute"])?;
    act(options, action).await.map_err(Exception::of_future)
}

/// Creates an error that is printed without its exception class.
fn terse(message: impl ToString) -> Exception {
    Exception::new("tools.Terse", message)
}

fn failure(it: &Exception) -> String {
    if it.class == terse("").class { it.message.clone() } else { format!("Error: {}\n{it}\n", it.message) }
}

async fn act(options: &Options, action: &str) -> Result<()> {
    let admin = options.admin().await?;
    let (plan, goals) = match action {
        "list" => return list(&admin).await,
        "generate" => return generate(options, &admin).await,
        _ => moves::parse(&json::read(options, "reassignment-json-file")?.to_string())?,
    };
    let is_over = match action {
        "execute" => return execute(options, &admin, &plan, &goals).await,
        "verify" => verify(&admin, &plan).await? & verify_dirs(&admin, &goals).await?,
        _ => cancel(options, &admin, &plan, &goals).await.map(|()| true)?,
    };
    if is_over && !options.has("preserve-throttles") {
        unthrottle(&admin, &plan).await?;
    }
    Ok(())
}

fn plural(count: usize) -> &'static str {
    if count == 1 { "" } else { "s" }
}

async fn list(admin: &Admin) -> Result<()> {
    let all = admin.list_reassignments().await?;
    out!(
        "{}",
        if all.is_empty() { "No partition reassignments found." } else { "Current partition reassignments:" }
    );
    for (at, it) in all {
        let parts = [("replicas", it.replicas), ("adding", it.adding), ("removing", it.removing)];
        let parts = parts
            .iter()
            .filter(|it| !it.1.is_empty())
            .map(|(name, ids)| format!("{name}: {}.", joined(ids, ",")));
        out!("{at}: {}", joined(parts, " "));
    }
    Ok(())
}

/// The log directories of the brokers that responded.
#[derive(Default)]
struct Dirs(BTreeMap<i32, Vec<LogDir>>);

impl Dirs {
    async fn of(admin: &Admin) -> Result<Self> {
        Ok(Self(admin.describe_log_dirs().await?.successes()))
    }

    /// Returns a replica's current log directory and the one that it is moving to.
    fn find(&self, broker_id: i32, at: &TopicPartition) -> [Option<&str>; 2] {
        [false, true].map(|is_future| {
            let has = |dir: &&LogDir| dir.replicas.get(at).is_some_and(|it| it.is_future == is_future);
            Some(&*self.0.get(&broker_id)?.iter().find(has)?.path)
        })
    }

    fn json(&self, plan: &Plan) -> String {
        let partitions = plan.iter().map(|(at, ids)| {
            let paths: Vec<_> = ids.iter().map(|id| self.find(*id, at)[0].unwrap_or("any")).collect();
            format!(
                r#"{{"topic":"{}","partition":{},"replicas":{},"log_dirs":{}}}"#,
                at.topic,
                at.partition,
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
    let selection = |it: &serde_json::Value| {
        Some(Selection { topic: it["topic"].as_str()?.to_owned(), partitions: Vec::new() })
    };
    let topics: Option<Vec<_>> =
        file["topics"].as_array().and_then(|all| all.iter().map(selection).collect());
    let topics = topics
        .filter(|all| !all.is_empty())
        .context(r#"the file must have the form {"topics":[{"topic":"t"}]}"#)?;
    let current = moves::current(admin, &partitions_of(admin, &topics).await?).await?;
    let brokers = admin.describe_cluster().await?.brokers.into_iter().filter(|it| ids.contains(&it.id));
    let racks =
        brokers.map(|it| (it.id, it.rack.filter(|_| !options.has("disable-rack-aware")))).collect_ordered();
    let proposed = moves::spread(current.clone(), &racks)?;
    out!("Current partition replica assignment\n{}\n", Dirs::of(admin).await?.json(&current));
    out!("Proposed partition reassignment configuration\n{}", Dirs::default().json(&proposed));
    Ok(())
}

async fn execute(options: &Options, admin: &Admin, plan: &Plan, goals: &Goals) -> Result<()> {
    let parse_rate = |name| options.parsed::<i64>(name).map(|it| it.and_then(|it| u64::try_from(it).ok()));
    let rate = parse_rate("throttle")?;
    let dir_rate = parse_rate("replica-alter-log-dirs-throttle")?;
    let current = check(options, admin, plan).await?;
    out!("Current partition replica assignment\n\n{}\n", Dirs::of(admin).await?.json(&current));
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
        throttle_dirs(admin, goals.keys().map(|it| it.0).collect(), ConfigChange::Set(rate.to_string()))
            .await?;
        out!("The replica-alter-dir throttle limit was set to {rate} B/s");
    }
    let refused = failures(
        admin
            .reassign(plan.iter().map(|(at, ids)| (at.clone(), Some(ids.clone()))).collect_ordered())
            .await?,
    );
    ensure!(refused.is_empty(), terse(format!("Error reassigning partition(s):\n{refused}")));
    out!(
        "Successfully started partition reassignment{} for {}",
        plural(plan.len()),
        joined(plan.keys(), ",")
    );
    move_to_dirs(options, admin, goals).await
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
    if let Some(id) = plan.values().flatten().find(|id| !brokers.iter().any(|it| it.id == **id)) {
        bail!(Exception::new("tools.AdminCommandFailed", format!("Unknown broker id {id}")));
    }
    let mut current = moves::current(admin, &plan.keys().cloned().collect_ordered()).await?;
    for (at, wanted) in plan {
        let ids = current.get_mut(at).with_context(|| format!("Unable to find partition: {at}"))?;
        ids.retain(|id| moving.get(at).is_none_or(|it| !it.adding.contains(id)));
        ensure!(
            ids.len() == wanted.len() || !options.has("disallow-replication-factor-change"),
            terse(format!("Error reassigning partition(s):\n{at}: The replication factor is changed"))
        );
    }
    Ok(current)
}

fn failures(results: Each<TopicPartition, ()>) -> String {
    joined(
        results
            .into_iter()
            .filter_map(|(at, it)| Some(format!("{at}: {}", Exception::of(&it.err()?).message))),
        "\n",
    )
}

async fn move_to_dirs(options: &Options, admin: &Admin, goals: &Goals) -> Result<()> {
    let began = std::time::Instant::now();
    let limit = Duration::from_millis(options.parsed("timeout")?.unwrap_or(10_000));
    for ((id, path), partitions) in goals {
        // A broker rejects the move until it has learned about its new replica.
        while let Err(error) = admin.move_to_log_dir(*id, path, partitions.clone()).await?.all() {
            ensure!(error.class() == Class::Retriable && began.elapsed() < limit, error);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        for at in partitions {
            out!("Successfully started moving log directory to {path} for replica {at} with broker {id} ");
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
    for (at, wanted) in plan {
        match current.get(at) {
            _ if moving.contains_key(at) => out!("Reassignment of partition {at} is still in progress."),
            Some(ids) if ids == wanted => out!("Reassignment of partition {at} is completed."),
            ids => out!(
                "There is no active reassignment of partition {at}, but replica set is {} rather than {}.",
                or(ids.map(|ids| joined(ids, ",")), ""),
                joined(wanted, ",")
            ),
        }
    }
    Ok(moving.is_empty())
}

/// Prints the status of each move between log directories. Returns whether all of them have finished.
async fn verify_dirs(admin: &Admin, goals: &Goals) -> Result<bool> {
    let dirs = Dirs::of(admin).await?;
    let mut lines = BTreeMap::new();
    let mut is_over = true;
    for ((id, goal), at) in goals.iter().flat_map(|(goal, all)| all.iter().map(move |at| (goal, at))) {
        let found = dirs.find(*id, at);
        is_over &= matches!(found, [Some(_), None]);
        let line = match found {
            [None, _] => format!("Partition {at} cannot be found in any live log directory on broker {id}."),
            [Some(now), None] if now == goal => {
                format!("Reassignment of replica {at}-{id} completed successfully.")
            }
            [Some(now), None] => {
                format!("Partition {at} on broker {id} is not being moved from log dir {now} to {goal}.")
            }
            [_, Some(next)] if next == goal => {
                format!("Reassignment of replica {at}-{id} is still in progress.")
            }
            [_, Some(next)] => {
                format!("Partition {at} on broker {id} is being moved to log dir {next} instead of {goal}.")
            }
        };
        lines.insert((id, at), line);
    }
    out!("{}", joined(lines.values(), "\n"));
    Ok(is_over)
}

async fn cancel(options: &Options, admin: &Admin, plan: &Plan, goals: &Goals) -> Result<()> {
    let moving: Vec<_> =
        admin.list_reassignments().await?.into_keys().filter(|at| plan.contains_key(at)).collect();
    let refused =
        failures(admin.reassign(moving.iter().map(|at| (at.clone(), None)).collect_ordered()).await?);
    ensure!(
        refused.is_empty(),
        terse(format!(
            "Error cancelling partition reassignment{} for:\n{refused}",
            plural(refused.lines().count())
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
    let dirs = Dirs::of(admin).await?;
    let mut back = Goals::new();
    for (id, at) in goals.iter().flat_map(|(goal, all)| all.iter().map(|at| (goal.0, at))) {
        if let [Some(now), Some(_)] = dirs.find(id, at) {
            back.entry((id, now.to_owned())).or_default().insert(at.clone());
        }
    }
    if back.is_empty() {
        super::print::write("None of the specified partition moves are active.");
    }
    move_to_dirs(options, admin, &back).await
}

async fn throttle_dirs(admin: &Admin, ids: Vec<i32>, change: ConfigChange) -> Result<()> {
    let change = |id| {
        (ConfigResource::new(ConfigKind::Broker, id), singleton((DIR_THROTTLE.to_owned(), change.clone())))
    };
    Ok(admin.alter_configs(ids.iter().map(change).collect_ordered()).await?.all().map(drop)?)
}

async fn unthrottle(admin: &Admin, plan: &Plan) -> Result<()> {
    let ids: Vec<_> = admin.describe_cluster().await?.brokers.iter().map(|it| it.id).collect();
    let topics = java::hash_order(plan.keys().map(|at| &at.topic).collect_ordered::<BTreeSet<_>>(), |it| {
        java::hash(it)
    });
    out!("Clearing broker-level throttles on broker{} {}", plural(ids.len()), joined(&ids, ","));
    throttle_dirs(admin, ids, ConfigChange::Delete).await?;
    out!("Clearing topic-level throttles on topic{} {}", plural(topics.len()), joined(&topics, ","));
    moves::unthrottle(admin, &plan.keys().cloned().collect_ordered()).await
}
