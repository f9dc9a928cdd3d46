//! The overview page. It shows whether data is at risk, then the unhealthy groups, then the busiest topics.

use super::pieces::{say_missing, tone_of};
use crate::lag::pair::Status;
use crate::page::model::{Cell, Page, Table, Tone, cells};
use crate::survey::rows::{GroupRow, Survey};
use crate::web::visit::{Shown, Visit};
use crate::words::counted;

const ROWS_MAX: usize = 10;

fn in_trouble(survey: &Survey) -> &[GroupRow] {
    &survey.groups[..survey.groups.partition_point(|it| it.status > Some(Status::Ok))]
}

pub(in crate::web) fn verdict(survey: &Survey) -> (Tone, String) {
    let (tone, words) = match survey.risks.first_key_value() {
        Some((risk, count)) => (tone_of(*risk), format!("Data is at risk: {}.", risk.words(*count))),
        None if survey.is_whole => (Tone::Good, "No data is at risk.".to_owned()),
        None => (Tone::Plain, "No data is at risk, based on the available information.".to_owned()),
    };
    match in_trouble(survey).len() {
        0 => (tone, words),
        count => (tone.max(Tone::Warn), format!("{words} {} with problems.", counted(count, "group"))),
    }
}

pub(super) async fn show(visit: &Visit<'_>, page: &mut Page) -> Shown {
    page.title = "It is not known whether data is at risk.".to_owned();
    page.is_live = true;
    let survey = visit.survey().await?;
    page.title = verdict(&survey).1;
    for (risk, count) in &survey.risks {
        page.note(
            tone_of(*risk),
            visit.link(&[risk.list()]).with("q", risk.name()).named(risk.words(*count)),
        );
    }
    if survey.brokers.len() == 1 {
        page.text(
            "This cluster has one broker, so records are not replicated and are lost if its disk fails.",
        );
    }
    say_missing(page, &survey.missing);
    visit.say_unwatched(page);
    if let groups @ [_, ..] = in_trouble(&survey) {
        page.heading("Groups with problems");
        let rows = groups
            .iter()
            .take(ROWS_MAX)
            .map(|it| cells![visit.item("groups", &it.listing.group_id), it.status, it.words.as_ref()]);
        page.table(Table::new("groups", &["Group", "Status", "Reason"], rows));
        if groups.len() > ROWS_MAX {
            page.text(visit.link(&["groups"]).named(format!("All {}", counted(groups.len(), "group"))));
        }
    }
    let own = &survey.topics[..survey.topics.partition_point(|it| !it.is_internal)];
    page.heading("Cluster");
    page.facts(
        ["Topics", "Groups", "Brokers", "Written", "Stored", "As of"],
        cells![
            visit.link(&["topics"]).named(own.len()),
            visit.link(&["groups"]).named(survey.groups.len()),
            visit.link(&["brokers"]).named(survey.brokers.len()),
            own.iter().filter_map(|it| it.rate).reduce(|a, b| a + b).map(Cell::Rate),
            survey
                .brokers
                .values()
                .flat_map(|it| &it.directories)
                .map(|it| it.1)
                .reduce(i64::saturating_add)
                .map(Cell::Bytes),
            Cell::Time(survey.time),
        ],
    );
    if own.is_empty() {
        page.text(if visit.cluster.is_cut {
            "There are no topics that you are authorized to see."
        } else {
            "There are no topics yet."
        });
        visit.offer(page, vec![("Create a topic", visit.link(&["new-topic"]))]);
        return Ok(());
    }
    let mut busiest = Vec::with_capacity(ROWS_MAX + 1);
    for topic in own {
        let load = (topic.rate.unwrap_or(0.0), topic.size_bytes);
        if busiest.get(ROWS_MAX - 1).is_none_or(|(least, _)| *least < load) {
            busiest.truncate(ROWS_MAX - 1);
            busiest.insert(busiest.partition_point(|(other, _)| *other >= load), (load, topic));
        }
    }
    page.heading("Busiest topics");
    let rows = busiest.iter().map(|(_, it)| {
        cells![visit.item("topics", &it.name), it.rate.map(Cell::Rate), it.size_bytes.map(Cell::Bytes)]
    });
    page.table(Table::new("topics", &["Topic", "Written", "Size"], rows));
    Ok(())
}
