//! `kafka-groups`.

use anyhow::{Result, ensure};
use klamm_client::Admin;
use klamm_client::admin::GroupListing;

use super::options::{Options, Syntax};
use super::print::Width::Fixed;
use super::print::{capitalized, cells, out, table};
use super::{Tool, java};
use crate::support::exit::usage_error;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-groups",
    syntax: Syntax::new("klamm group list", GRAMMAR),
    failure_text: Some(|exception| format!("Error while executing groups command : {}", exception.message)),
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --list: list groups of all types
    --group-type TYPE: list only classic, consumer, share or streams groups
    --protocol NAME: list only groups that use this protocol, such as connect
    --consumer: list only consumer groups, of either type
    --share: list only share groups
    --streams: list only streams groups";

/// Lists all groups, in the order that Kafka's tools print them.
pub(super) async fn list(admin: &Admin) -> Result<Vec<GroupListing>> {
    Ok(java::hash_order(admin.list_groups().await?.all()?.into_values().flatten(), |group| {
        java::hash(&group.group_id)
    }))
}

pub(super) fn is_consumer_group(group: &GroupListing) -> bool {
    ["consumer", ""].contains(&&*group.protocol_type)
}

async fn run(options: &Options) -> Result<()> {
    options.exactly_one(&["list"])?;
    let kind = options.at_most_one(&["consumer", "share", "streams"])?;
    options.excludes(kind.unwrap_or_default(), &["group-type", "protocol"])?;
    let group_type =
        options.get("group-type").or(kind.filter(|kind| *kind != "consumer")).map(str::to_lowercase);
    ensure!(
        matches!(group_type.as_deref(), None | Some("classic" | "consumer" | "share" | "streams")),
        usage_error("--group-type must be a valid group type.")
    );
    let groups = list(&options.admin().await?).await?.into_iter().filter(|group| {
        group_type.as_ref().is_none_or(|required| *required == group.group_type)
            && options.get("protocol").is_none_or(|required| required == group.protocol_type)
            && (kind != Some("consumer") || is_consumer_group(group))
    });
    let rows: Vec<_> = groups
        .map(|group| cells![group.group_id, capitalized(&group.group_type), group.protocol_type])
        .collect();
    let width = Fixed(rows.iter().flatten().map(|cell| cell.chars().count()).fold(20, usize::max));
    let text = table(&[("GROUP", width), ("TYPE", width), ("PROTOCOL", width)], &rows);
    for (index, line) in text.lines().enumerate() {
        out!("{line}{}", if index == 0 { "" } else { " " });
    }
    Ok(())
}
