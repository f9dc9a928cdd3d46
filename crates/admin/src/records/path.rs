//! JSON paths that select exactly one field, such as `$.order.items[0].name` or `$['a.b']`.

use std::str::FromStr;

use serde::de::IgnoredAny;

/// The names and indexes that lead to a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonPath(pub Vec<String>);

/// A text that is not a path to one field.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("enter a path such as $.order.items[0].name or $['a.b']")]
pub struct InvalidPath;

impl FromStr for JsonPath {
    type Err = InvalidPath;

    fn from_str(path: &str) -> Result<Self, InvalidPath> {
        let mut rest = path.strip_prefix('$').unwrap_or(path);
        let mut steps = Vec::new();
        while !rest.is_empty() {
            let step;
            (step, rest) = split_step(rest).ok_or(InvalidPath)?;
            steps.push(step.to_owned());
        }
        Ok(Self(steps))
    }
}

impl JsonPath {
    /// Returns the field's JSON exactly as it is written, so that no number is rounded. This builds no tree, and does not
    /// read beyond the field.
    #[must_use]
    pub fn find_text<'a>(&self, json: &'a str) -> Option<&'a str> {
        let start = self.0.iter().try_fold(json.trim_start_matches('\u{feff}'), |json, step| {
            let json = json.trim_ascii_start();
            match json.strip_prefix('{') {
                Some(members) => seek_member(members, step),
                None => seek_item(json.strip_prefix('[')?, step.parse().ok()?),
            }
        })?;
        Some(split_value(start)?.0)
    }
}

fn split_step(path: &str) -> Option<(&str, &str)> {
    match path.as_bytes() {
        [b'[', b'\'', ..] => path[2..].split_once("']"),
        [b'[', b'"', ..] => path[2..].split_once("\"]"),
        [b'[', ..] => path[1..].split_once(']').filter(|(index, _)| index.parse::<u32>().is_ok()),
        _ => {
            let path = path.strip_prefix('.').unwrap_or(path);
            Some(path.split_at(path.find(['.', '[']).unwrap_or(path.len())))
                .filter(|(name, _)| !["", "*"].contains(name))
        }
    }
}

fn seek_member<'a>(mut members: &'a str, name: &str) -> Option<&'a str> {
    loop {
        let (key, rest) = split_value(members)?;
        let value = after(rest, b':')?;
        let is_match = if key.contains('\\') {
            serde_json::from_str::<String>(key).is_ok_and(|key| key == name)
        } else {
            after(key, b'"')?.get(..key.len() - 2)? == name
        };
        if is_match {
            return Some(value);
        }
        members = after(split_value(value)?.1, b',')?;
    }
}

fn seek_item(items: &str, index: u32) -> Option<&str> {
    (0..index).try_fold(items, |items, _| after(split_value(items)?.1, b','))
}

fn after(json: &str, punctuation: u8) -> Option<&str> {
    json.get(1..).filter(|_| json.as_bytes()[0] == punctuation)
}

/// Splits off the first value, and drops the spaces around it.
fn split_value(json: &str) -> Option<(&str, &str)> {
    let json = json.trim_ascii_start();
    let mut values = serde_json::Deserializer::from_str(json).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let (value, rest) = json.split_at_checked(values.byte_offset())?;
    Some((value, rest.trim_ascii_start()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_selects_exactly_one_field() {
        let steps = |path: &str| path.parse::<JsonPath>().map(|path| path.0.join("|")).ok();
        assert_eq!(
            ["$.a[0].b", "ä.b", "$['a./'][\"b\"]", "$"].map(|path| steps(path).unwrap()),
            ["a|0|b", "ä|b", "a./|b", ""]
        );
        assert!(["$..a", "$.*", "$[?(@.a)]", "a['"].into_iter().all(|path| steps(path).is_none()));
    }

    #[test]
    fn a_field_is_found_as_it_is_written() {
        let json = "\u{feff} {\"x\": {\"id\": 1}, \"\\u0061\" : [ \"],\", {\"id\" : 123456789012345678901.50 } ], \"b\": null}";
        let find = |path: &str| path.parse::<JsonPath>().unwrap().find_text(json);
        assert_eq!(find("a[1].id"), Some("123456789012345678901.50"));
        assert_eq!(["x", "a[0]", "b"].map(find), [Some("{\"id\": 1}"), Some("\"],\""), Some("null")]);
        assert_eq!(["id", "a[2]", "a.id", "b.c", "x[0]"].map(find), [None; 5]);
    }
}
