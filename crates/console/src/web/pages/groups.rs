//! The group pages. Offsets and members are fetched with the user's permissions, and the monitor adds its
//! evaluation of them.

use std::collections::BTreeMap;

use klamm_admin::groups::{self, fetch_positions, is_share, total_lag};
use klamm_client::admin::{GroupDescription, GroupMember};
use klamm_client::{Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::components::{Bounds, SortColumn, joined, show_missing};
use super::waiting::{Queue, fetch_queue, show_queue, show_scheduled};
use crate::display::{pluralize, truncate};
use crate::lag::cluster::ClusterLag;
use crate::lag::history::{History, RESOLUTIONS};
use crate::lag::pair::{GroupPartition, Reason, Status};
use crate::page::form::Form;
use crate::page::link::Link;
use crate::page::model::{Block, Cell, Chart, Label, Page, Tone, cells, labels};
use crate::snapshot::rows::GroupRow;
use crate::snapshot::visibility::MissingData;
use crate::web::context::{Outcome, PageError, PageResult, RequestContext, digest};

/// The committed offsets of a consumer group, or the start offsets of a queue.
type Offsets = BTreeMap<TopicPartition, i64>;

const SORT_COLUMNS: [SortColumn<GroupRow>; 3] = [
    ("lag", |group| group.lag),
    ("age", |group| group.age_ms),
    ("members", |group| Some(group.member_count? as i64)),
];

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    page.title = "Groups".to_owned();
    page.is_live = true;
    page.form(Form::query(context.self_link(), "Search").text("q", "Name"));

    let snapshot = context.snapshot().await?;
    let matches = context.search_filter();
    let query = context.input.raw_or_empty("q");
    show_missing(page, &snapshot.missing);
    context.show_monitor_gaps(page);
    let groups: Vec<_> = snapshot
        .groups
        .iter()
        .filter(|group| {
            matches(&group.listing.group_id) || group.risks.keys().any(|risk| risk.matches(query))
        })
        .collect();
    let count = groups.len();

    let columns = labels![
        "Group",
        "Status",
        "Lag",
        "Time lag" => "age",
        "Members",
        "State",
        "Reason",
        "Risks",
    ];
    page.table(context.sorted(
        "groups",
        &columns,
        ("status", "descending"),
        &SORT_COLUMNS,
        groups,
        |group| {
            cells![
                context.item_link("groups", &group.listing.group_id),
                group.status,
                group.lag.map(Cell::Count),
                group.age_ms.map(Cell::Duration),
                group.member_count,
                &group.listing.state,
                group.description.as_ref().map(|text| truncate(text, 300)),
                &group.risks,
            ]
        },
    )?);
    page.text(cells![pluralize(count, "group") + ", as of", Cell::Time(snapshot.time)]);
    Ok(())
}

pub(super) async fn fetch_group(
    context: &RequestContext<'_>,
    name: &str,
) -> Result<(GroupDescription, Offsets), Error> {
    let group = context.admin.describe_groups([name]).await?.one()?;
    let offsets = fetch_positions(context.admin, name, is_share(&group)).await?;
    Ok((group, offsets))
}

pub(super) async fn detail(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult {
    context.set_header(page, "Groups", None, name);
    page.is_live = true;

    let (group, offsets) = fetch_group(context, name).await?;
    let mut missing = MissingData::default();
    let mut owners: BTreeMap<_, _> = offsets.keys().map(|partition| (partition, None)).collect_ordered();
    owners.extend(
        group
            .members
            .iter()
            .flat_map(|member| member.assignment.iter().map(move |partition| (partition, Some(member)))),
    );
    let bounds = context.bounds(owners.keys().copied().cloned().collect(), &mut missing).await;
    let lag = context.cluster.lag.get();
    let queue = fetch_queue(context, name, &group, &mut missing).await;
    let view = GroupView { name, offsets: &offsets, queue: queue.as_ref(), bounds: &bounds, lag: &lag };
    let pair = |partition: &TopicPartition| view.pair(partition);

    let mut rows = Vec::from_iter(owners);
    rows.shared_sort_by_key(|(partition, _)| {
        std::cmp::Reverse(
            pair(partition)
                .map(|pair| (pair.status(), pair.verdict.age_ms))
                .filter(|(status, _)| *status > Status::Ok),
        )
    });
    if let Some((partition, _)) = rows.first() {
        view.show_problem(context, page, partition);
    }
    show_missing(page, &missing);
    context.show_monitor_gaps(page);

    let status =
        rows.iter().filter_map(|(partition, _)| Some(pair(partition)?.status().min(Status::Err))).max();
    let lags: Option<Vec<_>> = offsets.keys().map(|partition| view.partition_lag(partition)).collect();
    page.facts(
        labels!["Status", "Lag", "Time lag" => "age", "Members", "State", "Protocol"],
        cells![
            status,
            lags.map(|lags| Cell::Count(total_lag(&lags))),
            offsets.keys().filter_map(|partition| pair(partition)?.verdict.age_ms).max().map(Cell::Duration),
            group.members.len(),
            &group.state,
            format!("{} {}", group.group_type, group.assignor).trim(),
        ],
    );
    context.add_change_actions(
        page,
        vec![
            ("Reset offsets", context.link(&["groups", name, "reset"])),
            ("Delete the group", context.link(&["groups", name, "delete"])),
        ],
    );

    // The history sums all of the group's topics, so show it only to a user who may see them all.
    if let Some(monitored) = lag.groups.get(name).filter(|group| {
        group.pairs.keys().all(|(topic, index)| offsets.contains_key(&TopicPartition::new(topic, *index)))
    }) {
        charts(context, page, &monitored.history);
    }

    queue.iter().try_for_each(|queue| show_queue(context, page, queue))?;
    let partitions = offsets.keys().chain(queue.iter().flat_map(BTreeMap::keys));
    show_scheduled(context, page, partitions.map(|partition| partition.topic.to_string()).collect_ordered())
        .await?;

    page.heading("Partitions");
    let columns = labels![
        "Partition",
        "Status",
        "Committed offset" => "offset",
        "End offset" => "end",
        "Lag",
        "Time lag" => "age",
        "Member",
    ];
    page.table(context.paginate("partitions", &columns, &rows, |&(partition, owner)| {
        view.row(context, partition, owner)
    })?);
    members(context, page, &group)
}

/// Combines a group's current offsets with the monitor's last evaluation of them.
struct GroupView<'a> {
    name: &'a str,
    offsets: &'a Offsets,
    queue: Option<&'a Queue>,
    bounds: &'a Bounds,
    lag: &'a ClusterLag,
}

impl GroupView<'_> {
    fn pair(&self, partition: &TopicPartition) -> Option<&GroupPartition> {
        let pair =
            self.lag.groups.get(self.name)?.pairs.get(&(partition.topic.clone(), partition.partition))?;
        let offset = *self.offsets.get(partition)?;

        // Do not report an offset as stuck if it has moved since the monitor's last round.
        let is_outdated = pair.last().offset != offset
            && (matches!(pair.status(), Status::Stop | Status::Stall)
                || pair.verdict.reason == Reason::BeyondEnd);
        if is_outdated { None } else { Some(pair) }
    }

    fn partition_lag(&self, partition: &TopicPartition) -> Option<i64> {
        // A queue has finished with some of the records after its start offset.
        if let Some(lag) = self.queue.and_then(|queue| queue.get(partition)?.lag) {
            return Some(lag);
        }

        let end = self.bounds.get(partition)?.end;
        let offset = *self.offsets.get(partition)?;
        let has_only_markers =
            self.pair(partition).is_some_and(|pair| pair.verdict.lag == 0 && pair.last().offset == offset)
                && self.lag.end_offsets(partition)?.end() == Some(end);
        Some(if has_only_markers && offset < end { 0 } else { groups::lag(offset, end) })
    }

    fn next_record_link(&self, context: &RequestContext<'_>, partition: &TopicPartition) -> Option<Link> {
        (self.partition_lag(partition)? > 0).then(|| {
            let offset = (*self.offsets.get(partition)?).max(self.bounds.get(partition)?.start);
            Some(context.record_link(partition, offset).with("group", self.name))
        })?
    }

    /// Adds a note unless the partition is healthy.
    fn show_problem(&self, context: &RequestContext<'_>, page: &mut Page, partition: &TopicPartition) {
        let Some(pair) = self.pair(partition).filter(|pair| pair.status() > Status::Ok) else { return };

        let mut message = cells![format!("{partition}: {}.", pair.describe())];
        if let Some(link) = self.next_record_link(context, partition) {
            message.push(link.named("View the first unread record"));
        }
        page.note(if pair.status() == Status::Warn { Tone::Warn } else { Tone::Bad }, message);
    }

    fn row(
        &self,
        context: &RequestContext<'_>,
        partition: &TopicPartition,
        owner: Option<&GroupMember>,
    ) -> Vec<Cell> {
        let pair = self.pair(partition);
        let committed =
            self.offsets.get(partition).map(|offset| match self.next_record_link(context, partition) {
                Some(link) => link.named(*offset),
                None => (*offset).into(),
            });

        cells![
            context.link(&["topics", &partition.topic]).named(partition.to_string()),
            pair.map(GroupPartition::status),
            committed,
            self.bounds.get(partition).map(|range| range.end),
            self.partition_lag(partition).map(Cell::Count),
            pair.and_then(|pair| pair.verdict.age_ms).map(Cell::Duration),
            owner.map(describe_member),
        ]
    }
}

fn describe_member(member: &GroupMember) -> String {
    format!("{} at {}", truncate(&member.client_id, 100), member.host.trim_start_matches('/'))
}

fn members(context: &RequestContext<'_>, page: &mut Page, group: &GroupDescription) -> PageResult {
    if !group.members.is_empty() {
        page.heading("Members");
        page.table(context.paginate(
            "members",
            &labels!["Client ID" => "client", "Host", "Member ID" => "id", "Partitions"],
            &group.members,
            |member| {
                cells![
                    truncate(&member.client_id, 100),
                    member.host.trim_start_matches('/'),
                    Cell::Code(truncate(member.instance_id.as_ref().unwrap_or(&member.member_id), 140)),
                    member.assignment.len(),
                ]
            },
        )?);
    }
    Ok(())
}

fn charts(context: &RequestContext<'_>, page: &mut Page, history: &History) {
    let resolution = usize::from(context.input.is_set("week"));
    let (step_ms, _) = RESOLUTIONS[resolution];
    let points = || history.points(resolution);

    page.heading(["Last five hours", "Last week"][resolution]);
    page.add(Block::Chart(Chart {
        title: Label::new("Lag in records").with_key("unread_records"),
        unit: Cell::Count,
        step_ms,
        points: points().map(|(time, lag, _)| (time, lag)).collect(),
    }));
    page.add(Block::Chart(Chart {
        title: Label::new("Time lag").with_key("age_of_the_oldest"),
        unit: Cell::Duration,
        step_ms,
        points: points().filter_map(|(time, _, age_ms)| Some((time, age_ms?))).collect(),
    }));
    page.text(
        context
            .self_link()
            .with("week", resolution == 0)
            .named(["Show the last week", "Show the last five hours"][resolution]),
    );
}

/// Warns if the group has members, or fails if the form was submitted. Brokers reject changes to a group that
/// is not empty.
pub(super) fn require_empty(
    context: &RequestContext<'_>,
    page: &mut Page,
    group: &GroupDescription,
) -> PageResult {
    if group.members.is_empty() {
        return Ok(());
    }

    let members = joined(group.members.iter().take(5).map(describe_member), ", ");
    if context.is_confirming() {
        let message = format!("No change was made because the group still has members ({members}).");
        return Err(PageError::Failure(axum::http::StatusCode::CONFLICT, message));
    }

    let count = pluralize(group.members.len(), "member");
    let warning = format!(
        "Stop the group's {count} first ({members}). A running consumer keeps its own position, so the \
         cluster rejects this change until all members have left."
    );
    page.note(Tone::Warn, warning);
    Ok(())
}

pub(super) async fn delete(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult<Outcome> {
    context.set_header(page, "Groups", Some(name), format!("Delete {name}?"));
    let (group, offsets) = fetch_group(context, name).await?;
    let state = digest(&offsets);

    page.note(
        Tone::Bad,
        format!(
            "The group's offsets in {} will be lost. A consumer that uses this group id again will start at \
         the position that auto.offset.reset selects.",
            pluralize(offsets.len(), "partition")
        ),
    );
    page.table(context.paginate(
        "partitions",
        &labels!["Partition", "Committed offset" => "offset"],
        &Vec::from_iter(&offsets),
        |(partition, committed)| cells![partition.to_string(), **committed],
    )?);

    let empty_check = require_empty(context, page, &group);
    page.form(Form::destroy(context.self_link(), "Delete the group").hidden("shown", &state));
    if !empty_check.and(context.is_confirmed(&state))? {
        return Ok(Outcome::Page);
    }

    context.admin.delete_groups([name]).await?.one()?;
    Ok(Outcome::Changed(context.link(&["groups"]), format!("Deleted group {name}.")))
}
