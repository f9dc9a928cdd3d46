//! The options that select topics and groups by patterns.

use std::str::FromStr;

use clap::Args;
use klamm_mirror::NameFilter;
use regex::Regex;

use crate::support::exit::usage_error;
use crate::support::session::anchored;

const EVERYTHING: &str = ".*";

#[derive(Args)]
pub struct Topics {
    /// Select only the topics whose whole name matches this regular expression [default: .*]
    #[arg(long, value_name = "PATTERN")]
    topics: Option<PatternList>,
    /// Leave out the topics that match this regular expression. Can be repeated.
    #[arg(long, value_name = "PATTERN")]
    exclude_topics: Vec<PatternList>,
}

#[derive(Args)]
pub struct Groups {
    /// Copy only the offsets of the groups whose whole name matches this regular expression [default: .*]
    #[arg(long, value_name = "PATTERN")]
    groups: Option<PatternList>,
    /// Leave out the groups that match this regular expression. Can be repeated.
    #[arg(long, value_name = "PATTERN")]
    exclude_groups: Vec<PatternList>,
}

#[derive(Clone)]
struct PatternList {
    text: String,
    any: Regex,
}

impl Topics {
    /// Fails if a pattern is empty or is meant as a glob.
    pub(crate) fn filter(&self) -> anyhow::Result<NameFilter> {
        filter(self.topics.as_ref(), &self.exclude_topics)
    }

    /// Selects only `names`, unless there are none or the user has given a pattern.
    pub(crate) fn default_to(&mut self, names: &[String]) -> Result<(), regex::Error> {
        if self.topics.is_none() && !names.is_empty() {
            self.topics = Some(names.join(",").replace('.', r"\.").parse()?);
        }
        Ok(())
    }

    pub(crate) fn unmatched(&self, names: &[String]) -> Option<&str> {
        self.topics.as_ref()?.unmatched(names)
    }
}

impl Groups {
    pub(crate) fn filter(&self) -> anyhow::Result<NameFilter> {
        filter(self.groups.as_ref(), &self.exclude_groups)
    }

    pub(crate) fn unmatched(&self, names: &[String]) -> Option<&str> {
        self.groups.as_ref()?.unmatched(names)
    }

    pub(crate) fn is_explicit(&self) -> bool {
        self.groups.is_some()
    }
}

impl PatternList {
    /// As a whole, `a,*b` is a valid expression, but it matches neither name.
    fn check(&self) -> anyhow::Result<()> {
        let is_glob = |pattern: &str| pattern.starts_with(['*', '?', '+']) && pattern != self.text.trim();
        if self.text.trim().is_empty() || split_patterns(&self.text).any(is_glob) {
            return Err(usage_error(format!(
                "{:?} is not a list of regular expressions; write .* for any text",
                self.text
            )));
        }
        Ok(())
    }

    /// Returns an alternative that matches none of `names`, and so is probably mistyped.
    fn unmatched(&self, names: &[String]) -> Option<&str> {
        let is_flat = !self.text.contains(['(', '[']);
        let mut alternatives = split_patterns(&self.text)
            .flat_map(|pattern| pattern.split(move |character| character == '|' && is_flat));
        let matches_nothing = |pattern: &str| {
            anchored(pattern).is_ok_and(|pattern| !names.iter().any(|name| pattern.is_match(name)))
        };
        alternatives.find(|pattern| {
            ![EVERYTHING, ""].contains(pattern) && !names.contains(&self.text) && matches_nothing(pattern)
        })
    }
}

impl FromStr for PatternList {
    type Err = regex::Error;

    fn from_str(text: &str) -> Result<Self, regex::Error> {
        Ok(Self { text: text.to_owned(), any: pattern_list(text)? })
    }
}

/// Commas separate patterns, as in MirrorMaker's lists. The whole text matches too, because a group's name may have a comma.
pub(crate) fn pattern_list(text: &str) -> Result<Regex, regex::Error> {
    let text = if text.trim() == "*" { EVERYTHING } else { text };
    anchored(&split_patterns(text).chain([text]).collect::<Vec<_>>().join("|")).or_else(|_| anchored(text))
}

fn split_patterns(text: &str) -> impl Iterator<Item = &str> {
    let mut is_in_braces = false;
    let patterns = text.split(move |character| {
        is_in_braces = character == '{' || is_in_braces && character != '}';
        character == ',' && !is_in_braces
    });
    patterns.map(str::trim)
}

fn filter(include: Option<&PatternList>, exclude: &[PatternList]) -> anyhow::Result<NameFilter> {
    include.into_iter().chain(exclude).try_for_each(PatternList::check)?;

    // Unlike `.*`, this also matches a group's name with a line break.
    let everything = || Regex::new("").expect("the empty pattern is valid");
    Ok(NameFilter {
        include: include.map_or_else(everything, |list| list.any.clone()),
        exclude: exclude.iter().map(|list| list.any.clone()).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_topic_patterns_matches_each_of_them() {
        let pattern = pattern_list("orders, log-[0-9]{1,2}").unwrap();
        assert_eq!(["orders", "log-12", "log-123"].map(|name| pattern.is_match(name)), [true, true, false]);
    }

    #[test]
    fn a_glob_or_an_unset_variable_does_not_select_nothing() {
        let is_valid = |text: &str| text.parse::<PatternList>().unwrap().check().is_ok();
        assert_eq!(["", "a,*.events", "a,*", "*", "a,.*b"].map(is_valid), [false, false, false, true, true]);
    }

    #[test]
    fn one_mistyped_name_in_a_list_is_found() {
        let names = ["orders", "payments"].map(str::to_owned);
        for text in ["orders, paymnets", "orders|paymnets", "(a|b|orders),paymnets"] {
            assert_eq!(text.parse::<PatternList>().unwrap().unmatched(&names), Some("paymnets"));
        }
    }
}
