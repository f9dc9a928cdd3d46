//! Settings that select topics, by name or by regular expression.

use regex::Regex;

/// A set of topics. Each pattern must match the whole name.
#[derive(Clone, Debug, Default)]
pub struct TopicPatterns(Vec<Regex>);

/// An item of a list of topic patterns that is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidPattern {
    /// The item.
    pub pattern: String,
    /// How to fix it.
    pub advice: &'static str,
}

impl TopicPatterns {
    /// Compiles the items of a list setting.
    ///
    /// # Errors
    /// Fails for an invalid pattern, and for a valid one that would not match the topics that its author had in mind.
    pub fn compile(patterns: &[String]) -> Result<Self, InvalidPattern> {
        let compile_one = |pattern: &String| {
            compile(pattern).map_err(|advice| InvalidPattern { pattern: pattern.clone(), advice })
        };
        patterns.iter().map(compile_one).collect::<Result<_, _>>().map(Self)
    }

    /// Returns whether any pattern matches `topic`.
    pub fn contains(&self, topic: &str) -> bool {
        self.0.iter().any(|pattern| pattern.is_match(topic))
    }
}

fn compile(pattern: &str) -> Result<Regex, &'static str> {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    let bytes = pattern.as_bytes();
    let has_shell_wildcard = (0..bytes.len()).filter(|at| bytes[*at] == b'*').any(|at| match bytes[..at] {
        [] => true,
        [.., b'\\', _] => false,
        [.., previous] => is_name_byte(previous),
    });
    if has_shell_wildcard {
        return Err("write .* instead of * to match any text, as in orders-.*");
    }
    if pattern.contains(|c: char| c.is_whitespace() || matches!(c, ';' | '"' | '\'')) {
        return Err("separate the topics with commas, and do not quote them");
    }
    // The pattern is also compiled alone, because `a)|(b` would escape from the anchors.
    Regex::new(pattern)
        .and_then(|_| Regex::new(&format!("^(?:{pattern})$")))
        .map_err(|_| "use topic names or regular expressions, as in audit,orders-.*")
}
