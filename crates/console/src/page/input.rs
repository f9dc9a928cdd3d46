//! The parameters of a request, from its query and its form.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use klamm_protocol::ordered::CollectOrdered;

#[derive(Default)]
pub(crate) struct Input(BTreeMap<String, String>);

/// The name of a parameter, and what is wrong with it.
#[derive(Debug)]
pub(crate) struct Mistake(pub(crate) &'static str, pub(crate) String);

/// More than any form has.
const PARAMETERS_MAX: usize = 32;

impl Input {
    pub(crate) fn of(query: &str, form: &[u8]) -> Self {
        // Browsers end each line of a form with CR LF, whatever was typed.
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

    /// As it came, if it came.
    pub(crate) fn given(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn exact(&self, name: &str) -> &str {
        self.given(name).unwrap_or_default()
    }

    /// Trimmed, unless that leaves nothing.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        Some(self.exact(name).trim()).filter(|text| !text.is_empty())
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        !matches!(self.text(name), None | Some("false" | "0" | "off"))
    }

    pub(crate) fn needed(&self, name: &'static str) -> Result<&str, Mistake> {
        self.text(name).ok_or_else(|| Mistake(name, "this is needed".to_owned()))
    }

    pub(crate) fn parsed<T, E: ToString>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, Mistake> {
        self.text(name).map(parse).transpose().map_err(|why| Mistake(name, why.to_string()))
    }

    pub(crate) fn number(
        &self,
        name: &'static str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>, Mistake> {
        self.parsed(name, |text| {
            number(text)
                .filter(|it| range.contains(it))
                .ok_or_else(|| format!("write a whole number from {} to {}", range.start(), range.end()))
        })
    }

    pub(crate) fn needed_number(
        &self,
        name: &'static str,
        range: RangeInclusive<i64>,
    ) -> Result<i64, Mistake> {
        self.needed(name).and(self.number(name, range)).map(Option::unwrap_or_default)
    }

    /// The first if none is given.
    pub(crate) fn one_of<'a>(&self, name: &'static str, all: &[&'a str]) -> Result<&'a str, Mistake> {
        let found = |text: &str| {
            all.iter()
                .find(|it| it.eq_ignore_ascii_case(text))
                .ok_or_else(|| format!("choose one of: {}", all.join(", ")))
        };
        Ok(self.parsed(name, found)?.unwrap_or(&all[0]))
    }

    /// Lines of `NAME=VALUE`.
    pub(crate) fn pairs(&self, name: &'static str) -> Result<Vec<(&str, &str)>, Mistake> {
        let lines = self.exact(name).lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
        lines
            .map(|(line, number)| {
                let pair = line.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
                pair.ok_or_else(|| Mistake(name, format!("write line {number} as NAME=VALUE")))
            })
            .collect()
    }
}

/// Also as the pages write it: `1,200`.
pub(crate) fn number(text: &str) -> Option<i64> {
    text.split(',').skip(1).all(|group| group.len() == 3).then(|| text.replace(',', "").parse().ok())?
}

/// A moment, in UTC unless it names an offset; milliseconds since 1970; or an age.
pub(crate) fn time_ms(text: &str) -> Result<i64, &'static str> {
    let text = text.to_lowercase().trim_end_matches("utc").trim().replace(" +", "+").replace(" -", "-");
    let moment = || ["", "Z", "T00:00Z"].iter().find_map(|rest| format!("{text}{rest}").parse().ok());
    let age = || {
        let age = text
            .parse::<jiff::Span>()
            .ok()?
            .abs()
            .to_duration(jiff::SpanRelativeTo::days_are_24_hours())
            .ok()?;
        jiff::Timestamp::now().checked_sub(age).ok()
    };
    // A year, or seconds, would mean the first days of 1970.
    let ms = text
        .parse()
        .ok()
        .filter(|ms| *ms >= 100_000_000_000)
        .or_else(|| Some(moment().or_else(age)?.as_millisecond().max(0)));
    ms.ok_or(
        "a time is 2026-01-31 12:00 (in UTC, or with +01:00), an age such as 2h, or milliseconds since 1970",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_page_shows_can_be_pasted() {
        for text in [
            "2026-01-31",
            "2026-01-31 00:00:00 UTC",
            "2026-01-31 01:00:00 +01:00",
            "2026-01-31T00:00Z",
            "1769817600000",
        ] {
            assert_eq!(time_ms(text), Ok(1_769_817_600_000), "{text}");
        }
        assert!(time_ms("2026").is_err() && time_ms("2H ago").is_ok());
        assert_eq!(["1,200", "1,2"].map(number), [Some(1_200), None]);
    }
}
