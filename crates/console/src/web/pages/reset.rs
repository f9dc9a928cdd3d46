//! The page that resets a group's offsets.
//!
//! The reset applies exactly the offsets that the preview showed, and only if the group's current offsets are
//! still those of the preview.

use std::collections::BTreeSet;

use klamm_client::{Offsets, Position};
use klamm_protocol::ordered::CollectOrdered;

use super::groups;
use super::pieces::{all_done, joined, pinned};
use crate::page::form::Form;
use crate::page::input::{self, Mistake};
use crate::page::model::{Cell, Page, Tone, cells};
use crate::web::visit::{Shown, Stop, Visit, digest};
use crate::words::counted;

const PLACES: [&str; 4] = ["earliest", "latest", "time", "offset"];

pub(super) async fn show(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Groups", Some(name), "Reset offsets");
    let (group, old) = groups::ask(visit, name).await?;
    let assigned = group.members.iter().flat_map(|it| &it.assignment);
    let topics = old
        .keys()
        .chain(assigned)
        .map(|at| &*at.topic)
        .chain([""])
        .chain(visit.input.text("topic"))
        .collect_ordered::<BTreeSet<_>>();
    page.form(
        Form::ask(visit.here(), "Preview")
            .choice("topic", "Topic", topics)
            .line("p", "Partition")
            .value("all")
            .choice("to", "Reset to", PLACES)
            .line("at", "Time or offset")
            .hint("For example 2026-01-31 12:00 (UTC), 2h ago, or 1500"),
    );
    if !visit.input.is_set("to") {
        return Ok(());
    }
    let position = place(visit)?;
    let partitions = match (visit.input.text("topic"), visit.input.text("p")) {
        (Some(topic), _) => visit.chosen("p", &visit.topic(topic).await?)?,
        (None, None | Some("all")) if !old.is_empty() => old.keys().cloned().collect(),
        (None, _) => return Err(Mistake("topic", "select a topic".to_owned()).into()),
    };
    let bounds = visit.all_bounds(partitions.clone()).await?;
    let found = visit.admin.offsets(partitions, position).await?.all()?;
    let plan: Vec<_> = bounds
        .iter()
        .map(|(at, it)| {
            let old = old.get(at).map(|it| it.offset);
            let within = |offset: i64| offset.clamp(it.start, it.end);
            (at, old, within(found[at]), old.map_or(0, |old| within(found[at]) - within(old)))
        })
        .collect();
    let total = |sign: i64| counted(plan.iter().map(|it| (sign * it.3).max(0)).sum::<i64>(), "record");
    let skipped = total(1);
    let repeated = total(-1);
    let state = digest(&Vec::from_iter(plan.iter().map(|it| (it.0, it.1))));
    page.note(Tone::Warn, format!("{name} will skip {skipped} and read {repeated} again."));
    page.table(visit.paged(
        "partitions",
        &["Partition", "Old offset", "New offset", "Skipped", "Again"],
        &plan,
        |&(at, old, new, by)| {
            cells![at.to_string(), old, new, Cell::Count(by.max(0)), Cell::Count((-by).max(0))]
        },
    )?);
    let empty = groups::insist_on_empty(visit, page, &group);
    page.form(
        Form::destroy(visit.again(&["offsets"]), "Reset the offsets")
            .hidden("shown", &state)
            .hidden("offsets", joined(plan.iter().map(|it| it.2), " ")),
    );
    if !empty.and(visit.confirms(&state))? {
        return Ok(());
    }
    let new: Offsets =
        bounds.keys().cloned().zip(pinned(visit, plan.len())?.into_iter().map(Into::into)).collect_ordered();
    let moves = joined(
        plan.iter().map(|&(at, old, ..)| {
            format!("{at} from {} to {}", old.map_or("none".to_owned(), |it| it.to_string()), new[at].offset)
        }),
        ", ",
    );
    all_done(visit.admin.alter_group_offsets(name, new).await?)?;
    Err(Stop::Done(visit.link(&["groups", name]), format!("Reset the offsets: {moves}.")))
}

fn place(visit: &Visit<'_>) -> Result<Position, Mistake> {
    Ok(match visit.input.one_of("to", &PLACES)? {
        "offset" => Position::Offset(visit.input.needed_number("at", 0..=i64::MAX)?),
        "time" => Position::Time(
            input::time_ms(visit.input.needed("at")?).map_err(|why| Mistake("at", why.to_owned()))?,
        ),
        _ if visit.input.text("at").is_some() => {
            return Err(Mistake("to", "select time or offset, or leave “Time or offset” empty".to_owned()));
        }
        "earliest" => Position::Beginning,
        _ => Position::End,
    })
}
