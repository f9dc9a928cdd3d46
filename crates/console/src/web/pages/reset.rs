//! The page that resets a group's offsets.
//!
//! The reset applies exactly the offsets that the preview showed, and only if the group has finished no record
//! since.

use std::collections::{BTreeMap, BTreeSet};

use klamm_admin::groups::{is_share, offsets_of, set_positions};
use klamm_admin::offsets::{OffsetChange, ResetTarget, new_offsets, plan_reset};
use klamm_client::Position;
use klamm_util::ordered::CollectOrdered;

use super::components::{joined, previewed_offsets, require_all_succeeded, show_time};
use super::groups;
use crate::page::form::Form;
use crate::page::input::{self, ValidationError};
use crate::page::model::{Cell, Page, Tone, cells, labels};
use crate::web::context::{Outcome, PageResult, RequestContext};

const TARGETS: [&str; 4] = ["earliest", "latest", "time", "offset"];

pub(super) async fn show(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult<Outcome> {
    context.set_header(page, "Groups", Some(name), "Reset offsets");
    let (group, progress) = groups::fetch_group(context, name).await?;
    let old = offsets_of(&progress);
    let assigned = group.members.iter().flat_map(|member| &member.assignment);
    let topics = old
        .keys()
        .chain(assigned)
        .map(|partition| &*partition.topic)
        .chain([""])
        .chain(context.input.text("topic"))
        .collect_ordered::<BTreeSet<_>>();
    page.form(
        Form::query(context.self_link(), "Preview")
            .select("topic", "Topic", topics)
            .text("p", "Partition")
            .value("all")
            .select("to", "Reset to", TARGETS)
            .text("at", "Time or offset")
            .hint("For example 2026-01-31 12:00 +01:00, 2h ago, or 1500"),
    );
    if !context.input.is_set("to") {
        return Ok(Outcome::Page);
    }

    let position = target_position(context)?;
    let partitions = match (context.input.text("topic"), context.input.text("p")) {
        (Some(topic), _) => context.selected_partitions("p", &context.topic(topic).await?)?,
        (None, None | Some("all")) if !old.is_empty() => old.keys().cloned().collect(),
        (None, _) => return Err(ValidationError("topic", "select a topic".to_owned()).into()),
    };
    let bounds = context.all_bounds(partitions).await?;
    let (group, progress) = groups::fetch_group(context, name).await?;
    let new = new_offsets(context.admin, &bounds, &old, &ResetTarget::At(position)).await?;
    let plan = plan_reset(&bounds, &progress, &new);

    show_time(page, "The group restarts with the first record at or after", position);
    page.note(Tone::Warn, format!("{name} will {}.", plan.describe()));
    page.text("Like the lag, the counts include transaction markers and the gaps that compaction has left.");
    if is_share(&group)
        && plan.0.iter().any(|(_, change)| change.effect.repeated > 0 && change.old < Some(change.new))
    {
        page.note(
            Tone::Bad,
            "A reset makes a queue forget the jobs that it has finished after the new offset, so they run again. To give up \
             one job alone, let a member reject it.",
        );
    }
    page.table(context.paginate(
        "partitions",
        &labels!["Partition", "Old offset", "New offset", "Skipped", "Reread"],
        &plan.0,
        |(partition, OffsetChange { old, new, effect, .. })| {
            cells![
                partition.to_string(),
                *old,
                *new,
                Cell::Count(effect.skipped),
                Cell::Count(effect.repeated)
            ]
        },
    )?);

    let state = (Vec::from_iter(bounds.keys()), plan.basis());
    let plan = plan.0;
    let empty_check = groups::require_empty(context, page, &group);
    let offsets = joined(plan.iter().map(|(_, change)| change.new), " ");
    if !empty_check.and(context.confirm(page, "Reset the offsets", &state, Some(("offsets", offsets))))? {
        return Ok(Outcome::Page);
    }

    // The previewed offsets are applied, because a target such as the end may have moved since.
    let new: BTreeMap<_, _> =
        bounds.keys().cloned().zip(previewed_offsets(context, plan.len())?).collect_ordered();
    let moves = joined(
        plan.iter().map(|(partition, change)| {
            let old = change.old.map_or("none".to_owned(), |offset| offset.to_string());
            format!("{partition} from {old} to {}", new[partition])
        }),
        ", ",
    );
    let mut next = context.link(&["groups", name]);
    if let [(partition, change)] = &plan[..]
        && (change.effect.skipped, change.new) == (1, new[partition])
        && let Some(old) = &progress[partition]
    {
        let skipped = old.first_unfinished(&bounds[partition]);
        next = next.with("topic", &partition.topic).with("p", partition.partition).with("skipped", skipped);
    }

    require_all_succeeded(set_positions(context.admin, name, is_share(&group), new).await?)?;
    Ok(Outcome::Changed(next, format!("The offsets were reset: {moves}.")))
}

fn target_position(context: &RequestContext<'_>) -> Result<Position, ValidationError> {
    Ok(match context.input.one_of("to", &TARGETS)? {
        "offset" => Position::Offset(context.input.required_number("at", 0..=i64::MAX)?),
        "time" => Position::Time(
            input::parse_time_ms(context.input.required("at")?)
                .map_err(|error| ValidationError("at", error.to_string()))?,
        ),
        _ if context.input.text("at").is_some() => {
            return Err(ValidationError(
                "to",
                "select time or offset, or leave “Time or offset” empty".to_owned(),
            ));
        }
        "earliest" => Position::Beginning,
        _ => Position::End,
    })
}
