//! The broker pages: brokers and their log directories, reassignments, the controller quorum, and feature
//! levels.

use std::collections::BTreeSet;

use klamm_admin::cluster::health::{Level, is_transient};
use klamm_admin::cluster::nodes::{Node, Nodes};
use klamm_client::admin::LogDir;
use klamm_util::ordered::{CollectOrdered, singleton};

use super::components::{joined, show_missing};
use super::health::Health;
use crate::page::model::{Block, Cell, Label, Page, Table, Tone, cells, labels};
use crate::snapshot::reassignments::{Progress, ReassignmentRow};
use crate::snapshot::rows::BrokerRow;
use crate::snapshot::visibility::MissingData;
use crate::web::context::{PageError, PageResult, RequestContext};

const COLUMNS: [Label; 9] = labels![
    "Address",
    "Rack",
    "Leader partitions",
    "Replicas",
    "Write rate",
    "Log size",
    "Disk used",
    "Free space",
    "State",
];

/// Returns the used and the total bytes of a directory's disk, if the broker reports them.
fn disk_usage(directory: &LogDir) -> Option<(i64, i64)> {
    let total_bytes = directory.total_bytes.filter(|bytes| *bytes > 0)?;
    Some((total_bytes.saturating_sub(directory.usable_bytes?), total_bytes))
}

fn disk_used_cell(directory: &LogDir) -> Cell {
    disk_usage(directory).map(|(used_bytes, total_bytes)| Cell::share(used_bytes, total_bytes)).into()
}

fn progress_cells(progress: Option<Progress>) -> Vec<Cell> {
    cells![
        progress.map(|progress| Cell::Bytes(progress.copied_bytes)),
        progress.map(|progress| Cell::Bytes(progress.total_bytes)),
        progress.map(|progress| Cell::share(progress.copied_bytes, progress.total_bytes)),
    ]
}

fn show_reassignments(
    context: &RequestContext<'_>,
    page: &mut Page,
    rows: &[&ReassignmentRow],
) -> PageResult {
    if rows.is_empty() {
        return Ok(());
    }

    page.heading("Reassignments");
    let total = rows.iter().filter_map(|row| row.progress).reduce(Progress::plus);
    page.facts(
        labels!["Reassigning partitions", "Copied", "To copy in total", "Progress"],
        [cells![rows.len()], progress_cells(total)].concat(),
    );

    let columns = labels![
        "Topic",
        "Partition",
        "Adding replicas",
        "Removing replicas",
        "Copied",
        "To copy in total",
        "Progress",
    ];
    page.table(context.paginate("reassignments", &columns, rows, |row| {
        let placement = cells![
            context.item_link("topics", &row.partition.topic),
            row.partition.partition,
            joined(&row.adding, ", "),
            joined(&row.removing, ", "),
        ];
        [placement, progress_cells(row.progress)].concat()
    })?);
    Ok(())
}

fn level(is_problem: bool) -> Level {
    if is_problem { Level::Problem } else { Level::Warning }
}

/// Shows the conditions of one broker, or of all nodes.
fn show_conditions(page: &mut Page, nodes: &Nodes, only: Option<i32>) {
    let mut rows = Vec::new();
    for (id, node) in nodes.brokers.iter().filter(|(id, _)| only.is_none_or(|only| only == **id)) {
        for condition in node.conditions.iter().flatten().flatten() {
            rows.push(cells![format!("Broker {id}"), level(condition.is_problem), &condition.message]);
        }
    }
    for (id, report) in nodes.controllers.iter().filter(|_| only.is_none()) {
        for condition in report.iter().flatten().flatten() {
            rows.push(cells![format!("Controller {id}"), level(condition.is_problem), &condition.message]);
        }
    }
    if !rows.is_empty() {
        page.heading("Conditions");
        page.table(Table::new("conditions", &labels!["Node", "Level", "Condition"], rows.into_iter()));
    }
}

fn state_cell(node: Option<&Node>, row: &BrokerRow) -> Cell {
    let conditions = match node.and_then(|node| node.conditions.as_ref()) {
        None => return Cell::Badge(Tone::Bad, "offline".to_owned()),
        Some(Err(error)) if is_transient(error) => {
            return Cell::Badge(Tone::Bad, "not responding".to_owned());
        }
        Some(conditions) => conditions.as_deref().unwrap_or_default(),
    };

    let worst = conditions.iter().map(|condition| level(condition.is_problem)).min();
    let badges =
        Vec::from_iter(worst.map(Cell::from).into_iter().chain(row.risks.keys().map(|risk| (*risk).into())));
    if badges.is_empty() { Cell::Badge(Tone::Good, "online".to_owned()) } else { badges.into() }
}

fn broker_cells(health: &Health, nodes: &Nodes, id: i32) -> Vec<Cell> {
    let node = nodes.brokers.get(&id);
    let unknown = BrokerRow::default();
    let row = health.snapshot.as_ref().map(|snapshot| snapshot.brokers.get(&id).unwrap_or(&unknown));
    let counts = row.map(|row| [row.leader_count, row.replica_count]);
    let row = row.unwrap_or(&unknown);

    // Directories may share a disk, so their space cannot be added up. The fullest one matters most.
    let used_share =
        |directory: &LogDir| disk_usage(directory).map_or(-1.0, |(used, total)| used as f64 / total as f64);
    let directories = row.directories.iter().map(|(directory, _)| directory);
    let fullest = directories.max_by(|one, other| used_share(one).total_cmp(&used_share(other)));

    cells![
        node.map(|node| format!("{}:{}", node.broker.host, node.broker.port)),
        node.and_then(|node| node.broker.rack.as_ref()),
        counts.map(|[leaders, _]| leaders),
        counts.map(|[_, replicas]| replicas),
        row.rate.map(Cell::Rate),
        row.directories.iter().map(|(_, bytes)| *bytes).reduce(i64::saturating_add).map(Cell::Bytes),
        fullest.map(disk_used_cell),
        fullest.and_then(|directory| directory.usable_bytes).map(Cell::Bytes),
        state_cell(node, row),
    ]
}

/// Returns the registered brokers, and those that only have replicas.
fn broker_ids(health: &Health, nodes: &Nodes) -> BTreeSet<i32> {
    let with_replicas = health.snapshot.iter().flat_map(|snapshot| snapshot.brokers.keys());
    nodes.brokers.keys().chain(with_replicas).copied().collect_ordered()
}

async fn fetch(context: &RequestContext<'_>, page: &mut Page) -> (Health, MissingData) {
    page.is_live = true;
    let health = Health::fetch(context.cluster, &context.cache_key, context.admin).await;
    page.as_of = health.snapshot.as_ref().map(|snapshot| snapshot.time);
    let missing = match &health.snapshot {
        Some(snapshot) => snapshot.missing.0.clone(),
        None => singleton(("replicas and disks", "the brokers have not reported them".to_owned())),
    };
    (health, MissingData(missing))
}

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    page.title = "Brokers".to_owned();
    let (health, mut missing) = fetch(context, page).await;
    let nodes = health.nodes.as_ref().as_ref().map_err(Clone::clone)?;
    let snapshot = health.snapshot.as_deref();

    let quorum = missing.ok_or_record("controllers", nodes.quorum.as_ref().map_err(Clone::clone));
    let features = missing.ok_or_record("features", context.admin.describe_features().await);
    let reassignments = snapshot.and_then(|snapshot| {
        missing.ok_or_record("reassignments", snapshot.reassignments.as_deref().map_err(Clone::clone))
    });
    show_missing(page, &missing);

    let columns = [&labels!["Broker"][..], &COLUMNS].concat();
    page.table(context.paginate("brokers", &columns, &Vec::from_iter(broker_ids(&health, nodes)), |id| {
        let link = context.link(&["brokers", &id.to_string()]).named(format!("Broker {id}"));
        [vec![link], broker_cells(&health, nodes, *id)].concat()
    })?);
    page.add(Block::Actions(vec![(
        Label::new("Configuration of all brokers"),
        context.link(&["configs", "broker", ""]),
    )]));
    show_conditions(page, nodes, None);
    show_reassignments(context, page, &Vec::from_iter(reassignments.unwrap_or_default()))?;

    if let Some(quorum) = quorum.map(|state| &state.quorum) {
        page.heading("Controllers");
        page.facts(
            labels!["Cluster ID", "Leader epoch", "High watermark"],
            cells![
                snapshot.map(|snapshot| Cell::Code(snapshot.cluster_id.clone())),
                quorum.leader_epoch,
                quorum.high_watermark
            ],
        );
        let replicas = Vec::from_iter(
            quorum
                .voters
                .iter()
                .map(|voter| (voter, "voter"))
                .chain(quorum.observers.iter().map(|observer| (observer, "observer"))),
        );
        page.table(context.paginate(
            "quorum",
            &labels!["Node", "Role", "Last caught up", "Lag"],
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

    if let Some(levels) = features.map(|described| described.features).filter(|levels| !levels.is_empty()) {
        page.heading("Features");
        let rows = levels.iter().map(|(name, feature)| {
            cells![
                name,
                i32::from(feature.level),
                format!("{} to {}", feature.supported.start(), feature.supported.end())
            ]
        });
        page.table(Table::new("features", &labels!["Feature", "Level", "Supported levels"], rows));
    }
    Ok(())
}

pub(super) async fn detail(context: &RequestContext<'_>, page: &mut Page, id: &str) -> PageResult {
    context.set_header(page, "Brokers", None, format!("Broker {id}"));
    let (health, missing) = fetch(context, page).await;
    let nodes = health.nodes.as_ref().as_ref().map_err(Clone::clone)?;
    let broker = &id
        .parse()
        .ok()
        .filter(|id| broker_ids(&health, nodes).contains(id))
        .ok_or_else(|| PageError::not_found("There is no broker with this id."))?;

    page.facts(COLUMNS, broker_cells(&health, nodes, *broker));
    page.add(Block::Actions(vec![(Label::new("Configuration"), context.link(&["configs", "broker", id]))]));
    show_conditions(page, nodes, Some(*broker));

    page.heading("Log directories");
    show_missing(page, &missing);
    let Some(snapshot) = &health.snapshot else { return Ok(()) };
    let directories = snapshot.brokers.get(broker).map_or(&[][..], |row| &row.directories);
    let rows = directories.iter().map(|(directory, bytes)| {
        cells![
            Cell::Code(directory.path.clone()),
            Cell::Bytes(*bytes),
            directory.usable_bytes.map(Cell::Bytes),
            directory.total_bytes.map(Cell::Bytes),
            disk_used_cell(directory),
            directory.error.as_ref().map_or("online".to_owned(), ToString::to_string),
        ]
    });
    let columns = labels!["Path", "Log size", "Free space", "Capacity", "Disk used", "State"];
    page.table(Table::new("directories", &columns, rows));

    let reassignments = snapshot.reassignments.iter().flatten();
    let involved =
        reassignments.filter(|change| change.adding.contains(broker) || change.removing.contains(broker));
    show_reassignments(context, page, &Vec::from_iter(involved))
}
