//! The topics that `KAFKA_CREATE_TOPICS` lists, as in `wurstmeister/kafka`. Debezium's image calls it `CREATE_TOPICS`.

use klamm_cluster::controller::NewTopic;

use super::context::{Context, VariableProblem};
use super::replaced::Vendor;
use super::variables::{CREATE_TOPICS, CREATE_TOPICS_SEPARATOR};

/// As in those images, an invalid entry is reported and the node starts without that topic.
pub(super) fn listed(context: &mut Context<'_>) -> Result<Vec<NewTopic>, VariableProblem> {
    let names: &[_] = if context.vendor == Some(Vendor::Debezium) {
        &["CREATE_TOPICS", CREATE_TOPICS]
    } else {
        &[CREATE_TOPICS]
    };
    let Some(variable) = context.first_set(names)? else { return Ok(Vec::new()) };
    let text = context.variable(variable)?.unwrap_or_default();
    let separators = context.variable(CREATE_TOPICS_SEPARATOR)?.unwrap_or_else(|| ",".to_owned());
    let separators = separators.replace("\\n", "\n");

    let mut topics: Vec<NewTopic> = Vec::new();
    for entry in text.split(|character: char| character.is_whitespace() || separators.contains(character)) {
        // Compose passes the quotes in `- NAME="VALUE"` on.
        let entry = entry.trim_matches(['"', '\'']);
        match parse(entry) {
            Some(topic) if topics.iter().any(|earlier| earlier.name == topic.name) => {}
            Some(topic) => topics.push(topic),
            None if entry.is_empty() => {}
            None => context.warn(
                variable,
                &format!(
                    "has the entry {entry:?}, which creates no topic; use NAME:PARTITIONS:REPLICAS[:POLICY]"
                ),
            ),
        }
    }
    Ok(topics)
}

fn parse(entry: &str) -> Option<NewTopic> {
    let mut fields = entry.splitn(4, ':');
    let name = fields.next()?.to_owned();
    let partition_count = fields.next()?.parse().ok()?;
    let replication_factor = fields.next()?.parse().ok()?;
    let policy = fields.next().filter(|policy| !policy.is_empty());

    let configs = Vec::from_iter(policy.map(|policy| ("cleanup.policy".to_owned(), Some(policy.to_owned()))));
    Some(NewTopic { name, partition_count, replication_factor, assignments: Vec::new(), configs })
}
