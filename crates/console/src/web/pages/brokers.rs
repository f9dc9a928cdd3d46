//! The broker pages: brokers and their log directories, the controller quorum, and feature levels.

use super::pieces::say_missing;
use crate::page::model::{Block, Cell, Page, Table, Tone, cells};
use crate::survey::rows::BrokerRow;
use crate::survey::sight::Missing;
use crate::web::visit::{Shown, Stop, Visit};

const COLUMNS: [&str; 6] = ["Address", "Rack", "Leads", "Replicas", "Stored", "State"];

fn facts(row: &BrokerRow) -> Vec<Cell> {
    let state = match &row.broker {
        None => Cell::Badge(Tone::Bad, "away".to_owned()),
        Some(_) if row.risks.is_empty() => Cell::Badge(Tone::Good, "serving".to_owned()),
        Some(_) => Cell::from(&row.risks),
    };
    cells![
        row.broker.as_ref().map(|it| format!("{}:{}", it.host, it.port)),
        row.broker.as_ref().and_then(|it| it.rack.as_ref()),
        row.leader_count,
        row.replica_count,
        row.directories.iter().map(|it| it.1).reduce(i64::saturating_add).map(Cell::Bytes),
        state,
    ]
}

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page) -> Shown {
    page.title = "Brokers".to_owned();
    page.is_live = true;
    let (survey, quorum, features) =
        tokio::join!(visit.survey(), visit.admin.describe_quorum(), visit.admin.describe_features());
    let survey = survey?;
    let mut missing = Missing(survey.missing.0.clone());
    let quorum = missing.note("controllers", quorum);
    let features = missing.note("features", features);
    say_missing(page, &missing);
    page.table(visit.paged(
        "brokers",
        &[&["Broker"][..], &COLUMNS].concat(),
        &Vec::from_iter(&survey.brokers),
        |(id, row)| {
            [cells![visit.link(&["brokers", &id.to_string()]).named(format!("Broker {id}"))], facts(row)]
                .concat()
        },
    )?);
    page.add(Block::Actions(vec![("Configuration of all brokers", visit.link(&["configs", "broker", ""]))]));
    if let Some(quorum) = quorum {
        page.heading("Controllers");
        page.facts(
            ["Cluster id", "Epoch", "High watermark"],
            cells![Cell::Code(survey.cluster_id.clone()), quorum.leader_epoch, quorum.high_watermark],
        );
        let all = Vec::from_iter(
            quorum
                .voters
                .iter()
                .map(|it| (it, "voter"))
                .chain(quorum.observers.iter().map(|it| (it, "observer"))),
        );
        page.table(visit.paged(
            "quorum",
            &["Node", "Role", "Caught up at", "Behind"],
            &all,
            |&(it, role)| {
                cells![
                    format!("Node {}", it.id),
                    if it.id == quorum.leader_id { "leader" } else { role },
                    it.last_caught_up_ms.map(Cell::Time),
                    Cell::Count((quorum.high_watermark - it.log_end_offset).max(0)),
                ]
            },
        )?);
    }
    if let Some(all) = features.map(|it| it.features).filter(|all| !all.is_empty()) {
        page.heading("Features");
        let rows = all.iter().map(|(name, it)| {
            cells![name, i32::from(it.level), format!("{} to {}", it.supported.start(), it.supported.end())]
        });
        page.table(Table::new("features", &["Feature", "Level", "Supported"], rows));
    }
    Ok(())
}

pub(super) async fn one(visit: &Visit<'_>, page: &mut Page, id: &str) -> Shown {
    visit.head(page, "Brokers", None, format!("Broker {id}"));
    page.is_live = true;
    let survey = visit.survey().await?;
    let row = id
        .parse()
        .ok()
        .and_then(|id| survey.brokers.get(&id))
        .ok_or_else(|| Stop::not_found("There is no broker with this id."))?;
    page.facts(COLUMNS, facts(row));
    page.add(Block::Actions(vec![("Configuration", visit.link(&["configs", "broker", id]))]));
    page.heading("Log directories");
    say_missing(page, &survey.missing);
    let rows = row.directories.iter().map(|(it, bytes)| {
        cells![
            Cell::Code(it.path.clone()),
            Cell::Bytes(*bytes),
            it.usable_bytes.map(Cell::Bytes),
            it.total_bytes.map(Cell::Bytes),
            it.error.as_ref().map_or("online".to_owned(), ToString::to_string),
        ]
    });
    page.table(Table::new("directories", &["Path", "Stored", "Free", "Disk", "State"], rows));
    Ok(())
}
