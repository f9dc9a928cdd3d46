//! Builds every URL in a page. Names can contain any character, so the escaping is done in this one place.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// A path on this site, with an optional query string.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Link(String);

impl Link {
    pub(crate) fn to<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut path = String::new();
        for name in names {
            // Browsers drop or resolve these segments however they are escaped, so prefix them with `~`.
            path += if matches!(name, "" | "." | "..") || name.starts_with('~') { "/~" } else { "/" };
            path.extend(utf8_percent_encode(name, ESCAPED));
        }
        Self(if path.is_empty() { "/".to_owned() } else { path })
    }

    pub(crate) fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.extend(
            utf8_percent_encode(name, ESCAPED)
                .chain(["="])
                .chain(utf8_percent_encode(&value.to_string(), ESCAPED)),
        );
        self
    }

    /// Parses untrusted text. The resulting link always stays on this site.
    pub(crate) fn parse(text: &str) -> Self {
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        form_urlencoded::parse(query.as_bytes())
            .fold(Self::to(path_segments(path).iter().map(String::as_str)), |link, (name, value)| {
                link.with(&name, value)
            })
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

/// Splits a path into its decoded segments. This is the inverse of [`Link::to`].
pub(crate) fn path_segments(path: &str) -> Vec<String> {
    let parts = path
        .split('/')
        .filter(|part| !part.is_empty())
        .map(|part| percent_decode_str(part).decode_utf8_lossy());
    parts.map(|name| name.strip_prefix('~').unwrap_or(&name).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn any_name_round_trips_and_no_link_leaves_the_site(name in r"[~./\\%?#:a ä\n]{0,4}") {
            let link = Link::to([&*name, "x"]);
            assert_eq!(path_segments(link.as_str()), [&*name, "x"]);
            assert!(link.0[1..].split('/').all(|part| !["", ".", ".."].contains(&part)));
            let Link(parsed) = Link::parse(&name);
            assert!(parsed.starts_with('/') && !parsed.contains("//") && !parsed.contains(['\\', '\n']));
        }
    }
}
