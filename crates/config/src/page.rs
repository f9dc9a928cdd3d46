//! Tests that the tables in `docs/reference/configuration.md` match the definitions.
//!
//! A failing test prints the table that the page should contain.

use klamm_cluster::config::{
    Definition, Support, UpdateMode, Visibility, broker_definitions, topic_definitions,
};

const PAGE: &str = include_str!("../../../docs/reference/configuration.md");

fn documented_table(name: &str) -> &'static str {
    let (_, rest) =
        PAGE.split_once(&format!("<!-- {name} -->\n")).expect("the page has the table's start marker");
    rest.split_once("<!-- end -->").expect("the table has an end marker").0
}

fn code(text: &str) -> String {
    if text.is_empty() { "empty".to_owned() } else { format!("`{text}`") }
}

fn default(definition: &Definition) -> String {
    let klamm_default = definition.default.map_or("none".to_owned(), code);
    match definition.kafka_default {
        None => klamm_default,
        Some(None) => format!("{klamm_default} (Kafka requires one)"),
        Some(Some(kafka)) => format!("{klamm_default} (Kafka: {})", code(kafka)),
    }
}

fn row(definition: &Definition, extra_cell: &str) -> String {
    let cells = [
        code(definition.name),
        definition.config_type.name().to_lowercase(),
        default(definition),
        extra_cell.to_owned(),
        definition.documentation(),
    ];
    let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

fn is_honoured(definition: &&Definition) -> bool {
    definition.support == Support::Honoured && definition.visibility != Visibility::Internal
}

#[test]
fn the_page_lists_every_honoured_broker_key() {
    let mut expected =
        "| Setting | Type | Default | Dynamic update | Description |\n|---|---|---|---|---|\n".to_owned();
    for definition in broker_definitions().iter().filter(is_honoured) {
        // Listeners and providers are dynamic in Kafka, but Klamm reads them only at startup.
        let is_dynamic = definition.update_mode == UpdateMode::ClusterWide
            && definition.name != "config.providers"
            || definition.name == "cordoned.log.dirs";
        expected.push_str(&row(definition, if is_dynamic { "yes" } else { "no" }));
    }
    assert_eq!(documented_table("broker keys"), expected, "the table should be:\n{expected}");
}

#[test]
fn the_page_lists_every_honoured_topic_key() {
    let mut expected =
        "| Setting | Type | Default | Broker setting | Description |\n|---|---|---|---|---|\n".to_owned();
    let mut definitions: Vec<_> = topic_definitions().iter().filter(is_honoured).collect();
    definitions.sort_by_key(|definition| definition.name);
    for definition in definitions {
        let synonyms: Vec<_> = definition.synonyms.iter().map(|synonym| code(synonym.name)).collect();
        expected.push_str(&row(definition, &synonyms.join(", ")));
    }
    assert_eq!(documented_table("topic keys"), expected, "the table should be:\n{expected}");
}
