//! The first page of `--help`, and tips for command lines that clap rejects.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Every command under its heading. clap has no headings for subcommands.
const HEADINGS: [(&str, &[&str]); 6] = [
    ("Run", &["serve", "test-cluster", "console", "registry", "gateway", "connect"]),
    (
        "Records and applications",
        &["produce", "consume", "topic", "group", "schema", "connector", "streams", "transaction"],
    ),
    ("Settings and access", &["config", "apply", "export", "user", "acl", "quota", "token"]),
    ("Operate", &["cluster", "backup", "mirror", "migrate", "remote", "quorum"]),
    ("Diagnose", &["bench", "debug", "probe"]),
    ("Set up this shell", &["context", "completion", "man", "links"]),
];

/// Words that other tools use, and what they are here.
const SYNONYMS: [(&[&str], &str); 6] = [
    (&["start", "run", "up", "server", "broker"], "klamm serve"),
    (&["send", "publish", "write"], "klamm produce TOPIC"),
    (&["read", "tail", "subscribe"], "klamm consume TOPIC"),
    (&["status", "health"], "klamm cluster health"),
    (&["lag", "consumer-groups"], "klamm group list"),
    (&["version"], "klamm --version"),
];

/// Puts the commands of `root` under headings in its help.
pub fn with_headings(root: Command) -> Command {
    let mut listing = String::new();
    for (heading, names) in HEADINGS {
        let commands = names.iter().filter_map(|name| root.find_subcommand(name)).enumerate();
        let commands = commands.map(|(index, command)| command.clone().display_order(index));
        let mut section = Command::new("klamm")
            .disable_help_subcommand(true)
            .subcommands(commands)
            .help_template("{subcommands}");
        listing += &format!("{heading}:\n{}\n", section.render_help());
    }
    root.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{listing}Options:\n{{options}}{{after-help}}"
    ))
}

/// Returns whether the arguments ask for the first page of the help, which takes some time to lay out.
pub fn wants_overview(arguments: &[OsString]) -> bool {
    arguments
        .get(1)
        .is_none_or(|first| first == "-h" || first == "--help" || first == "help" && arguments.len() == 2)
}

/// Replaces clap's guess with a better tip, if there is one.
pub fn add_tip(error: &mut clap::Error, root: &Command, arguments: &[OsString]) {
    let rejected = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    let words = Vec::from_iter(arguments.iter().skip(1).filter_map(|argument| argument.to_str()));
    let Some(rejected) = rejected.map(ToString::to_string) else { return };
    let Some(tip) = tip(&rejected, root, &words) else { return };

    // clap's guess at a misspelt verb is good, but it takes `start` for `streams`.
    if words.first() == Some(&&*rejected) {
        error.remove(ContextKind::SuggestedSubcommand);
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
}

fn tip(rejected: &str, root: &Command, words: &[&str]) -> Option<String> {
    let singular =
        |noun: &str| root.find_subcommand(noun).or_else(|| root.find_subcommand(noun.strip_suffix('s')?));
    let is_address = rejected.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let is_option = rejected.starts_with('-');

    Some(match words {
        ["serve" | "console" | "registry", ..] if !is_option && rejected.contains('=') => {
            format!("to set a property, use --set {rejected}")
        }
        ["serve" | "console" | "registry", ..] if !is_option && !is_address => {
            format!("to read a configuration file, use --config {rejected}")
        }
        ["serve", ..] if is_address => {
            format!("to choose the address, use --set listeners=PLAINTEXT://{rejected}")
        }
        _ if is_address && !is_option => format!("to name a cluster, use -b {rejected}"),
        ["produce" | "consume" | "topic", ..] if rejected == "--topic" => {
            "name the topic without --topic".to_owned()
        }
        [word, ..] if *word == rejected && synonym(word).is_some() => return synonym(word),
        [verb, noun, rest @ ..]
            if *verb == rejected
                && singular(noun).is_some_and(|command| command.find_subcommand(verb).is_some()) =>
        {
            format!("the noun comes first: klamm {} {verb} {}", singular(noun)?.get_name(), rest.join(" "))
                .trim_end()
                .to_owned()
        }
        [noun, verb, ..] if *verb == rejected => {
            let verbs = Vec::from_iter(root.find_subcommand(noun)?.get_subcommands().map(Command::get_name));
            match verbs.iter().find(|known| rejected.strip_prefix("--") == Some(**known)) {
                Some(known) => format!("{known} is a command: klamm {noun} {known}"),
                None if verbs.is_empty() || is_option => return None,
                None => format!("klamm {noun} is followed by one of: {}", verbs.join(", ")),
            }
        }
        _ => return None,
    })
}

fn synonym(word: &str) -> Option<String> {
    let (_, command) = SYNONYMS.iter().find(|(synonyms, _)| synonyms.contains(&word))?;
    Some(format!("did you mean `{command}`?"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_has_one_heading() {
        let mut listed = Vec::from_iter(HEADINGS.iter().flat_map(|(_, names)| names.iter().copied()));
        let root = Cli::command();
        let mut all = Vec::from_iter(root.get_subcommands().map(Command::get_name));
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }

    #[test]
    fn a_misplaced_argument_gets_the_next_step() {
        for (line, expected) in [
            ("start", "`klamm serve`"),
            ("start server.properties", "`klamm serve`"),
            ("serve server.properties", "--config server.properties"),
            ("serve num.partitions=3", "--set num.partitions=3"),
            ("localhost:9092 topic list", "-b localhost:9092"),
            ("create topics orders", "klamm topic create orders"),
            ("topic orders", "one of: list, describe"),
            ("topic lsit", "'list'"),
            ("topic --list", "klamm topic list"),
            ("consume --topic orders", "without --topic"),
        ] {
            let arguments = Vec::from_iter(["klamm"].into_iter().chain(line.split(' ')).map(OsString::from));
            let mut error = Cli::command().try_get_matches_from(&arguments).unwrap_err();
            add_tip(&mut error, &Cli::command(), &arguments);
            assert!(error.to_string().contains(expected), "{line}: {error}");
        }
    }
}
