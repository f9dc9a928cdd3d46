//! `kafka-consumer-groups --describe`, which prints a table for each group.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::Result;
use klamm_client::admin::{Broker, GroupDescription};
use klamm_client::{Admin, Offsets, Partitions, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use crate::kafka::options::Options;
use crate::kafka::print::Width::{Fit, Fixed};
use crate::kafka::print::{cells, display_or, joined, out, table};
use crate::support::exit::print_stderr;

pub(super) async fn run(options: &Options, admin: &Admin, ids: &[&str]) -> Result<()> {
    let groups = super::describe_consumers(admin, ids).await?.all()?;
    let is_verbose = options.has("verbose");

    let mut committed = BTreeMap::new();
    let mut ends = BTreeMap::new();
    if !options.has("members") && !options.has("state") {
        committed = admin.group_offsets(ids).await?.all()?;
        let assigned = groups.values().flat_map(|group| &group.members).flat_map(|member| &member.assignment);
        let partitions =
            committed.values().flat_map(Offsets::keys).chain(assigned).cloned().collect_ordered();
        ends = admin.offsets(super::with_leader(admin, partitions).await?, Position::End).await?.all()?;
    }

    for (id, group) in &groups {
        match &*group.state {
            "Empty" => print_stderr(format_args!("\nConsumer group '{id}' has no active members.")),
            "Stable" => {}
            _ => print_stderr(format_args!("\nWarning: Consumer group '{id}' is rebalancing.")),
        }

        if let Some(committed) = committed.get(id) {
            print_offsets(id, group, committed, &ends, is_verbose);
        } else if options.has("state") {
            print_state(id, group, &admin.group_coordinator(id).await?, is_verbose);
        } else {
            print_members(id, group, is_verbose);
        }
    }
    Ok(())
}

fn print_offsets(
    id: &str,
    group: &GroupDescription,
    committed: &Offsets,
    ends: &BTreeMap<TopicPartition, i64>,
    is_verbose: bool,
) {
    let mut members = Vec::from_iter(&group.members);
    members.shared_sort_by_key(|member| Reverse(member.assignment.len()));
    let assigned = members.iter().flat_map(|member| {
        member.assignment.iter().map(move |topic_partition| (topic_partition, Some(member)))
    });
    let unassigned = committed
        .keys()
        .filter(|topic_partition| !members.iter().any(|member| member.assignment.contains(topic_partition)));

    let rows = assigned.chain(unassigned.map(|topic_partition| (topic_partition, None))).map(
        |(topic_partition, member)| {
            let offset = committed.get(topic_partition).map(|commit| commit.offset);
            let end = ends.get(topic_partition).copied();
            let mut row = cells![
                id,
                topic_partition.topic,
                topic_partition.partition,
                display_or(committed.get(topic_partition).and_then(|commit| commit.leader_epoch), "-")
            ];
            row.extend(
                [offset, end, end.zip(offset).map(|(end, offset)| end.saturating_sub(offset))]
                    .map(|number| display_or(number, "-")),
            );
            row.extend(
                member
                    .map_or(["-"; 3], |member| [&member.member_id, &member.host, &member.client_id])
                    .map(str::to_owned),
            );
            row
        },
    );

    let columns = [
        ("GROUP", Fit(15)),
        ("TOPIC", Fit(15)),
        ("PARTITION", Fixed(10)),
        ("LEADER-EPOCH", Fixed(15).when(is_verbose)),
        ("CURRENT-OFFSET", Fixed(15)),
        ("LOG-END-OFFSET", Fixed(15)),
        ("LAG", Fixed(15)),
        ("CONSUMER-ID", Fit(15)),
        ("HOST", Fit(15)),
        ("CLIENT-ID", Fixed(0)),
    ];
    let rows = Vec::from_iter(rows);
    if !rows.is_empty() {
        out!("\n{}", table(&columns, &rows));
    }
}

fn print_members(id: &str, group: &GroupDescription, is_verbose: bool) {
    let members = &group.members;
    let is_migrating =
        members.iter().any(|member| member.is_classic) && members.iter().any(|member| !member.is_classic);
    let columns = [
        ("GROUP", Fit(15)),
        ("CONSUMER-ID", Fit(15)),
        ("GROUP-INSTANCE-ID", Fit(17).when(members.iter().any(|member| member.instance_id.is_some()))),
        ("HOST", Fit(15)),
        ("CLIENT-ID", Fit(15)),
        ("#PARTITIONS", Fixed(if is_verbose { 15 } else { 16 })),
        ("CURRENT-EPOCH", Fixed(15).when(is_verbose)),
        ("CURRENT-ASSIGNMENT", Fit(20).when(is_verbose)),
        ("TARGET-EPOCH", Fixed(15).when(is_verbose)),
        ("TARGET-ASSIGNMENT", Fit(20).when(is_verbose)),
        ("UPGRADED", Fixed(0).when(is_verbose && is_migrating)),
    ];

    let rows = members.iter().map(|member| {
        cells![
            id,
            member.member_id,
            display_or(member.instance_id.as_ref(), ""),
            member.host,
            member.client_id,
            member.assignment.len(),
            display_or(member.epoch, "-"),
            assignment(&member.assignment),
            display_or(group.epochs.map(|(_, target_epoch)| target_epoch), "-"),
            display_or(member.target.as_ref().map(assignment), "-"),
            !member.is_classic
        ]
    });
    out!("\n{}", table(&columns, &Vec::from_iter(rows)));
}

/// Formats an assignment like `a:0,1;b:0`.
fn assignment(partitions: &Partitions) -> String {
    let sorted = Vec::from_iter(partitions);
    let topics = sorted.chunk_by(|a, b| a.topic == b.topic);
    let text = joined(
        topics.map(|chunk| {
            format!(
                "{}:{}",
                chunk[0].topic,
                joined(chunk.iter().map(|topic_partition| topic_partition.partition), ",")
            )
        }),
        ";",
    );
    if text.is_empty() { "-".to_owned() } else { text }
}

fn print_state(id: &str, group: &GroupDescription, coordinator: &Broker, is_verbose: bool) {
    let columns = [
        ("GROUP", Fit(15)),
        ("COORDINATOR (ID)", Fit(25)),
        ("ASSIGNMENT-STRATEGY", Fixed(20)),
        ("STATE", Fixed(20)),
        ("GROUP-EPOCH", Fixed(15).when(is_verbose)),
        ("TARGET-ASSIGNMENT-EPOCH", Fixed(25).when(is_verbose)),
        ("#MEMBERS", Fixed(0)),
    ];

    let coordinator = format!("{}:{}  ({})", coordinator.host, coordinator.port, coordinator.id);
    let assignor = if group.assignor.is_empty() { "-" } else { &group.assignor };
    let (group_epoch, target_epoch) = group.epochs.unzip();
    let row = cells![
        id,
        coordinator,
        assignor,
        group.state,
        display_or(group_epoch, "-"),
        display_or(target_epoch, "-"),
        group.members.len()
    ];
    out!("\n{}", table(&columns, &[row]));
}
