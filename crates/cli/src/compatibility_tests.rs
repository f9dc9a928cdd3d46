//! Tests that every command line of an earlier release is still accepted.
//!
//! The snapshot has the shortest valid command line for each spelling of each option. It therefore also shows an
//! option that has become required, has a new conflict, or takes fewer values.

mod page_tests;

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::{Arg, ArgAction, Command, CommandFactory as _};
use klamm_compatibility::Snapshot;

/// One value of each format that an option takes, separated by spaces. The first is valid only as free text.
const VALUES: &str = "text t:0 1 3 0 -1 1.5 1,2 1..5 a=1 a=b:1 30s 1MiB @1h 2026-01-02T03:04:05Z 127.0.0.1:9092 \
    C://h:1 beginning end earliest latest read topic prefixed SCRAM-SHA-512 MkU3OEVBNTcwNTJENDM2Qk 30d \
    20260131T120000Z-1a2b3c4d windows-1252";

fn parse(command: &mut Command, line: &str) -> Result<(), String> {
    let words = crate::move_leading_options(line.split(' ').map(OsString::from).collect());
    match command.try_get_matches_from_mut(words) {
        Err(error) if error.use_stderr() => Err(error.to_string().split("\n\n").take(1).collect()),
        _ => Ok(()),
    }
}

fn sample_values(argument: &Arg) -> Vec<String> {
    let choices = argument.get_possible_values();
    if !choices.is_empty() {
        return choices.iter().flat_map(|choice| choice.get_name_and_aliases()).map(str::to_owned).collect();
    }

    let mut alone =
        Command::new("alone").arg(Arg::new("value").value_parser(argument.get_value_parser().clone()));
    let mut values: Vec<String> = VALUES.split(' ').map(str::to_owned).collect();
    values.retain(|value| alone.try_get_matches_from_mut(["alone", "--", value]).is_ok());
    assert!(!values.is_empty(), "add a value for {argument} to VALUES");

    // Most samples say nothing more about an option that takes free text.
    if values[0] == "text" {
        values.truncate(if values.len() == VALUES.split(' ').count() { 1 } else { 2 });
    }
    values
}

/// Returns the ways to write an argument, starting with the plainest.
fn spellings(argument: &Arg) -> Vec<String> {
    let long = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
    let short = argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
    let names: Vec<_> =
        long.map(|name| format!("--{name}")).chain(short.map(|name| format!("-{name}"))).collect();
    let value_counts = argument.get_num_args().unwrap();

    let mut spellings = Vec::new();
    if argument.is_last_set() {
        spellings.push("-- text".to_owned());
    } else if argument.is_positional() {
        spellings.extend(sample_values(argument).into_iter().filter(|value| !value.starts_with('-')));
    } else if value_counts.takes_values() {
        let values = sample_values(argument);
        let option = |name: &str, value: &str| {
            let needs_equals = value.starts_with('-') || argument.is_require_equals_set();
            format!("{name}{}{value}", if needs_equals { '=' } else { ' ' })
        };
        spellings.extend(values.iter().map(|value| option(&names[0], value)));
        spellings.extend(names[1..].iter().map(|name| option(name, &values[0])));
    }
    if value_counts.min_values() == 0 {
        spellings.extend(names);
    }
    if matches!(argument.get_action(), ArgAction::Append | ArgAction::Count) {
        spellings.push(format!("{0} {0}", spellings[0]));
    }
    spellings
}

/// Returns the subsets of `0..count` with at most `len_max` members, smallest first.
fn subsets(count: usize, len_max: usize) -> Vec<Vec<usize>> {
    let mut all = vec![Vec::new()];
    let mut next = 0;
    while let Some(subset) = all.get(next).filter(|subset| subset.len() < len_max).cloned() {
        let first = subset.last().map_or(0, |last| last + 1);
        all.extend((first..count).map(|member| [&subset[..], &[member]].concat()));
        next += 1;
    }
    all
}

/// Adds a line for each spelling of each argument of `command`, with the fewest other arguments that make it valid.
fn add_lines(root: &mut Command, path: &str, command: &Command, lines: &mut BTreeSet<String>) {
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            add_lines(root, &format!("{path} {name}"), subcommand, lines);
        }
    }
    if command.has_subcommands() && parse(root, path).is_err() {
        return;
    }

    let mut arguments: Vec<&Arg> =
        command.get_arguments().filter(|argument| argument.get_id() != "help").collect();
    // Operands come first, because an option may take several values.
    arguments.sort_by_key(|argument| !argument.is_positional());
    let spellings: Vec<Vec<String>> = arguments.iter().copied().map(spellings).collect();
    let companions = subsets(arguments.len(), 3);

    let mut shortest_line = |subject: Option<(usize, &str)>| {
        let position = subject.and_then(|(index, _)| arguments[index].get_index());
        let mut candidates = companions.iter().map(|companions| {
            let words = arguments.iter().enumerate().filter_map(|(index, argument)| {
                let is_earlier_operand = argument.is_positional() && argument.get_index() < position;
                let is_needed =
                    argument.is_required_set() || is_earlier_operand || companions.contains(&index);
                let spelling = subject.filter(|(subject, _)| *subject == index).map(|(_, spelling)| spelling);
                spelling.or(is_needed.then_some(&spellings[index][0]))
            });
            Vec::from_iter([path].into_iter().chain(words)).join(" ")
        });
        let valid = candidates.find(|line| parse(root, line).is_ok());
        valid.unwrap_or_else(|| panic!("found no valid command line for `{path}` with {subject:?}"))
    };

    lines.insert(shortest_line(None));
    for (index, spellings) in spellings.iter().enumerate() {
        lines.extend(spellings.iter().map(|spelling| shortest_line(Some((index, spelling)))));
    }
}

#[test]
#[ignore = "slow"]
fn command_lines_stay_valid() {
    for mut root in [
        crate::Cli::command(),
        crate::storage_tool::Tool::command(),
        crate::server_scripts::Start::command(),
        crate::server_scripts::Stop::command(),
    ] {
        root.build();
        let command = root.clone();
        let snapshot = Snapshot::load(&format!("commands/{}", command.get_name()));
        snapshot.assert_accepted(|line| parse(&mut root, line));

        let mut lines = BTreeSet::new();
        add_lines(&mut root, command.get_name(), &command, &mut lines);
        snapshot.assert_contains(&lines);
    }
}
