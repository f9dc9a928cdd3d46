//! A JSON parser (RFC 8259) with a depth limit. Errors include the line and column.

use super::value::Json;
use crate::error::{InputError, fail};
use crate::limits::{NESTING_MAX, next_depth};

pub(crate) fn parse(text: &str) -> Result<Json, InputError> {
    Parser { rest: text, allows_comments: false }.document()
}

/// Like `parse`, but also accepts `//` and `/* */` comments, as Avro's Java library does.
pub(crate) fn parse_with_comments(text: &str) -> Result<Json, InputError> {
    Parser { rest: text, allows_comments: true }.document()
}

struct Parser<'a> {
    rest: &'a str,
    allows_comments: bool,
}

impl Parser<'_> {
    fn document(mut self) -> Result<Json, InputError> {
        let text = self.rest;
        let outcome = self.value(0).and_then(|value| {
            self.skip_space();
            if self.rest.is_empty() { Ok(value) } else { self.expected("the end of the input") }
        });
        outcome.map_err(|error| error.at_offset(text, text.len() - self.rest.len()))
    }

    fn value(&mut self, depth: usize) -> Result<Json, InputError> {
        self.skip_space();
        match self.rest.bytes().next() {
            Some(b'"') => self.string().map(Json::String),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ if self.eat("[") => self.array(next_depth(depth, NESTING_MAX)?),
            _ if self.eat("{") => self.object(next_depth(depth, NESTING_MAX)?),
            _ if self.eat("null") => Ok(Json::Null),
            _ if self.eat("true") => Ok(Json::Bool(true)),
            _ if self.eat("false") => Ok(Json::Bool(false)),
            _ => self.expected("a JSON value"),
        }
    }

    fn array(&mut self, depth: usize) -> Result<Json, InputError> {
        let mut items = Vec::new();
        while !self.eat_after_space("]") {
            if !items.is_empty() && !self.eat(",") {
                return self.expected("`,` or `]`");
            }
            items.push(self.value(depth)?);
        }
        Ok(Json::Array(items))
    }

    fn object(&mut self, depth: usize) -> Result<Json, InputError> {
        let mut members = Vec::new();
        while !self.eat_after_space("}") {
            if !members.is_empty() && !self.eat(",") {
                return self.expected("`,` or `}`");
            }
            let name = self.string()?;
            if !self.eat_after_space(":") {
                return self.expected("`:`");
            }
            members.push((name, self.value(depth)?));
        }
        Ok(Json::Object(members.into_iter().collect()))
    }

    fn number(&mut self) -> Result<Json, InputError> {
        let start = self.rest;
        self.eat("-");
        if !self.eat("0") {
            self.digits()?;
        }
        if self.eat(".") {
            self.digits()?;
        }
        if self.eat("e") || self.eat("E") {
            let _has_sign = self.eat("+") || self.eat("-");
            self.digits()?;
        }
        Ok(Json::Number(start[..start.len() - self.rest.len()].to_owned()))
    }

    fn digits(&mut self) -> Result<(), InputError> {
        let count = self.rest.bytes().take_while(u8::is_ascii_digit).count();
        self.rest = &self.rest[count..];
        if count == 0 { self.expected("a digit") } else { Ok(()) }
    }

    fn string(&mut self) -> Result<String, InputError> {
        if !self.eat_after_space("\"") {
            return self.expected("a name in double quotes");
        }
        let mut text = String::new();
        loop {
            let special = self.rest.bytes().position(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
            let (plain, rest) = self.rest.split_at(special.unwrap_or(self.rest.len()));
            text.push_str(plain);
            self.rest = rest;
            if self.eat("\"") {
                return Ok(text);
            }
            if !self.eat("\\") {
                return self.expected("the closing quote");
            }
            text.push(self.escape()?);
        }
    }

    fn escape(&mut self) -> Result<char, InputError> {
        if self.eat("u") {
            let first = self.code_unit()?;
            let is_pair = (0xd800..0xdc00).contains(&first) && self.eat("\\u");
            let second = if is_pair { self.code_unit()? } else { 0 };
            let character = char::decode_utf16([first, second]).next().and_then(Result::ok);
            return character.ok_or_else(|| InputError::new("unpaired surrogate in a Unicode escape"));
        }
        let character = match self.rest.chars().next() {
            Some(same @ ('"' | '\\' | '/')) => same,
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('b') => '\u{8}',
            Some('f') => '\u{c}',
            _ => return self.expected("a valid JSON escape"),
        };
        self.rest = &self.rest[1..];
        Ok(character)
    }

    fn code_unit(&mut self) -> Result<u16, InputError> {
        let digits = self.rest.get(..4).filter(|digits| !digits.starts_with('+'));
        let Some(unit) = digits.and_then(|digits| u16::from_str_radix(digits, 16).ok()) else {
            return self.expected("four hexadecimal digits");
        };
        self.rest = &self.rest[4..];
        Ok(unit)
    }

    fn skip_space(&mut self) {
        loop {
            self.rest = match self.rest.as_bytes() {
                [b' ' | b'\t' | b'\n' | b'\r', ..] => &self.rest[1..],
                [b'/', b'/', ..] if self.allows_comments => {
                    self.rest.split_once('\n').map_or("", |(_, rest)| rest)
                }
                [b'/', b'*', ..] if self.allows_comments => match self.rest[2..].split_once("*/") {
                    Some((_, rest)) => rest,
                    None => return,
                },
                _ => return,
            };
        }
    }

    fn eat(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn eat_after_space(&mut self, token: &str) -> bool {
        self.skip_space();
        self.eat(token)
    }

    fn expected<T>(&self, what: &str) -> Result<T, InputError> {
        match self.rest.chars().next() {
            Some(found) => fail!("expected {what}, found {found:?}"),
            None => fail!("expected {what}, found the end of the input"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn member_order_and_number_text_are_preserved() {
        let text = r#" { "b": 0, "a": [1.50, -0, 1E+3], "b": "\u00e4\ud83d\ude00\/\u001f\n" } "#;
        assert_eq!(parse(text).unwrap().to_string(), r#"{"b":"ä😀/\u001F\n","a":[1.50,-0,1E+3]}"#);
        assert_eq!(parse_with_comments("/* a */ [1, // b\n 2] //").unwrap().to_string(), "[1,2]");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]
        #[test]
        #[ignore = "slow"]
        fn agrees_with_serde_json(text in r#"(\[|\]|\{|\}|,|"a":|"|\\|\\ud83d|\\ude00|0|1|-|\.|e1 | |\n|null|//|ä){1,7}"#) {
            let parse_with_serde = |text: &str| serde_json::from_str::<serde_json::Value>(text).ok();
            prop_assert_eq!(parse(&text).ok().map(|parsed| parse_with_serde(&parsed.to_string()).unwrap()), parse_with_serde(&text));
        }
    }
}
