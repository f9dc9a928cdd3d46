//! The group pages. Offsets and members are fetched with the user's permissions, and the monitor adds its
//! evaluation of them.

use std::collections::BTreeMap;

use klamm_client::admin::GroupDescription;
use klamm_client::{Error, Offsets, TopicPartition};
use klamm_protocol::ordered::CollectOrdered;

use super::pieces::{Order, joined, say_missing};
use crate::lag::history::{GRAINS, History};
use crate::lag::pair::Status;
use crate::page::form::Form;
use crate::page::model::{Block, Cell, Chart, Page, Tone, cells};
use crate::survey::rows::GroupRow;
use crate::survey::sight::Missing;
use crate::web::visit::{Shown, Stop, Visit, digest};
use crate::words::{beginning, counted};

const ORDERS: [Order<GroupRow>; 3] =
    [("Lag", |it| it.lag), ("Age", |it| it.age_ms), ("Members", |it| Some(it.member_count? as i64))];

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page) -> Shown {
    page.title = "Groups".to_owned();
    page.is_live = true;
    page.form(Form::ask(visit.here(), "Search").line("q", "Name"));
    let survey = visit.survey().await?;
    let finds = visit.finder();
    let wanted = visit.input.exact("q");
    say_missing(page, &survey.missing);
    visit.say_unwatched(page);
    let all: Vec<_> = survey
        .groups
        .iter()
        .filter(|it| finds(&it.listing.group_id) || it.risks.keys().any(|risk| risk.name() == wanted))
        .collect();
    let count = all.len();
    let columns = ["Group", "Status", "Lag", "Age", "Members", "State", "Reason", "Risks"];
    page.table(visit.sorted("groups", &columns, ("Status", "descending"), &ORDERS, all, |it| {
        cells![
            visit.item("groups", &it.listing.group_id),
            it.status,
            it.lag.map(Cell::Count),
            it.age_ms.map(Cell::Span),
            it.member_count,
            &it.listing.state,
            it.words.as_ref().map(|it| beginning(it, 300)),
            &it.risks,
        ]
    })?);
    page.text(cells![counted(count, "group") + ", as of", Cell::Time(survey.time)]);
    Ok(())
}

pub(super) async fn ask(visit: &Visit<'_>, name: &str) -> Result<(GroupDescription, Offsets), Error> {
    let (group, offsets) =
        tokio::try_join!(visit.admin.describe_groups([name]), visit.admin.group_offsets([name]))?;
    Ok((group.one()?, offsets.one()?))
}

pub(super) async fn one(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Groups", None, name);
    page.is_live = true;
    let (group, offsets) = ask(visit, name).await?;
    let mut missing = Missing::default();
    let mut owners: BTreeMap<_, _> = offsets.keys().map(|at| (at, None)).collect_ordered();
    owners.extend(
        group.members.iter().flat_map(|member| member.assignment.iter().map(move |at| (at, Some(member)))),
    );
    let bounds = visit.bounds(owners.keys().copied().cloned().collect(), &mut missing).await;
    let lag = visit.cluster.lag.get();
    let watched = lag.groups.get(name);
    // Do not report an offset as stuck if it has moved since the monitor's last round.
    let pair = |at: &TopicPartition| {
        let pair = watched?.pairs.get(&(at.topic.clone(), at.partition))?;
        let offset = offsets.get(at)?.offset;
        Some(pair)
            .filter(|it| it.last().offset == offset || !matches!(it.status(), Status::Stop | Status::Stall))
    };
    let behind = |at: &TopicPartition| {
        let end = bounds.get(at)?.end;
        let offset = offsets.get(at)?.offset;
        let has_only_markers = pair(at).is_some_and(|it| it.verdict.lag == 0 && it.last().offset == offset)
            && lag.ends_of(at)?.end() == Some(end);
        Some(if has_only_markers { 0 } else { (end - offset).max(0) })
    };
    let next = |at: &TopicPartition| {
        (behind(at)? > 0)
            .then(|| visit.record_link(at, offsets[at].offset.max(bounds[at].start)).with("group", name))
    };
    let mut rows = Vec::from_iter(owners);
    rows.sort_by_cached_key(|(at, _)| {
        std::cmp::Reverse(pair(at).map(|it| (it.status(), it.verdict.age_ms)).filter(|it| it.0 > Status::Ok))
    });
    let status = rows.iter().filter_map(|(at, _)| Some(pair(at)?.status().min(Status::Err))).max();
    if let Some((at, _)) = rows.first()
        && let Some(worst) = pair(at).filter(|it| it.status() > Status::Ok)
    {
        let words = [
            Some(format!("{at}: {}.", worst.words()).into()),
            next(at).map(|it| it.named("View the first unread record")),
        ];
        page.note(
            if worst.status() == Status::Warn { Tone::Warn } else { Tone::Bad },
            Vec::from_iter(words.into_iter().flatten()),
        );
    }
    say_missing(page, &missing);
    visit.say_unwatched(page);
    page.facts(
        ["Status", "Lag", "Age", "Members", "State", "Protocol"],
        cells![
            status,
            offsets.keys().map(behind).sum::<Option<i64>>().map(Cell::Count),
            offsets.keys().filter_map(|at| pair(at)?.verdict.age_ms).max().map(Cell::Span),
            group.members.len(),
            &group.state,
            format!("{} {}", group.group_type, group.assignor).trim(),
        ],
    );
    visit.offer(
        page,
        vec![
            ("Reset offsets", visit.link(&["groups", name, "reset"])),
            ("Delete the group", visit.link(&["groups", name, "delete"])),
        ],
    );
    // The history sums all of the group's topics, so show it only to a user who may see them all.
    if let Some(watched) =
        watched.filter(|it| it.pairs.keys().all(|at| offsets.contains_key(&TopicPartition::new(&at.0, at.1))))
    {
        charts(visit, page, &watched.history);
    }
    page.heading("Partitions");
    page.table(visit.paged(
        "partitions",
        &["Partition", "Status", "Offset", "End", "Lag", "Age", "Member"],
        &rows,
        |&(at, owner)| {
            cells![
                visit.link(&["topics", &at.topic]).named(at.to_string()),
                pair(at).map(|it| it.status()),
                offsets.get(at).map(|it| next(at).map_or(it.offset.into(), |link| link.named(it.offset))),
                bounds.get(at).map(|it| it.end),
                behind(at).map(Cell::Count),
                pair(at).and_then(|it| it.verdict.age_ms).map(Cell::Span),
                owner.map(|it| format!(
                    "{} at {}",
                    beginning(&it.client_id, 100),
                    it.host.trim_start_matches('/')
                )),
            ]
        },
    )?);
    members(visit, page, &group)
}

fn members(visit: &Visit<'_>, page: &mut Page, group: &GroupDescription) -> Shown {
    if !group.members.is_empty() {
        page.heading("Members");
        page.table(visit.paged(
            "members",
            &["Client", "Host", "Id", "Partitions"],
            &group.members,
            |it| {
                cells![
                    beginning(&it.client_id, 100),
                    it.host.trim_start_matches('/'),
                    Cell::Code(beginning(it.instance_id.as_ref().unwrap_or(&it.member_id), 140)),
                    it.assignment.len(),
                ]
            },
        )?);
    }
    Ok(())
}

fn charts(visit: &Visit<'_>, page: &mut Page, history: &History) {
    let grain = usize::from(visit.input.is_set("week"));
    let step_ms = GRAINS[grain].0;
    let points = || history.points(grain);
    page.heading(["Last five hours", "Last week"][grain]);
    page.add(Block::Chart(Chart {
        title: "Unread records",
        unit: Cell::Count,
        step_ms,
        points: points().map(|it| (it.0, it.1)).collect(),
    }));
    page.add(Block::Chart(Chart {
        title: "Age of the oldest",
        unit: Cell::Span,
        step_ms,
        points: points().filter_map(|it| Some((it.0, it.2?))).collect(),
    }));
    page.text(
        visit
            .here()
            .with("week", grain == 0)
            .named(["Show the last week", "Show the last five hours"][grain]),
    );
}

/// Warns if the group has members, or fails if the form was submitted. Brokers reject changes to a group that
/// is not empty.
pub(super) fn insist_on_empty(visit: &Visit<'_>, page: &mut Page, group: &GroupDescription) -> Shown {
    let who =
        joined(
            group.members.iter().take(5).map(|it| {
                format!("{} at {}", beginning(&it.client_id, 100), it.host.trim_start_matches('/'))
            }),
            ", ",
        );
    match group.members.len() {
        0 => {}
        _ if visit.is_sent => return Err(Stop::Failure(axum::http::StatusCode::CONFLICT, format!("No change was made because the group still has members ({who})."))),
        count => page.note(Tone::Warn, format!("Stop the group's {} first ({who}). A running consumer keeps its own position, so the cluster \
             rejects this change until all members have left.", counted(count, "member"))),
    }
    Ok(())
}

pub(super) async fn delete(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Groups", Some(name), format!("Delete {name}?"));
    let (group, offsets) = ask(visit, name).await?;
    let state = digest(&offsets);
    page.note(
        Tone::Bad,
        format!(
            "The group's offsets in {} will be lost. A consumer that uses this group id again will start at \
         the position that auto.offset.reset selects.",
            counted(offsets.len(), "partition")
        ),
    );
    page.table(visit.paged(
        "partitions",
        &["Partition", "Offset"],
        &Vec::from_iter(&offsets),
        |(at, it)| cells![at.to_string(), it.offset],
    )?);
    let empty = insist_on_empty(visit, page, &group);
    page.form(Form::destroy(visit.here(), "Delete the group").hidden("shown", &state));
    if !empty.and(visit.confirms(&state))? {
        return Ok(());
    }
    visit.admin.delete_groups([name]).await?.one()?;
    Err(Stop::Done(visit.link(&["groups"]), format!("Deleted group {name}.")))
}
