//! `kafka-delete-records`. Like Kafka's tool, it exits with 0 even if individual partitions fail.

use anyhow::{Context, Result};

use super::exception::Exception;
use super::options::{Options, Syntax};
use super::print::out;
use super::{Tool, java, json};
use klamm_util::ordered::TryCollectOrdered as _;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-delete-records",
    syntax: Syntax::new("klamm topic trim", GRAMMAR),
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = r#"
    --offset-json-file FILE: the first offsets to keep, as in {"partitions":[{"topic":"t","partition":0,"offset":7}]}"#;

async fn run(options: &Options) -> Result<()> {
    let file = json::read(options, "offset-json-file")?;
    let offsets = json::partitions(&file)?
        .into_iter()
        .map(|(topic_partition, entry)| Some((topic_partition, entry["offset"].as_i64()?)));
    let offsets =
        offsets.map(|offset| offset.context("each partition needs an offset")).try_collect_ordered()?;
    out!("Executing records delete operation");
    let results = options.admin().await?.delete_records(offsets).await?;
    out!("Records delete operation completed:");
    for (topic_partition, result) in
        java::hash_order(results, |(partition, _)| java::partition_hash(partition))
    {
        match result {
            Ok(offset) => out!("partition: {topic_partition}\tlow_watermark: {offset}"),
            Err(error) => {
                out!("partition: {topic_partition}\terror: {}", Exception::from_client_error(&error))
            }
        }
    }
    Ok(())
}
