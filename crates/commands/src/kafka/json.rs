//! Parses the JSON files that Kafka's tools accept.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use klamm_client::TopicPartition;
use serde_json::Value;

use super::options::Options;
use crate::support::session::read_text;

/// Reads the JSON file given with the option `name`.
pub(super) fn read(options: &Options, name: &str) -> Result<Value> {
    let text = read_text(&options.required::<PathBuf>(name)?)?;
    let json: Value = serde_json::from_str(&text).context("The input string is not a valid JSON")?;
    ensure!(
        json["version"].is_null() || json["version"] == 1,
        "Not supported version field value {}",
        json["version"]
    );
    Ok(json)
}

/// Returns the entries of `{"partitions": [{"topic": "t", "partition": 0}]}`, keyed by partition.
pub(super) fn partitions(json: &Value) -> Result<BTreeMap<TopicPartition, &Value>> {
    let mut entries = BTreeMap::new();
    for entry in json["partitions"].as_array().context("Missing partitions field")? {
        let topic_partition = || {
            Some(TopicPartition::new(entry["topic"].as_str()?, entry["partition"].as_i64()?.try_into().ok()?))
        };
        let topic_partition =
            topic_partition().with_context(|| format!("{entry} needs a topic and a partition"))?;
        ensure!(
            entries.insert(topic_partition.clone(), entry).is_none(),
            "the file lists {topic_partition} twice"
        );
    }
    Ok(entries)
}
