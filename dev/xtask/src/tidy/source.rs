//! Rules for a single source file: its header, length and name, purity, unfinished work, bindings named `it`,
//! `unsafe`, and reasons for `allow`.
//!
//! These rules only inspect text. Anything that the compiler or clippy can check is left to them.

use super::code::{Code, contains_word};
use super::{Finding, crate_of};

/// A file with more lines of code than this is an error, because it probably covers more than one concept.
const FILE_LINES_MAX: usize = 800;
/// A file with more lines of code than this gets a warning.
const FILE_LINES_LONG: usize = 500;

/// The crates (folders under `crates/`) that must not use I/O, clocks, threads or randomness directly.
const PURE: &[&str] = &[
    "assignment",
    "balance",
    "cluster",
    "config",
    "coordinator",
    "exporter",
    "quorum",
    "replication",
    "schema",
    "security",
    "tiering",
    "util",
];

/// Folders and files with the same restriction, in crates that do I/O elsewhere.
const PURE_PATHS: &[&str] = &[
    "crates/backup/src/batches.rs",
    "crates/backup/src/create/cursor.rs",
    "crates/backup/src/keys.rs",
    "crates/backup/src/manifest.rs",
    "crates/backup/src/origin.rs",
    "crates/client/src/config/",
    "crates/client/src/core/",
    "crates/connect/src/data/",
    "crates/connect/src/lake/",
    "crates/connect/src/transform/",
    "crates/console/src/lag/",
    "crates/gateway/src/events.rs",
    "crates/gateway/src/rate.rs",
    "crates/gateway/src/ring.rs",
    "crates/gateway/src/settings.rs",
    "crates/gateway/src/signature.rs",
    "crates/gateway/src/token.rs",
    "crates/mirror/src/batches.rs",
    "crates/mirror/src/notes.rs",
    "crates/mirror/src/progress.rs",
    "crates/mirror/src/rewrite.rs",
    "crates/mirror/src/settings.rs",
    "crates/registry/src/state/",
];

/// The names that pure code must not use, each with advice on what to do instead.
const IMPURE: &[(&str, &str)] = &[
    ("tokio", "do not use a runtime; return a decision and let the host act on it"),
    ("std::fs", "do not open files; take and return bytes"),
    ("std::net", "do not use sockets"),
    ("std::thread", "do not start threads"),
    ("std::env", "do not read the environment; take settings as arguments"),
    ("SystemTime", "take WallMs as an argument"),
    ("Instant", "take MonoMs as an argument"),
    ("rand", "take a seed or a seeded generator as an argument"),
    ("getrandom", "take a seed or a seeded generator as an argument"),
    ("RandomState", "use BTreeMap or imbl's ordered maps"),
    ("HashMap", "use BTreeMap or imbl's ordered maps, because iteration order must be deterministic"),
    ("HashSet", "use BTreeSet or imbl's ordered sets, because iteration order must be deterministic"),
];

/// The path prefixes in which `unsafe` is allowed, because they make system calls or call a C library.
const UNSAFE_ALLOWED: &[&str] = &[
    "crates/cli/src/memory.rs",
    "crates/commands/src/support/terminal.rs",
    "crates/log/src/disk",
    "crates/host/src",
    "crates/kerberos/src/ffi",
    "dev/bench/preload",
];

/// File names that say nothing about the contents.
const VAGUE_NAMES: &[&str] =
    &["utils.rs", "util.rs", "helpers.rs", "helper.rs", "common.rs", "misc.rs", "stuff.rs"];

/// Macros that mark unfinished work.
const LEFTOVERS: &[&str] = &["todo!(", "unimplemented!(", "dbg!("];

/// Applies every rule to one `.rs` file. `path` is relative to the workspace and uses `/` as its separator.
pub fn check(path: &str, text: &str, findings: &mut Vec<Finding>) {
    let code = Code::scan(text);
    check_header(path, &code, findings);
    check_length(path, &code, findings);
    check_file_name(path, findings);
    check_purity(path, &code, findings);
    check_leftovers(path, &code, findings);
    check_bindings(path, &code, findings);
    check_unsafe(path, &code, findings);
    check_allows(path, &code, findings);
}

fn check_header(path: &str, code: &Code, findings: &mut Vec<Finding>) {
    if !code.raw.first().is_some_and(|line| line.starts_with("//!")) {
        findings.push(Finding::error(
            path,
            1,
            "header",
            "start the file with a `//!` comment that says what it is, what it does not do, and its \
             invariants",
        ));
    }
}

fn check_length(path: &str, code: &Code, findings: &mut Vec<Finding>) {
    // Blank lines and comments are free, so that the limit never discourages them.
    let is_code = |line: &&String| !line.trim().is_empty() && !line.trim_start().starts_with("//");
    let lines = code.raw.iter().filter(is_code).count();

    if lines > FILE_LINES_MAX {
        let message =
            format!("{lines} lines of code exceed the limit of {FILE_LINES_MAX}: split the file by concept");
        findings.push(Finding::error(path, code.raw.len(), "length", message));
    } else if lines > FILE_LINES_LONG {
        let message = format!("{lines} lines of code; aim for about {FILE_LINES_LONG}");
        findings.push(Finding::warning(path, code.raw.len(), "length", message));
    }
}

fn check_file_name(path: &str, findings: &mut Vec<Finding>) {
    let name = path.rsplit('/').next().unwrap_or(path);
    if VAGUE_NAMES.contains(&name) {
        findings.push(Finding::error(path, 1, "name", "name the file after the concept that it implements"));
    }
    let stem = name.trim_end_matches(".rs");
    if !stem.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_') {
        findings.push(Finding::error(path, 1, "name", "write the file name in snake_case"));
    }
}

fn check_purity(path: &str, code: &Code, findings: &mut Vec<Finding>) {
    let pure = crate_of(path).is_some_and(|name| PURE.contains(&name))
        || PURE_PATHS.iter().any(|start| path.starts_with(start));
    if !pure || !path.contains("/src/") || is_test_file(path) {
        return;
    }
    for (index, line) in code.code.iter().enumerate().take(code.tests_start) {
        // Signing takes the system's randomness, on which no decision depends.
        let line = &line.replace("aws_lc_rs::rand", "");
        for (word, advice) in IMPURE {
            if contains_word(line, word) {
                findings.push(Finding::error(
                    path,
                    index + 1,
                    "purity",
                    format!("`{word}` in a pure crate: {advice}"),
                ));
            }
        }
    }
}

fn check_leftovers(path: &str, code: &Code, findings: &mut Vec<Finding>) {
    for (index, line) in code.code.iter().enumerate() {
        if contains_word(line, "PreEscaped") {
            findings.push(Finding::error(
                path,
                index + 1,
                "markup",
                "do not treat text as HTML: build markup with `html!`".to_owned(),
            ));
        }
        for leftover in LEFTOVERS {
            if line.contains(leftover) {
                let message = format!(
                    "`{}` marks unfinished work: finish it or return an error",
                    leftover.trim_end_matches('(')
                );
                findings.push(Finding::error(path, index + 1, "leftover", message));
            }
        }
    }
}

/// Reports every use of the identifier, because a closure's pattern can have any shape and span several lines.
fn check_bindings(path: &str, code: &Code, findings: &mut Vec<Finding>) {
    for (index, line) in code.code.iter().enumerate() {
        if contains_word(line, "it") {
            let message = "name the closure argument or variable for what it holds, instead of `it`";
            findings.push(Finding::error(path, index + 1, "binding", message));
        }
    }
}

fn check_unsafe(path: &str, code: &Code, findings: &mut Vec<Finding>) {
    for (index, line) in code.code.iter().enumerate() {
        if !contains_word(line, "unsafe") {
            continue;
        }
        if !UNSAFE_ALLOWED.iter().any(|prefix| path.starts_with(prefix)) {
            let message = "unsafe is allowed only in the modules that make system calls (listed in xtask's \
                 tidy/source.rs)";
            findings.push(Finding::error(path, index + 1, "unsafe", message));
        } else if !has_comment_above(&code.raw, index, "SAFETY:") {
            findings.push(Finding::error(
                path,
                index + 1,
                "unsafe",
                "explain why this is sound in a `// SAFETY: …` comment above it",
            ));
        }
    }
}

fn check_allows(path: &str, code: &Code, findings: &mut Vec<Finding>) {
    for (index, line) in code.code.iter().enumerate() {
        if !line.contains("clippy::disallowed_") || !(line.contains("allow(") || line.contains("expect(")) {
            continue;
        }
        let attribute = code.code[index..code.code.len().min(index + 4)].join(" ");
        let attribute = attribute.split(']').next().unwrap_or_default();
        if !attribute.contains("reason =") {
            let message =
                "explain why the rule in clippy.toml does not apply here: `allow(…, reason = \"…\")`";
            findings.push(Finding::error(path, index + 1, "allow", message));
        }
    }
}

fn has_comment_above(raw: &[String], index: usize, word: &str) -> bool {
    raw[..=index].iter().rev().take(8).any(|line| line.contains(word))
}

fn is_test_file(path: &str) -> bool {
    path.contains("/tests/") || path.ends_with("/tests.rs") || path.ends_with("_tests.rs")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(path: &str, text: &str) -> Vec<String> {
        let mut findings = Vec::new();
        check(path, text, &mut findings);
        findings.iter().map(|finding| format!("{}:{}", finding.line, finding.rule)).collect()
    }

    #[test]
    fn a_good_file_passes() {
        assert!(rules("crates/log/src/segment.rs", "//! A segment.\n\nfn a() {}\n").is_empty());
    }

    #[test]
    fn a_missing_header_is_found() {
        assert_eq!(rules("crates/log/src/segment.rs", "fn a() {}\n"), ["1:header"]);
        assert_eq!(rules("crates/log/src/empty.rs", ""), ["1:header"]);
    }

    #[test]
    fn a_long_file_is_found() {
        let long = format!("//! Long.\n{}", "fn a() {}\n".repeat(801));
        assert_eq!(rules("crates/log/src/a.rs", &long), ["802:length"]);
        let spacious = format!("//! Long.\n{}", "// Why.\nfn a() {}\n\n".repeat(400));
        assert!(rules("crates/log/src/a.rs", &spacious).is_empty());
        let middling = format!("//! Long.\n{}", "fn a() {}\n".repeat(600));
        let mut findings = Vec::new();
        check("crates/log/src/a.rs", &middling, &mut findings);
        assert!(findings.len() == 1 && !findings[0].is_error);
    }

    #[test]
    fn vague_and_camel_names_are_found() {
        assert_eq!(rules("crates/log/src/utils.rs", "//! x\n"), ["1:name"]);
        assert_eq!(rules("crates/log/src/SegmentFile.rs", "//! x\n"), ["1:name"]);
    }

    #[test]
    fn impurity_is_found_in_pure_crates_only() {
        for bad in [
            "use tokio::sync::watch;",
            "std::fs::read(p);",
            "use std::net::IpAddr;",
            "SystemTime::now();",
            "rand::rng();",
        ] {
            let text = format!("//! x\n{bad}\n");
            assert_eq!(rules("crates/cluster/src/a.rs", &text), ["2:purity"], "{bad}");
            assert!(rules("crates/broker/src/a.rs", &text).is_empty(), "{bad}");
        }
        let in_tests = "//! x\n#[cfg(test)]\nmod tests {\n    use std::fs;\n}\n";
        assert!(rules("crates/cluster/src/a.rs", in_tests).is_empty());
        assert!(rules("crates/cluster/src/a.rs", "//! Not tokio.\n// std::fs\n").is_empty());
    }

    #[test]
    fn unfinished_work_is_found() {
        assert_eq!(rules("crates/console/src/a.rs", "//! x\nuse maud::PreEscaped;\n"), ["2:markup"]);
        assert_eq!(rules("crates/log/src/a.rs", "//! x\nfn a() { todo!() }\n"), ["2:leftover"]);
        assert_eq!(rules("crates/log/src/a.rs", "//! x\nfn a() { unimplemented!(\"b\") }\n"), ["2:leftover"]);
        assert_eq!(rules("crates/log/src/a.rs", "//! x\nfn a() { dbg!(1); }\n"), ["2:leftover"]);
    }

    #[test]
    fn a_binding_named_it_is_found() {
        let check_line = |line| rules("crates/log/src/a.rs", &format!("//! x\n{line}\n"));
        for bad in ["a.map(|it| 1);", "a.map(|(_, &it)| 1);", "a.map(|it: u8| 1);", "let Some(it) = a;"] {
            assert_eq!(check_line(bad), ["2:binding"], "{bad}");
        }
        for good in ["a.map(|item| item.split());", "// Keep it.", "a.expect(\"|it| exists\");"] {
            assert!(check_line(good).is_empty(), "{good}");
        }
    }

    #[test]
    fn unsafe_needs_an_allowed_module_and_a_safety_comment() {
        let bare = "//! x\nfn a() { unsafe { b() } }\n";
        let reasoned = "//! x\n// SAFETY: b has no preconditions.\nfn a() { unsafe { b() } }\n";
        assert_eq!(rules("crates/cluster/src/a.rs", reasoned), ["3:unsafe"]);
        assert_eq!(rules("crates/log/src/disk/real.rs", bare), ["2:unsafe"]);
        assert!(rules("crates/log/src/disk/real.rs", reasoned).is_empty());
        assert!(rules("crates/cluster/src/a.rs", "//! x\n#![deny(unsafe_code)]\n").is_empty());
    }

    #[test]
    fn an_allow_needs_a_reason() {
        let bare = "//! x\n#![allow(clippy::disallowed_methods)]\n";
        let reasoned = "//! x\n#![allow(clippy::disallowed_methods, reason = \"this is the host\")]\n";
        assert_eq!(rules("crates/broker/src/host.rs", bare), ["2:allow"]);
        assert!(rules("crates/broker/src/host.rs", reasoned).is_empty());
    }
}
