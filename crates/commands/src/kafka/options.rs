//! Parses command lines as Kafka's two parsers, JOpt Simple and argparse4j, do. A tool's help text also
//! serves as its grammar.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::Result;

use crate::support::exit::usage_error;

/// The command-line syntax of one tool.
pub(super) struct Syntax {
    /// The `klamm` command that does the same job.
    pub(super) counterpart: &'static str,
    /// One line per option: `--flag`, `--once VALUE`, `--repeated VALUE...` or `--optional [VALUE]`, followed
    /// by `: ` and a description. A line without dashes is a subcommand, and the options below it belong to
    /// that subcommand.
    pub(super) grammar: &'static str,
    /// Kafka's options and subcommands that are not supported, each with the reason.
    pub(super) unsupported: &'static [(&'static str, &'static str)],
    /// The old and new names of renamed options (KIP-1147).
    pub(super) deprecated: &'static [(&'static str, &'static str)],
    /// The warning for a deprecated option. `OLD` and `NEW` are replaced with its names.
    pub(super) deprecation: &'static str,
    /// Short options and their long names.
    pub(super) short: &'static [(&'static str, &'static str)],
    /// Whether Kafka's tool uses argparse4j. If so, the last of two values wins, a repeated option takes
    /// several words, and a stray word is an error.
    pub(super) is_argparse: bool,
    pub(super) takes_operands: bool,
    /// Whether the tool has `--bootstrap-controller`.
    pub(super) reaches_controllers: bool,
}

pub(super) const NO_METRICS: (&str, &str) =
    ("--print-metrics", "those metrics are specific to the Java client");

const CONTROLLER_GRAMMAR: &str = "--bootstrap-controller HOST:PORT: the controllers to connect to instead";
const COMMON_GRAMMAR: &str = "\
    --bootstrap-server HOST:PORT: the brokers to connect to
    --command-config FILE: a client.properties file
    --help: print this help
    --version: print the Kafka release that this tool imitates";

/// A parsed command line. Options are looked up by their current names, without the dashes.
pub(super) struct Options {
    syntax: &'static Syntax,
    /// The options and their values, in command-line order. A flag has an empty value.
    pub(super) given: Vec<(&'static str, String)>,
    /// Empty if the tool has no subcommands.
    pub(super) subcommand: &'static str,
    pub(super) operands: Vec<String>,
    pub(super) deprecations: Vec<String>,
}

impl Syntax {
    pub(super) const fn new(counterpart: &'static str, grammar: &'static str) -> Self {
        Self {
            counterpart,
            grammar,
            unsupported: &[],
            deprecated: &[],
            deprecation: "Option --OLD has been deprecated and will be removed in a future version. Use --NEW instead.",
            short: &[],
            is_argparse: false,
            takes_operands: false,
            reaches_controllers: false,
        }
    }

    pub(super) fn help(&self, name: &str) -> String {
        let lines = self.lines().map(|(head, text)| {
            if head.starts_with('-') {
                format!("\n  {head:<42} {text}")
            } else {
                format!("\n\n{head}: {text}")
            }
        });
        format!("{name}, by Klamm; see also `{}`\n{}", self.counterpart, lines.collect::<String>())
    }

    pub(super) fn parse(&'static self, words: &[&str]) -> Result<Options> {
        let mut options = Options {
            syntax: self,
            given: Vec::new(),
            subcommand: "",
            operands: Vec::new(),
            deprecations: Vec::new(),
        };

        let mut words = words.iter().copied().peekable();
        let mut spellings = BTreeMap::new();
        while let Some(word) = words.next() {
            if word == "--" {
                words.try_for_each(|word| options.add_operand(word))?;
                break;
            } else if !word.starts_with('-') {
                options.add_operand(word)?;
                continue;
            }

            let (written, attached) =
                word.split_once('=').map_or((word, None), |(option, value)| (option, Some(value)));
            let (spelling, (name, shape)) = options.resolve_option(written)?;
            let is_repeated = shape.ends_with("...");
            match spellings.insert(name, spelling) {
                Some(other) if other != spelling => {
                    return Err(usage_error(format!(
                        "Options --{other} and --{spelling} cannot be specified together."
                    )));
                }
                Some(_) if !(is_repeated || shape.is_empty() || self.is_argparse) => {
                    return Err(usage_error(format!("--{spelling} is given twice")));
                }
                _ => {}
            }

            let value = match attached {
                // Kafka would treat `--execute=false` as `--execute`.
                Some(value) if shape.is_empty() && value != "true" => {
                    return Err(usage_error(format!("--{spelling} takes no value")));
                }
                _ if shape.is_empty() => "",
                Some(value) => value,
                None if shape.starts_with('[') => {
                    words.next_if(|next| !next.starts_with('-')).unwrap_or_default()
                }
                None => words
                    .next()
                    .ok_or_else(|| usage_error(format!("Option {spelling} requires an argument")))?,
            };

            options.given.push((name, value.to_owned()));
            while let Some(more) =
                words.next_if(|next| self.is_argparse && is_repeated && !next.starts_with('-'))
            {
                options.given.push((name, more.to_owned()));
            }
        }

        let used = self.deprecated.iter().filter(|(old, new)| spellings.get(new) == Some(old));
        options.deprecations =
            used.map(|(old, new)| self.deprecation.replace("OLD", old).replace("NEW", new)).collect();
        options.check_subcommand()?;
        Ok(options)
    }

    fn lines(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let controllers = self.reaches_controllers.then_some(CONTROLLER_GRAMMAR);
        COMMON_GRAMMAR
            .lines()
            .chain(controllers)
            .chain(self.grammar.lines())
            .filter_map(|line| line.trim().split_once(": "))
    }

    fn subcommands(&self) -> impl Iterator<Item = &'static str> {
        self.lines().map(|(head, _)| head).filter(|head| !head.starts_with('-'))
    }
}

impl Options {
    pub(super) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).pop()
    }

    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        self.given.iter().filter(|(option, _)| *option == name).map(|(_, value)| value.as_str()).collect()
    }

    pub(super) fn parsed<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.get(name).map(|value| parse(name, value)).transpose()
    }

    pub(super) fn required<T: FromStr>(&self, name: &str) -> Result<T> {
        self.parsed(name)?.ok_or_else(|| usage_error(format!("Missing required argument \"[{name}]\"")))
    }

    /// Parses the comma-separated items in all values of the option.
    pub(super) fn list<T: FromStr>(&self, name: &str) -> Result<Vec<T>> {
        let items = self.all(name).into_iter().flat_map(|value| value.split(',')).map(str::trim);
        items.filter(|item| !item.is_empty()).map(|item| parse(name, item)).collect()
    }

    /// Returns which of these options was given. Fails if more than one was.
    pub(super) fn at_most_one(&self, names: &[&'static str]) -> Result<Option<&'static str>> {
        let Some(index) = names.iter().position(|name| self.has(name)) else { return Ok(None) };
        self.excludes(names[index], &names[index + 1..]).map(|()| Some(names[index]))
    }

    pub(super) fn exactly_one(&self, names: &[&'static str]) -> Result<&'static str> {
        let none = || usage_error(format!("Command must include exactly one of: --{}", names.join(", --")));
        self.at_most_one(names)?.ok_or_else(none)
    }

    pub(super) fn excludes(&self, name: &str, others: &[&str]) -> Result<()> {
        others.iter().find(|other| self.has(name) && self.has(other)).map_or(Ok(()), |other| {
            Err(usage_error(format!("Option \"[{other}]\" can't be used with option \"[{name}]\"")))
        })
    }

    pub(super) fn only_with(&self, needed: &str, names: &[&str]) -> Result<()> {
        let alone = names.iter().find(|name| self.has(name) && !self.has(needed));
        alone.map_or(Ok(()), |name| Err(usage_error(format!("--{name} requires --{needed}"))))
    }

    /// Returns the error for a feature of Kafka's tool that this one does not support.
    pub(super) fn unsupported_error(&self, what: &str, reason: &str) -> anyhow::Error {
        usage_error(format!("{what} is not supported: {reason}; see `{}`", self.syntax.counterpart))
    }

    /// Resolves an option that may be abbreviated. Returns its full spelling, its current name, and the shape
    /// of its value.
    fn resolve_option(&self, written: &str) -> Result<(&'static str, (&'static str, &'static str))> {
        let mut known = BTreeMap::new();
        let mut applies = true;
        for (head, _) in self.syntax.lines() {
            match head.strip_prefix("--").map(|option| option.split_once(' ').unwrap_or((option, ""))) {
                Some(option) => known.extend(applies.then_some((option.0, option))),
                None => applies = head == self.subcommand,
            }
        }
        for (old, new) in self.syntax.deprecated {
            known.extend(known.get(new).map(|option| (*old, *option)));
        }
        let unsupported = self.syntax.unsupported.iter().filter_map(|(name, _)| name.strip_prefix("--"));
        let long =
            self.syntax.short.iter().find(|(short, _)| *short == written).map_or(written, |(_, long)| *long);
        let spelling = expand_prefix(long.trim_start_matches('-'), known.keys().copied().chain(unsupported))?;
        known
            .get(spelling)
            .map(|option| (spelling, *option))
            .ok_or_else(|| self.unsupported_option_error(&format!("--{spelling}")))
    }

    fn unsupported_option_error(&self, what: &str) -> anyhow::Error {
        self.unsupported_error(
            what,
            self.syntax.unsupported.iter().find(|(name, _)| *name == what).map_or("", |(_, reason)| *reason),
        )
    }

    fn add_operand(&mut self, word: &str) -> Result<()> {
        if !self.syntax.is_argparse {
            self.operands.push(word.to_owned());
        } else if self.subcommand.is_empty() {
            let expanded = expand_prefix(
                word,
                self.syntax.subcommands().chain(self.syntax.unsupported.iter().map(|(name, _)| *name)),
            )?;
            self.subcommand = self
                .syntax
                .subcommands()
                .find(|subcommand| *subcommand == expanded)
                .ok_or_else(|| self.unsupported_option_error(expanded))?;
        } else {
            return Err(usage_error(format!("unrecognized arguments: '{word}'")));
        }
        Ok(())
    }

    fn check_subcommand(&self) -> Result<()> {
        let subcommands: Vec<_> = self.syntax.subcommands().collect();
        if self.subcommand.is_empty() && !subcommands.is_empty() && !self.has("help") && !self.has("version")
        {
            return Err(usage_error(format!("a subcommand is required: {}", subcommands.join(", "))));
        }
        Ok(())
    }
}

/// Parses one value of the option `name`.
pub(super) fn parse<T: FromStr>(name: &str, value: &str) -> Result<T> {
    value.parse().map_err(|_| usage_error(format!("Cannot parse argument '{value}' of option {name}")))
}

fn expand_prefix(prefix: &str, names: impl Iterator<Item = &'static str>) -> Result<&'static str> {
    let candidates: Vec<_> = names.filter(|name| !prefix.is_empty() && name.starts_with(prefix)).collect();
    match (candidates.iter().find(|name| **name == prefix), &candidates[..]) {
        (Some(name), _) | (None, [name]) => Ok(name),
        (None, []) => Err(usage_error(format!("{prefix} is not a recognized option; see --help"))),
        (None, _) => Err(usage_error(format!(
            "{prefix} is not a recognized option; it could mean {}",
            candidates.join(", ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOPT: Syntax = Syntax {
        unsupported: &[NO_METRICS],
        deprecated: &[("old.config", "command-config")],
        deprecation: "OLD>NEW",
        ..Syntax::new("klamm x", "--topic T: .\n--topic-id I: .\n--list: .\n--state [S]: .\n--set K=V...: .")
    };
    const ARGPARSE: Syntax = Syntax {
        is_argparse: true,
        short: &[("-b", "bootstrap-server")],
        unsupported: &[("drop", "no")],
        ..Syntax::new("klamm x", "list: .\n--set K=V...: .\nshow: .\n--id N: .")
    };

    fn read(syntax: &'static Syntax, line: &str) -> String {
        syntax.parse(&Vec::from_iter(line.split(' '))).map_or_else(
            |error| error.to_string(),
            |options| {
                let given = options.given.iter().map(|(name, value)| format!("{name}:{value}"));
                Vec::from_iter(given.chain(options.deprecations).chain(options.operands)).join(" ")
            },
        )
    }

    #[test]
    fn parses_prefixes_values_and_deprecated_names() {
        assert_eq!(read(&JOPT, "--li stray -topic -1 --topic-i=a=b"), "list: topic:-1 topic-id:a=b stray");
        assert_eq!(read(&JOPT, "--state --set a --set=b -- --list"), "state: set:a set:b --list");
        assert_eq!(read(&JOPT, "--state x --old f"), "state:x command-config:f old.config>command-config");
        assert_eq!(read(&ARGPARSE, "-b h li --set a b"), "bootstrap-server:h set:a set:b");
    }

    #[test]
    fn ambiguous_or_unsupported_options_are_errors() {
        for (syntax, line, part) in [
            (&JOPT, "--top a", "it could mean topic, topic-id"),
            (&JOPT, "--topic", "requires an argument"),
            (&JOPT, "--topic a --topic b", "twice"),
            (&JOPT, "--list=false", "takes no value"),
            (&JOPT, "--old.config a --command-config b", "together"),
            (&JOPT, "--print-m", "see `klamm x`"),
            (&ARGPARSE, "drop", "see `klamm x`"),
            (&ARGPARSE, "list --id 1", "not a recognized"),
            (&ARGPARSE, "list show", "unrecognized"),
            (&ARGPARSE, "-b h", "list, show"),
        ] {
            assert!(read(syntax, line).contains(part), "{line}: {}", read(syntax, line));
        }
    }

    proptest::proptest! {
        #[test]
        fn no_command_line_panics(line in "(-{0,3}[a-eltä=]{0,3} ){0,5}") {
            super::super::TOOLS.iter().for_each(|tool| drop(read(&tool.syntax, &line)));
        }
    }

    /// Parses a line of the snapshot. A word that is not consumed means that an option has stopped taking a value.
    fn accept(line: &str) -> Result<()> {
        let words = Vec::from_iter(line.split(' '));
        let tool = super::super::TOOLS.iter().find(|tool| tool.name == words[0]);
        let options = tool.ok_or_else(|| usage_error("there is no such tool"))?.syntax.parse(&words[1..])?;
        anyhow::ensure!(options.operands.is_empty(), "the value is ignored");

        // A removed option must not pass as the abbreviation of a longer one.
        for word in words.iter().filter(|word| word.starts_with("--")) {
            let (spelling, _) = options.resolve_option(word)?;
            anyhow::ensure!(spelling == &word[2..], "{word} now means --{spelling}");
        }
        Ok(())
    }

    #[test]
    fn compatibility_of_tool_options() {
        let snapshot = klamm_compatibility::Snapshot::load("commands/kafka-tools");
        snapshot.assert_accepted(accept);

        let mut lines = std::collections::BTreeSet::new();
        for super::super::Tool { name, syntax, .. } in super::super::TOOLS {
            let heads = syntax.lines().filter_map(|(head, _)| head.split(' ').next());
            let short = syntax.short.iter().map(|(short, _)| *short);
            let current = heads.chain(short).filter(|word| word.starts_with('-')).map(str::to_owned);
            for option in current.chain(syntax.deprecated.iter().map(|(old, _)| format!("--{old}"))) {
                let subcommands = syntax.subcommands().map(|subcommand| format!("{name} {subcommand}"));
                for command in subcommands.chain([name.to_string()]) {
                    lines.insert(format!("{command} {option}"));
                    lines.insert(format!("{command} {option} 1"));
                    lines.extend((!syntax.is_argparse).then(|| format!("{command} {option} 1 {option} 2")));
                }
            }
        }
        lines.retain(|line| accept(line).is_ok());
        snapshot.assert_contains(&lines);
    }
}
