//! Reads and validates single properties.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use klamm_client::Properties;
use klamm_client::streams::{property_error, resolve_property};

use crate::error::Error;

pub(super) struct Reader<'a>(pub(super) &'a Properties);

impl Reader<'_> {
    /// Returns a property's value, or `None` if it is not set or is empty.
    pub(super) fn text(&self, key: &str) -> Result<Option<String>, Error> {
        Ok(resolve_property(self.0, key)?.filter(|value| !value.is_empty()))
    }

    /// Returns all properties that have a value.
    pub(super) fn all(&self) -> Result<BTreeMap<String, String>, Error> {
        let mut values = BTreeMap::new();
        for (key, _) in self.0.iter() {
            values.extend(self.text(key)?.map(|value| (key.to_owned(), value)));
        }
        Ok(values)
    }

    pub(super) fn number(&self, key: &str, range: RangeInclusive<i64>, default: i64) -> Result<i64, Error> {
        let Some(text) = self.text(key)? else { return Ok(default) };
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| {
            self.not_allowed(key, &text, format!("integers from {} to {}", range.start(), range.end()))
        })
    }

    /// Returns a number that must not be negative.
    pub(super) fn count(&self, key: &str, default: u64) -> Result<u64, Error> {
        self.number(key, 0..=i64::MAX, default as i64).map(|number| number as u64)
    }

    /// Returns the choice that equals the value without regard to case. The default is the first choice.
    pub(super) fn one_of(&self, key: &str, choices: &[&'static str]) -> Result<&'static str, Error> {
        let Some(text) = self.text(key)? else { return Ok(choices[0]) };
        let choice = choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(&text));
        choice.ok_or_else(|| self.not_allowed(key, &text, choices.join(", ")))
    }

    /// Returns a property's current name, or its former one if only that is set.
    pub(super) fn first_set<'k>(&self, [key, former_key]: [&'k str; 2]) -> &'k str {
        if self.0.get(key).is_none() && self.0.get(former_key).is_some() { former_key } else { key }
    }

    pub(super) fn error(&self, key: &str, problem: impl ToString) -> Error {
        property_error(self.0, key, problem.to_string()).into()
    }

    fn not_allowed(&self, key: &str, text: &str, allowed: String) -> Error {
        self.error(key, format!("{text:?} is not allowed; allowed: {allowed}"))
    }
}
