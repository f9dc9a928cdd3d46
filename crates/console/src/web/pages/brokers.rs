//! The broker pages: brokers and their log directories, the controller quorum, and feature levels.

use super::components::show_missing;
use crate::page::model::{Block, Cell, Label, Page, Table, Tone, cells, labels};
use crate::snapshot::rows::BrokerRow;
use crate::snapshot::visibility::MissingData;
use crate::web::context::{EarlyExit, PageResult, RequestContext};

const COLUMNS: [Label; 6] = labels![
    "Address",
    "Rack",
    "Leader partitions" => "leads",
    "Replicas",
    "Log size" => "stored",
    "State",
];

fn broker_cells(row: &BrokerRow) -> Vec<Cell> {
    let state = match &row.broker {
        None => Cell::Badge(Tone::Bad, "offline".to_owned()).with_json_value("away"),
        Some(_) if row.risks.is_empty() => {
            Cell::Badge(Tone::Good, "online".to_owned()).with_json_value("serving")
        }
        Some(_) => Cell::from(&row.risks),
    };
    cells![
        row.broker.as_ref().map(|it| format!("{}:{}", it.host, it.port)),
        row.broker.as_ref().and_then(|it| it.rack.as_ref()),
        row.leader_count,
        row.replica_count,
        row.directories.iter().map(|(_, bytes)| *bytes).reduce(i64::saturating_add).map(Cell::Bytes),
        state,
    ]
}

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    page.title = "Brokers".to_owned();
    page.is_live = true;
    let (snapshot, quorum, features) =
        tokio::join!(context.snapshot(), context.admin.describe_quorum(), context.admin.describe_features());
    let snapshot = snapshot?;
    let mut missing = MissingData(snapshot.missing.0.clone());
    let quorum = missing.ok_or_record("controllers", quorum);
    let features = missing.ok_or_record("features", features);
    show_missing(page, &missing);
    page.table(context.paginate(
        "brokers",
        &[&labels!["Broker"][..], &COLUMNS].concat(),
        &Vec::from_iter(&snapshot.brokers),
        |(id, row)| {
            [
                cells![context.link(&["brokers", &id.to_string()]).named(format!("Broker {id}"))],
                broker_cells(row),
            ]
            .concat()
        },
    )?);
    page.add(Block::Actions(vec![(
        Label::new("Configuration of all brokers"),
        context.link(&["configs", "broker", ""]),
    )]));
    if let Some(quorum) = quorum {
        page.heading("Controllers");
        page.facts(
            labels!["Cluster ID", "Leader epoch" => "epoch", "High watermark"],
            cells![Cell::Code(snapshot.cluster_id.clone()), quorum.leader_epoch, quorum.high_watermark],
        );
        let replicas = Vec::from_iter(
            quorum
                .voters
                .iter()
                .map(|it| (it, "voter"))
                .chain(quorum.observers.iter().map(|it| (it, "observer"))),
        );
        page.table(context.paginate(
            "quorum",
            &labels!["Node", "Role", "Last caught up" => "caught_up_at", "Lag" => "behind"],
            &replicas,
            |&(replica, role)| {
                cells![
                    format!("Node {}", replica.id),
                    if replica.id == quorum.leader_id { "leader" } else { role },
                    replica.last_caught_up_ms.map(Cell::Time),
                    Cell::Count((quorum.high_watermark - replica.log_end_offset).max(0)),
                ]
            },
        )?);
    }
    if let Some(levels) = features.map(|it| it.features).filter(|levels| !levels.is_empty()) {
        page.heading("Features");
        let rows = levels.iter().map(|(name, feature)| {
            cells![
                name,
                i32::from(feature.level),
                format!("{} to {}", feature.supported.start(), feature.supported.end())
            ]
        });
        page.table(Table::new(
            "features",
            &labels!["Feature", "Level", "Supported levels" => "supported"],
            rows,
        ));
    }
    Ok(())
}

pub(super) async fn detail(context: &RequestContext<'_>, page: &mut Page, id: &str) -> PageResult {
    context.set_header(page, "Brokers", None, format!("Broker {id}"));
    page.is_live = true;
    let snapshot = context.snapshot().await?;
    let row = id
        .parse()
        .ok()
        .and_then(|id| snapshot.brokers.get(&id))
        .ok_or_else(|| EarlyExit::not_found("There is no broker with this id."))?;
    page.facts(COLUMNS, broker_cells(row));
    page.add(Block::Actions(vec![(Label::new("Configuration"), context.link(&["configs", "broker", id]))]));
    page.heading("Log directories");
    show_missing(page, &snapshot.missing);
    let rows = row.directories.iter().map(|(directory, bytes)| {
        cells![
            Cell::Code(directory.path.clone()),
            Cell::Bytes(*bytes),
            directory.usable_bytes.map(Cell::Bytes),
            directory.total_bytes.map(Cell::Bytes),
            directory.error.as_ref().map_or("online".to_owned(), ToString::to_string),
        ]
    });
    let columns =
        labels!["Path", "Log size" => "stored", "Free space" => "free", "Capacity" => "disk", "State"];
    page.table(Table::new("directories", &columns, rows));
    Ok(())
}
