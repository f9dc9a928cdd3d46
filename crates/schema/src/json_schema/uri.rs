//! Resolves relative URI references (RFC 3986, section 5.2).
//!
//! A URI is used only as a name here. The base may itself be relative, because the names of a registry's
//! references are.

/// Resolves `reference` against `base`. Neither may have a fragment.
pub(super) fn resolve(base: &str, reference: &str) -> String {
    let [base_scheme, base_authority, base_path, _] = split_uri(base);
    let [scheme, authority, path, query] = split_uri(reference);
    let (scheme, authority, directory) = match (scheme, authority, path) {
        _ if reference.is_empty() => return base.to_owned(),
        ("", "", "") => (base_scheme, base_authority, base_path),
        ("", "", _) if path.starts_with('/') => (base_scheme, base_authority, ""),
        ("", "", _) if base_path.is_empty() && !base_authority.is_empty() => {
            (base_scheme, base_authority, "/")
        }
        ("", "", _) => (base_scheme, base_authority, base_path.trim_end_matches(|last| last != '/')),
        ("", _, _) => (base_scheme, authority, ""),
        _ => (scheme, authority, ""),
    };
    format!("{scheme}{authority}{}{query}", remove_dot_segments(&format!("{directory}{path}")))
}

/// Splits a URI into scheme, authority, path and query. Each part includes its delimiters.
fn split_uri(uri: &str) -> [&str; 4] {
    let (rest, query) = uri.split_at(uri.find('?').unwrap_or(uri.len()));
    let colon = rest.find(':').filter(|colon| !rest[..*colon].contains('/'));
    let (scheme, rest) = rest.split_at(colon.map_or(0, |colon| colon + 1));
    let (authority, path) =
        rest.split_at(rest.strip_prefix("//").map_or(0, |after| 2 + after.find('/').unwrap_or(after.len())));
    [scheme, authority, path, query]
}

fn remove_dot_segments(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match (segment, &segments[..]) {
            (".", _) | ("..", [""]) => {}
            ("..", [.., last]) if *last != ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        segments.push("");
    }
    segments.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved() {
        for (base, reference, expected) in [
            ("x://h/a/b?q", "c", "x://h/a/c"),
            ("x://h/a/b?q", "", "x://h/a/b?q"),
            ("x://h/a/b?q", "?r", "x://h/a/b?r"),
            ("x://h/a/b", "../../c", "x://h/c"),
            ("x://h/a/b", "/c/.", "x://h/c/"),
            ("x://h/a/b", "//i/c", "x://i/c"),
            ("x://h/a/b", "urn:c", "urn:c"),
            ("x://h", "c", "x://h/c"),
            ("a/b.json", "./c.json", "a/c.json"),
            ("", "../c.json", "../c.json"),
        ] {
            assert_eq!(resolve(base, reference), expected);
        }
    }
}
