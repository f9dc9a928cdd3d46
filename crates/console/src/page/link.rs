//! Builds every URL in a page. Names can contain any character, so the escaping is done in this one place.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The first segments of the console's own paths, with which a base path must not begin.
const RESERVED: [&str; 9] = ["assets", "burrow", "c", "livez", "metrics", "oidc", "readyz", "syncedz", "v3"];

/// The path under which browsers see the console, such as `/kafka`. It is empty at the root.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Base(String);

/// A path on this site, with an optional query string.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Link(String);

impl Base {
    /// Accepts a path with or without its outer slashes. Returns `None` unless its segments are plain words.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let segments = Vec::from_iter(text.split('/').filter(|segment| !segment.is_empty()));
        let is_plain = |segment: &&str| {
            !segment.starts_with('.')
                && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        let is_valid =
            segments.iter().all(is_plain) && segments.first().is_none_or(|first| !RESERVED.contains(first));
        is_valid.then(|| Self(segments.iter().flat_map(|segment| ["/", segment]).collect()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Removes the base from a path. A proxy may or may not have done that already.
    pub(crate) fn strip<'a>(&self, path: &'a str) -> &'a str {
        match path.strip_prefix(&self.0) {
            Some("") => "/",
            Some(rest) if rest.starts_with('/') => rest,
            _ => path,
        }
    }

    pub(crate) fn link<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Link {
        let mut path = String::new();
        for name in names {
            // Browsers drop or resolve these segments however they are escaped, so prefix them with `~`.
            path += if matches!(name, "" | "." | "..") || name.starts_with('~') { "/~" } else { "/" };
            path.extend(utf8_percent_encode(name, ESCAPED));
        }
        Link(format!("{}{}", self.0, if path.is_empty() { "/" } else { &path }))
    }

    /// Parses untrusted text. The resulting link always stays within the console.
    pub(crate) fn parse_link(&self, text: &str) -> Link {
        let query = text.split_once('?').map_or("", |(_, query)| query);
        let link = self.link(self.segments(text).iter().map(String::as_str));
        form_urlencoded::parse(query.as_bytes()).fold(link, |link, (name, value)| link.with(&name, value))
    }

    /// Splits the path of a link into its decoded segments. This is the inverse of [`Self::link`].
    pub(crate) fn segments(&self, link: &str) -> Vec<String> {
        let path = self.strip(link.split('?').next().unwrap_or_default());
        let parts = path
            .split('/')
            .filter(|part| !part.is_empty())
            .map(|part| percent_decode_str(part).decode_utf8_lossy());
        parts.map(|name| name.strip_prefix('~').unwrap_or(&name).to_owned()).collect()
    }
}

impl Link {
    pub(crate) fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.extend(
            utf8_percent_encode(name, ESCAPED)
                .chain(["="])
                .chain(utf8_percent_encode(&value.to_string(), ESCAPED)),
        );
        self
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn any_name_round_trips_and_no_link_leaves_the_console(base in "(/a)?", name in r"[~./\\%?#:a ä\n]{0,4}") {
            let base = Base::parse(&base).unwrap();
            let link = base.link([&*name, "x"]);
            assert_eq!(base.segments(link.as_str()), [&*name, "x"]);
            assert_eq!(base.parse_link(link.as_str()), link);
            assert!(link.0[1..].split('/').all(|part| !["", ".", ".."].contains(&part)));

            let Link(parsed) = base.parse_link(&name);
            assert!(parsed.starts_with(&format!("{}/", base.0)) && !parsed.contains("//") && !parsed.contains(['\\', '\n']));
        }
    }

    #[test]
    fn a_base_is_accepted_as_people_write_it() {
        for text in ["/tools/kafka", "tools/kafka/"] {
            assert_eq!(Base::parse(text).unwrap().as_str(), "/tools/kafka");
        }
        assert_eq!(Base::parse("/"), Some(Base::default()));
        assert!(
            ["/c", "/a/../b", "https://host/kafka", "/{a}"].iter().all(|text| Base::parse(text).is_none())
        );
    }
}
