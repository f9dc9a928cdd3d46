//! `kafka-log-dirs`. The JSON is formatted by hand so that the fields are in the same order as Kafka's.

use anyhow::{Result, ensure};
use klamm_client::admin::{AdminResults, LogDir};
use serde_json::json;

use super::exception::Exception;
use super::options::{Options, Syntax};
use super::print::{joined, out};
use super::{Tool, java};
use crate::support::exit::usage_error;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-log-dirs",
    syntax: Syntax::new("klamm cluster log-dirs", GRAMMAR),
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --describe: print the size of each replica, as JSON
    --topic-list a,b: describe only these topics
    --broker-list 1,2: describe only these brokers";

async fn run(options: &Options) -> Result<()> {
    options.exactly_one(&["describe"])?;
    let topics = options.list("topic-list")?;
    let ids = options.list::<i32>("broker-list")?;

    let AdminResults(mut dirs_by_broker) = options.admin().await?.describe_log_dirs().await?;
    let missing = joined(ids.iter().filter(|id| !dirs_by_broker.contains_key(id)), ",");
    let alive = joined(dirs_by_broker.keys(), ",");
    ensure!(
        missing.is_empty(),
        usage_error(format!(
            "ERROR: The given brokers do not exist from --broker-list: {missing}. Current existent brokers: {alive}"
        ))
    );
    dirs_by_broker.retain(|id, _| ids.is_empty() || ids.contains(id));

    out!("Querying brokers for log directories information");
    let dirs_by_broker = AdminResults(dirs_by_broker).all()?;
    out!("Received log directory information from brokers {}", joined(dirs_by_broker.keys(), ","));

    let brokers = dirs_by_broker.iter().map(|(id, dirs)| {
        format!(
            r#"{{"broker":{id},"logDirs":[{}]}}"#,
            joined(dirs.iter().map(|dir| directory(dir, &topics)), ",")
        )
    });
    out!(r#"{{"brokers":[{}],"version":1}}"#, joined(brokers, ","));
    Ok(())
}

fn directory(dir: &LogDir, topics: &[String]) -> String {
    let replicas = dir.replicas.iter().filter(|(topic_partition, _)| {
        topics.is_empty() || topics.iter().any(|topic| **topic == *topic_partition.topic)
    });
    let replicas = java::hash_order(replicas, |(partition, _)| java::partition_hash(partition))
        .into_iter()
        .map(|(topic_partition, replica)| {
            format!(
                r#"{{"partition":"{topic_partition}","size":{},"offsetLag":{},"isFuture":{}}}"#,
                replica.size_bytes, replica.offset_lag, replica.is_future
            )
        });
    let error = json!(dir.error.as_ref().map(|error| Exception::from_client_error(error).class));
    format!(r#"{{"partitions":[{}],"error":{error},"logDir":{}}}"#, joined(replicas, ","), json!(dir.path))
}
