//! JMX's patterns for the names of MBeans, such as `kafka.log:type=Log,name=*Offset,*`.

use crate::attribute::Attribute;

pub(crate) struct ObjectName {
    domain: String,
    properties: Vec<(String, String)>,
    allows_more_properties: bool,
}

impl ObjectName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (domain, list) = if text.is_empty() { ("*", "*") } else { text.split_once(':')? };
        let mut is_quoted = false;
        let items = Vec::from_iter(list.split(|character| {
            is_quoted ^= character == '"';
            character == ',' && !is_quoted
        }));

        let property =
            |item: &&str| item.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
        Some(Self {
            domain: domain.to_owned(),
            properties: items.iter().filter(|item| **item != "*").map(property).collect::<Option<_>>()?,
            allows_more_properties: items.contains(&"*"),
        })
    }

    pub(crate) fn matches(&self, attribute: &Attribute<'_>) -> bool {
        let has_property = |(key, pattern): &(String, String)| {
            attribute.property(key).is_some_and(|value| matches_wildcards(pattern, value))
        };
        matches_wildcards(&self.domain, attribute.domain)
            && self.properties.iter().all(has_property)
            && (self.allows_more_properties || self.properties.len() == attribute.properties.len())
    }
}

/// `*` stands for any text, and `?` for one character.
fn matches_wildcards(pattern: &str, text: &str) -> bool {
    let mut pattern = pattern.as_bytes();
    let mut text = text.as_bytes();
    // Where to continue if the last `*` has to take one more character.
    let mut fallback = None;

    while let Some((character, text_rest)) = text.split_first() {
        (pattern, text) = match (pattern, fallback) {
            ([b'*', pattern_rest @ ..], _) => {
                fallback = Some((pattern, text_rest));
                (pattern_rest, text)
            }
            ([first, pattern_rest @ ..], _) if first == character || *first == b'?' => {
                (pattern_rest, text_rest)
            }
            (_, Some(fallback)) => fallback,
            (_, None) => return false,
        };
    }
    pattern.iter().all(|character| *character == b'*')
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn wildcards_match_like_a_regular_expression(pattern in "[ab*?]{0,6}", text in "[ab]{0,6}") {
            let model = fancy_regex::Regex::new(&format!("^{}$", pattern.replace('?', ".").replace('*', ".*"))).unwrap();
            assert_eq!(super::matches_wildcards(&pattern, &text), model.is_match(&text).unwrap());
        }
    }
}
