//! The group pages. Offsets and members are fetched with the user's permissions, and the monitor adds its
//! evaluation of them.

use std::collections::BTreeMap;

use klamm_admin::groups::{GroupProgress, add_assigned, fetch_progress, is_share, offsets_of};
use klamm_admin::progress::{self, Progress, total_lag};
use klamm_client::admin::{GroupDescription, GroupMember};
use klamm_client::{Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::components::{Bounds, SortColumn, joined, show_missing};
use super::waiting::{show_queue, show_scheduled};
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

const SORT_COLUMNS: [SortColumn<GroupRow>; 3] = [
    ("lag", |group| group.lag),
    ("time_lag", |group| group.age_ms),
    ("members", |group| Some(group.member_count? as i64)),
];

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    page.title = "Groups".to_owned();
    page.is_live = true;
    page.form(Form::query(context.self_link(), "Search").text("q", "Name"));

    let snapshot = context.snapshot().await?;
    page.as_of = Some(snapshot.time);
    let matches = context.search_filter();
    let query = context.input.raw_or_empty("q");
    show_missing(page, &snapshot.missing);
    context.show_monitor_gaps(page);
    let groups: Vec<_> = snapshot
        .groups
        .iter()
        .filter(|group| {
            matches(&group.listing.group_id) || group.risks.keys().any(|risk| risk.label() == query)
        })
        .collect();
    let count = groups.len();

    let columns = labels!["Group", "Status", "Lag", "Time lag", "Members", "State", "Reason", "Risks",];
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
    page.text(pluralize(count, "group"));
    Ok(())
}

pub(super) async fn fetch_group(
    context: &RequestContext<'_>,
    name: &str,
) -> Result<(GroupDescription, GroupProgress), Error> {
    let group = context.admin.describe_groups([name]).await?.one()?;
    let progress = fetch_progress(context.admin, vec![name.to_owned()], is_share(&group)).await?.one()?;
    Ok((group, progress))
}

pub(super) async fn detail(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult {
    context.set_header(page, "Groups", None, name);
    page.is_live = true;
    show_skipped(context, page)?;

    let (group, mut progress) = fetch_group(context, name).await?;
    let lag = context.cluster.lag.get();
    let monitored = lag.groups.get(name);
    add_assigned(&mut progress, &group);
    // A consumer that fails at its start is no member most of the time.
    for ((topic, index), _) in
        monitored.iter().flat_map(|group| &group.pairs).filter(|(_, pair)| pair.is_uncommitted)
    {
        if !context.cluster.needs_filtering || context.snapshot().await?.topic(topic).is_some() {
            progress.entry(TopicPartition::new(topic, *index)).or_default();
        }
    }

    let mut missing = MissingData::default();
    let bounds = context.bounds(progress.keys().cloned().collect(), &mut missing).await;
    let view = GroupView { name, progress: &progress, bounds: &bounds, lag: &lag };
    let mut owners: BTreeMap<_, _> = progress.keys().map(|partition| (partition, None)).collect_ordered();
    for member in &group.members {
        owners.extend(member.assignment.iter().map(|partition| (partition, Some(member))));
    }

    let mut rows = Vec::from_iter(owners);
    rows.shared_sort_by_key(|(partition, _)| {
        let pair = view.pair(partition).filter(|pair| pair.status() > Status::Ok);
        std::cmp::Reverse(pair.map(|pair| (pair.status(), pair.verdict.age_ms)))
    });
    let stranded = monitored.filter(|group| group.is_stranded);
    match (stranded, rows.first()) {
        (Some(group), _) => page.note(Tone::Bad, format!("The status is ERR, because {}.", group.describe())),
        (None, Some((partition, _))) => view.show_problem(context, page, partition),
        (None, None) => {}
    }
    show_missing(page, &missing);
    context.show_monitor_gaps(page);

    let lags = Vec::from_iter(progress.keys().map(|partition| view.partition_lag(partition)));
    page.facts(
        labels!["Status", "Lag", "Time lag", "Members", "State", "Protocol"],
        cells![
            stranded.map(|group| group.status()).or(view.status()),
            total_lag(&lags).map(Cell::Count),
            view.age_ms().map(Cell::Duration),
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
    if let Some(monitored) = monitored.filter(|group| {
        group.pairs.keys().all(|(topic, index)| progress.contains_key(&TopicPartition::new(topic, *index)))
    }) {
        charts(context, page, &monitored.history);
    }

    if is_share(&group) {
        show_queue(context, page, &progress, &bounds)?;
    }
    show_scheduled(
        context,
        page,
        progress.keys().map(|partition| partition.topic.to_string()).collect_ordered(),
    )
    .await?;

    page.heading("Partitions");
    let columns =
        labels!["Partition", "Status", "Committed offset", "End offset", "Lag", "Time lag", "Member",];
    page.table(context.paginate("partitions", &columns, &rows, |&(partition, owner)| {
        view.row(context, partition, owner)
    })?);
    members(context, page, &group)
}

/// Links to the one record that a reset has skipped.
fn show_skipped(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    let number = |name| context.input.number(name, 0..=i64::MAX);
    if let (Some(topic), Some(index), Some(offset)) =
        (context.input.text("topic"), number("p")?, number("skipped")?)
    {
        let link = context.record_link(&TopicPartition::new(topic, index as i32), offset);
        page.text(link.named("View or resend the skipped record"));
    }
    Ok(())
}

/// Combines a group's current progress with the monitor's last evaluation of it.
struct GroupView<'a> {
    name: &'a str,
    progress: &'a GroupProgress,
    bounds: &'a Bounds,
    lag: &'a ClusterLag,
}

impl GroupView<'_> {
    fn progress(&self, partition: &TopicPartition) -> Option<&Progress> {
        self.progress.get(partition)?.as_ref()
    }

    fn evaluated(&self, partition: &TopicPartition) -> Option<&GroupPartition> {
        Some(self.lag.groups.get(self.name)?.pairs.get(&(partition.topic.clone(), partition.partition))?)
    }

    /// Returns whether the group has finished a record since the monitor's last round.
    fn has_moved(&self, partition: &TopicPartition, pair: &GroupPartition) -> bool {
        let state = |progress: &Progress| (progress.offset, progress.finished_count(None));
        pair.progress().as_ref().map(state) != self.progress(partition).map(state)
    }

    /// Returns the monitor's evaluation, unless it is about an offset that the group has left since.
    fn pair(&self, partition: &TopicPartition) -> Option<&GroupPartition> {
        self.evaluated(partition).filter(|pair| {
            let is_about_offset = matches!(pair.status(), Status::Stop | Status::Stall)
                || pair.verdict.reason == Reason::BeyondEnd;
            !(is_about_offset && self.has_moved(partition, pair))
        })
    }

    /// A partition whose evaluation is outdated keeps the group from being OK.
    fn status(&self) -> Option<Status> {
        let evaluated = self.progress.keys().filter(|partition| self.evaluated(partition).is_some());
        let statuses =
            Vec::from_iter(evaluated.map(|partition| self.pair(partition).map(GroupPartition::status)));
        let worst = statuses.iter().copied().max()??.min(Status::Err);
        (worst > Status::Ok || !statuses.contains(&None)).then_some(worst)
    }

    fn age_ms(&self) -> Option<i64> {
        self.progress
            .keys()
            .try_fold(None, |oldest, partition| Some(oldest.max(Some(self.pair(partition)?.age_ms()?))))?
    }

    fn partition_lag(&self, partition: &TopicPartition) -> Option<i64> {
        let log = self.bounds.get(partition)?;
        // Only the monitor has looked whether the remaining offsets are records.
        let is_evaluated =
            self.lag.end_offsets(partition).and_then(|ends| ends.bounds()).as_ref() == Some(log);
        let pair = self.evaluated(partition).filter(|pair| is_evaluated && !self.has_moved(partition, pair));
        let current = progress::lag(self.progress(partition), log)?;
        Some(pair.and_then(GroupPartition::lag).map_or(current, |evaluated| evaluated.min(current)))
    }

    fn next_record_link(&self, context: &RequestContext<'_>, partition: &TopicPartition) -> Option<Link> {
        let log = self.bounds.get(partition)?;
        let offset = self.progress(partition)?.first_unfinished(log);
        (self.partition_lag(partition)? > 0)
            .then(|| context.record_link(partition, offset).with("group", self.name))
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
            self.progress(partition).map(|progress| match self.next_record_link(context, partition) {
                Some(link) => link.named(progress.offset),
                None => progress.offset.into(),
            });

        cells![
            context.link(&["topics", &partition.topic]).named(partition.to_string()),
            pair.map(GroupPartition::status),
            committed,
            self.bounds.get(partition).map(|range| range.end),
            self.partition_lag(partition).map(Cell::Count),
            pair.and_then(GroupPartition::age_ms).map(Cell::Duration),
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
            &labels!["Client ID", "Host", "Member ID", "Partitions"],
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
        title: Label::new("Lag in records"),
        unit: Cell::Count,
        step_ms,
        points: points().map(|(time, lag, _)| (time, lag)).collect(),
    }));
    page.add(Block::Chart(Chart {
        title: Label::new("Time lag"),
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
    let (group, progress) = fetch_group(context, name).await?;
    let offsets = offsets_of(&progress);
    let finished = Vec::from_iter(progress.values().flatten().map(|progress| progress.finished_count(None)));
    let state = digest(&(&offsets, finished));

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
        &labels!["Partition", "Committed offset"],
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
