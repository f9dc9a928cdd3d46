//! Java's replacement strings. Unlike in Rust's `regex`, `$1_x` is group 1 followed by `_x`.

use fancy_regex::Regex;

#[derive(Default)]
pub(crate) struct Template(Vec<Part>);

enum Part {
    Literal(char),
    Group(usize),
}

impl Template {
    /// Returns `None` if `text` refers to a group that `pattern` does not have.
    pub(crate) fn parse(text: &str, pattern: &Regex) -> Option<Self> {
        let mut parts = Vec::new();
        let mut characters = text.chars().peekable();
        while let Some(character) = characters.next() {
            parts.push(match character {
                '\\' => Part::Literal(characters.next()?),
                '$' if characters.next_if_eq(&'{').is_some() => {
                    let name: String =
                        characters.by_ref().take_while(|character| *character != '}').collect();
                    Part::Group(pattern.capture_names().position(|group| group == Some(&name))?)
                }
                '$' => {
                    // Digits belong to the number for as long as such a group exists.
                    let extended = |group: usize, digit: &char| {
                        Some(group * 10 + digit.to_digit(10)? as usize)
                            .filter(|group| *group < pattern.captures_len())
                    };
                    let mut group = extended(0, &characters.next()?)?;
                    while let Some(longer) = characters.peek().and_then(|digit| extended(group, digit)) {
                        group = longer;
                        characters.next();
                    }
                    Part::Group(group)
                }
                _ => Part::Literal(character),
            });
        }
        Some(Self(parts))
    }

    pub(crate) fn expand<'a>(&self, group: &mut dyn FnMut(usize) -> &'a str) -> String {
        let mut text = String::new();
        for part in &self.0 {
            match part {
                Part::Literal(character) => text.push(*character),
                Part::Group(index) => text.push_str(group(*index)),
            }
        }
        text
    }
}
