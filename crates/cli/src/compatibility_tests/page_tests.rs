//! Generates `docs/reference/commands.md` from the definitions of the commands, and tests that it is current.

use clap::{Arg, Command, CommandFactory as _};

const INTRODUCTION: &str = "\
# Commands

This page lists every command of `klamm` with its options. It is generated from the same definitions as \
`klamm --help`. For a guide, see [Command line](../tools/command-line.md).

";

const VALUES: &str = "\
## Sizes and durations

An option, a `KEY=VALUE` setting or a quota that counts bytes takes a plain number or a size, such as `512KiB`, \
`1.5GiB` or `20MB`. `KiB`, `MiB`, `GiB` and `TiB` are powers of 1,024, as are `K`, `M`, `G` and `T`. `KB`, `MB`, \
`GB` and `TB` are powers of 1,000. The command converts the size, so this also works with Apache Kafka. Files, \
environment variables and Kafka's tools take only plain numbers.

A duration is written as `500ms`, `10s`, `1h30m` or `2d`.

";

/// The rows of the options that an earlier section has described, each with that section's anchor.
type Described = Vec<(String, String)>;

fn page(mut root: Command) -> String {
    root.build();
    let client_command = root.find_subcommand("topic").unwrap();
    let shared = Vec::from_iter(arguments(client_command));
    let consent = Vec::from_iter(
        arguments(client_command.find_subcommand("delete").unwrap())
            .filter(|argument| matches!(argument.get_long(), Some("yes" | "dry-run"))),
    );

    let mut page = format!("{INTRODUCTION}| Command | Purpose |\n|---|---|\n");
    for command in subcommands(&root) {
        page += &table_row(&format!("[`{0}`](#klamm-{0})", command.get_name()), &about(command));
    }

    page +=
        "\n## Shared options\n\nThe commands that connect to a cluster as a client share these options.\n\n";
    page += &argument_table(&shared);
    page += "## Confirmation\n\nMost commands that delete or move something have these options.\n\n";
    page += &argument_table(&consent);
    page += VALUES;

    for command in subcommands(&root) {
        let mut described =
            Vec::from_iter(consent.iter().map(|option| (row(option), "confirmation".to_owned())));
        page += &section(command, &root, &shared, &mut described);
    }
    format!("{}\n", page.trim_end())
}

/// Describes `command` and its subcommands. An option that they inherit is listed only where it is defined.
fn section(command: &Command, parent: &Command, shared: &[&Arg], described: &mut Described) -> String {
    let is_same = |a: &Arg, b: &Arg| a.is_global_set() && b.is_global_set() && a.get_id() == b.get_id();
    let (common, own): (Vec<&Arg>, Vec<&Arg>) = arguments(command)
        .filter(|argument| !arguments(parent).any(|inherited| is_same(argument, inherited)))
        .partition(|argument| shared.iter().any(|option| is_same(argument, option)));

    let name = command.get_bin_name().unwrap();
    let mut text = format!("{} {name}\n\n{}", "#".repeat(name.split(' ').count()), about(command));
    if !common.is_empty() {
        text += " It takes the [shared options](#shared-options).";
    }
    text += "\n\n";

    let usage = command.clone().render_usage().to_string().replace("Usage: ", "");
    if !command.is_subcommand_required_set() && usage != format!("{name} [OPTIONS]") {
        text += &code_block(&usage);
    }
    text += &options(&own, &name.replace(' ', "-"), described);
    if let Some(remarks) = command.get_after_help().filter(|remarks| parent.get_after_help() != Some(remarks))
    {
        text.extend(remarks.to_string().split("\n\n").map(paragraph));
    }

    text.extend(subcommands(command).map(|subcommand| section(subcommand, command, shared, described)));
    text
}

/// Describes the arguments of the section `anchor`. An option that is already described gets only a link.
fn options(arguments: &[&Arg], anchor: &str, described: &mut Described) -> String {
    let (mut new, mut repeated) = (Vec::new(), Vec::new());
    for &argument in arguments {
        let earlier = described.iter().find(|(earlier, _)| *earlier == row(argument));
        match argument.get_long().zip(earlier) {
            Some((name, (_, anchor))) => repeated.push((format!("`--{name}`"), anchor.clone())),
            None => new.push(argument),
        }
    }
    described.extend(new.iter().map(|argument| (row(argument), anchor.to_owned())));

    let links = Vec::from_iter(repeated.chunk_by(|a, b| a.1 == b.1).map(|group| {
        let names = Vec::from_iter(group.iter().map(|(name, _)| name.as_str()));
        format!("[{}](#{})", names.join(", "), group[0].1)
    }));
    let table = argument_table(&new);
    match (links.is_empty(), new.is_empty()) {
        (true, _) => table,
        (false, true) => format!("Options: {}.\n\n", links.join(", ")),
        (false, false) => format!("{table}Further options: {}.\n\n", links.join(", ")),
    }
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

/// Returns the arguments about which there is more to say than the usage line does.
fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set() && argument.get_id() != "help")
        .filter(|argument| !argument.is_positional() || !description(argument).is_empty())
}

fn about(command: &Command) -> String {
    command.get_about().map(|about| sentences(&about.to_string())).unwrap_or_default()
}

fn argument_table(arguments: &[&Arg]) -> String {
    if arguments.is_empty() {
        return String::new();
    }

    let rows = String::from_iter(arguments.iter().map(|argument| row(argument)));
    format!("| Option | Description |\n|---|---|\n{rows}\n")
}

fn row(argument: &Arg) -> String {
    let short = argument.get_short().filter(|_| argument.get_long().is_some());
    let short = short.map(|letter| format!("`-{letter}`, ")).unwrap_or_default();
    table_row(&format!("{short}`{argument}`"), &description(argument))
}

fn description(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let mut parts = Vec::from_iter(help.map(|help| sentences(&help.to_string())));

    if argument.get_action().takes_values() {
        let choices = argument.get_possible_values();
        let names = Vec::from_iter(
            choices.iter().filter(|choice| !choice.is_hide_set()).map(|choice| choice.get_name()),
        );
        if !names.is_empty() {
            parts.push(format!("One of `{}`.", names.join("`, `")));
        }
        if let [default] = argument.get_default_values() {
            parts.push(format!("Default: `{}`.", default.display()));
        }
    }
    parts.join(" ")
}

fn table_row(name: &str, description: &str) -> String {
    format!("| {} | {} |\n", name.replace('|', r"\|"), description.replace('|', r"\|"))
}

fn code_block(text: &str) -> String {
    format!("```text\n{text}\n```\n\n")
}

/// A paragraph with indented lines, such as a list of examples, keeps its layout.
fn paragraph(text: &str) -> String {
    if text.contains("  ") { code_block(text) } else { format!("{}\n\n", markdown(text)) }
}

/// Converts a help text, which has no final period and may end with a default or an example.
fn sentences(help: &str) -> String {
    if let Some((text, example)) = help.split_once("for example: ") {
        return format!("{} for example `{example}`.", markdown(text));
    }
    match help.strip_suffix(']').and_then(|help| help.rsplit_once(" [default")) {
        Some((text, default)) => format!("{} {}.", sentences(text), markdown(&format!("Default{default}"))),
        None => format!("{}.", markdown(help.strip_suffix('.').unwrap_or(help))),
    }
}

/// Joins the lines of `text`, and marks as code each word that Markdown would otherwise interpret.
fn markdown(text: &str) -> String {
    let mut is_in_code = false;
    let mut words = Vec::new();
    for word in text.split_whitespace() {
        let bare = word.trim_start_matches('(').trim_end_matches(['.', ',', ':', ';', ')']);
        let looks_like_code = bare.starts_with('-') || bare.contains(['<', '*', '_', '\\', '=', '[', '~']);
        let needs_marks = looks_like_code && !is_in_code && !word.contains('`');

        words.push(if needs_marks { word.replacen(bare, &format!("`{bare}`"), 1) } else { word.to_owned() });
        is_in_code ^= word.matches('`').count() % 2 == 1;
    }
    words.join(" ")
}

#[test]
fn the_commands_page_is_current() {
    klamm_compatibility::check_generated_page("docs/reference/commands.md", &page(crate::Cli::command()));
}

#[test]
fn help_texts_become_valid_markdown() {
    assert_eq!(
        sentences("Read <a> (KAFKA_*) with `b --c` [default: --d]"),
        "Read `<a>` (`KAFKA_*`) with `b --c`. Default: `--d`."
    );
    assert_eq!(table_row("`a|b`", "c"), "| `a\\|b` | c |\n");
}
