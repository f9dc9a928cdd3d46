//! `kafka-leader-election`.

use anyhow::{Result, ensure};
use klamm_client::{ErrorCode, TopicPartition};
use klamm_util::ordered::{CollectOrdered, singleton};

use super::exception::Exception;
use super::options::{Options, Syntax};
use super::print::{joined, out};
use super::{Tool, java, json};
use crate::support::exit::usage_error;
use crate::support::session::partitions_of;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-leader-election",
    syntax: Syntax {
        deprecated: &[("admin.config", "command-config")],
        ..Syntax::new("klamm cluster elect", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = r#"
    --election-type TYPE: preferred, or unclean, which can lose records
    --topic NAME: the topic of the partition to elect a leader for
    --partition N: the partition to elect a leader for
    --all-topic-partitions: elect leaders for all partitions that need one
    --path-to-json-file FILE: elect leaders for the partitions in {"partitions":[{"topic":"t","partition":0}]}"#;

async fn run(options: &Options) -> Result<()> {
    let kind = options.required::<String>("election-type")?.to_uppercase();
    ensure!(
        kind == "PREFERRED" || kind == "UNCLEAN",
        usage_error("--election-type must be preferred or unclean")
    );
    options.only_with("topic", &["partition"])?;
    let scope = options.exactly_one(&["topic", "all-topic-partitions", "path-to-json-file"])?;

    let admin = options.admin().await?;
    let partitions = match scope {
        "topic" => {
            singleton(TopicPartition::new(options.required::<String>(scope)?, options.required("partition")?))
        }
        "all-topic-partitions" => partitions_of(&admin, &[]).await?,
        _ => json::partitions(&json::read(options, scope)?)?.into_keys().collect_ordered(),
    };

    let mut elected = Vec::new();
    let mut unchanged = Vec::new();
    let mut failed = Vec::new();
    for (topic_partition, result) in admin.elect_leaders(partitions, kind == "UNCLEAN").await? {
        match result {
            Ok(()) => elected.push(topic_partition),
            Err(error) if error.code() == Some(ErrorCode::ELECTION_NOT_NEEDED) => {
                unchanged.push(topic_partition)
            }
            Err(error) => failed.push((topic_partition, Exception::from_client_error(&error))),
        }
    }

    let elected = joined(java::hash_order(elected, java::partition_hash), ", ");
    let unchanged = joined(java::hash_order(unchanged, java::partition_hash), ", ");
    if !elected.is_empty() {
        out!("Successfully completed leader election ({kind}) for partitions {elected}");
    }
    if !unchanged.is_empty() && scope != "all-topic-partitions" {
        out!("Valid replica already elected for partitions {unchanged}");
    }
    for (topic_partition, exception) in
        java::hash_order(&failed, |(partition, _)| java::partition_hash(partition))
    {
        out!("Error completing leader election ({kind}) for partition: {topic_partition}: {exception}");
    }

    let message = format!("{} replica(s) could not be elected", failed.len());
    ensure!(failed.is_empty(), Exception::new("tools.AdminCommandFailed", message));
    Ok(())
}
