//! The parameters of a request, from its query string and its form body.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use klamm_util::ordered::CollectOrdered;

#[derive(Default)]
pub(crate) struct Input(BTreeMap<String, String>);

/// The name of an invalid parameter, and a message that says what is wrong with it.
#[derive(Debug)]
pub(crate) struct ValidationError(pub(crate) &'static str, pub(crate) String);

/// The limit on parameters per request. No form has this many.
const PARAMETERS_MAX: usize = 32;

impl Input {
    pub(crate) fn parse(query: &str, form: &[u8]) -> Self {
        // Browsers submit every line break in a form as CR LF.
        let form = form_urlencoded::parse(form)
            .map(|(name, value)| (name.into_owned(), value.replace("\r\n", "\n")));
        Self(
            form_urlencoded::parse(query.as_bytes())
                .into_owned()
                .chain(form)
                .take(PARAMETERS_MAX)
                .collect_ordered(),
        )
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Returns the value exactly as it was sent, if it is present.
    pub(crate) fn raw(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn raw_or_empty(&self, name: &str) -> &str {
        self.raw(name).unwrap_or_default()
    }

    /// Returns the trimmed value, or `None` if it is missing or blank.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        Some(self.raw_or_empty(name).trim()).filter(|text| !text.is_empty())
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        !matches!(self.text(name), None | Some("false" | "0" | "off"))
    }

    pub(crate) fn wants_json(&self) -> bool {
        self.raw("format") == Some("json")
    }

    pub(crate) fn required(&self, name: &'static str) -> Result<&str, ValidationError> {
        self.text(name).ok_or_else(|| ValidationError(name, "this field is required".to_owned()))
    }

    pub(crate) fn parsed<T, E: ToString>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, ValidationError> {
        self.text(name).map(parse).transpose().map_err(|error| ValidationError(name, error.to_string()))
    }

    pub(crate) fn number(
        &self,
        name: &'static str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>, ValidationError> {
        self.parsed(name, |text| {
            parse_number(text)
                .filter(|number| range.contains(number))
                .ok_or_else(|| format!("enter a whole number from {} to {}", range.start(), range.end()))
        })
    }

    pub(crate) fn required_number(
        &self,
        name: &'static str,
        range: RangeInclusive<i64>,
    ) -> Result<i64, ValidationError> {
        self.required(name).and(self.number(name, range)).map(Option::unwrap_or_default)
    }

    /// Returns the selected option, or the first option if the parameter is missing.
    pub(crate) fn one_of<'a>(
        &self,
        name: &'static str,
        options: &[&'a str],
    ) -> Result<&'a str, ValidationError> {
        let find_option = |text: &str| {
            options
                .iter()
                .find(|option| option.eq_ignore_ascii_case(text))
                .ok_or_else(|| format!("choose one of: {}", options.join(", ")))
        };
        Ok(self.parsed(name, find_option)?.unwrap_or(&options[0]))
    }

    /// Parses lines of the form `NAME=VALUE`.
    pub(crate) fn pairs(&self, name: &'static str) -> Result<Vec<(&str, &str)>, ValidationError> {
        let lines = self.raw_or_empty(name).lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
        lines
            .map(|(line, number)| {
                let pair = line.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
                pair.ok_or_else(|| {
                    ValidationError(name, format!("line {number} must have the form NAME=VALUE"))
                })
            })
            .collect()
    }
}

/// Parses an integer. Thousands separators are accepted, because the pages display numbers as `1,200`.
pub(crate) fn parse_number(text: &str) -> Option<i64> {
    text.split(',').skip(1).all(|group| group.len() == 3).then(|| text.replace(',', "").parse().ok())?
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "enter a time such as 2026-01-31 12:00 (in UTC, or with an offset such as +01:00), an age \
     such as 2h, or milliseconds since 1970"
)]
pub(crate) struct InvalidTime;

/// Parses a date and time (in UTC unless it has an offset), milliseconds since the Unix epoch, or an age.
pub(crate) fn parse_time_ms(text: &str) -> Result<i64, InvalidTime> {
    let time_ms = klamm_admin::time::parse_time_ms(
        &text.to_lowercase(),
        &jiff::tz::TimeZone::UTC,
        jiff::Timestamp::now(),
    );
    time_ms.map(|ms| ms.max(0)).ok_or(InvalidTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_times_and_numbers_are_accepted_as_input() {
        for text in [
            "2026-01-31",
            "2026-01-31 00:00:00 UTC",
            "2026-01-31 01:00:00 +01:00",
            "2026-01-31T00:00Z",
            "1769817600000",
        ] {
            assert_eq!(parse_time_ms(text), Ok(1_769_817_600_000), "{text}");
        }
        assert!(parse_time_ms("2026").is_err() && parse_time_ms("2H ago").is_ok());
        assert_eq!(["1,200", "1,2"].map(parse_number), [Some(1_200), None]);
    }
}
