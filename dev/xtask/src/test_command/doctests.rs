//! Finds the crates that have examples in their documentation.
//!
//! rustdoc analyses a whole crate to find out that it has no example, so it runs only on crates that may have one.

use std::path::Path;

use anyhow::{Context, Result};

use super::test::{DOC_EXAMPLES, Kind, Test};
use super::workspace::Crate;

/// Returns one test for each crate with examples, because rustdoc compiles a crate's examples together.
pub fn list(crates: &[Crate]) -> Result<Vec<Test>> {
    let mut tests = Vec::new();
    for owner in crates.iter().cloned() {
        if owner.has_library && may_have_examples(&owner.directory.join("src"))? {
            tests.push(Test {
                owner,
                name: DOC_EXAMPLES.to_owned(),
                kind: Kind::DocExamples,
                executable: None,
            });
        }
    }
    Ok(tests)
}

fn may_have_examples(path: &Path) -> Result<bool> {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).with_context(|| format!("cannot list {}", path.display()))? {
            if may_have_examples(&entry?.path())? {
                return Ok(true);
            }
        }
        return Ok(false);
    }
    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    Ok(is_rust && source_may_have_examples(&std::fs::read_to_string(path)?))
}

/// Whether a doc comment has a code block that is not marked `text`, or the documentation comes from elsewhere.
fn source_may_have_examples(source: &str) -> bool {
    let lines = source.lines().map(str::trim);
    let mut is_in_text_block = false;
    let mut follows_empty_line = true;
    for line in lines.clone().filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!"))) {
        let is_fence = line.contains("```") || line.contains("~~~");
        if is_fence && (is_in_text_block || line.ends_with("text")) {
            is_in_text_block = !is_in_text_block;
        } else if !is_in_text_block && (is_fence || follows_empty_line && line.starts_with("     ")) {
            return true;
        }
        follows_empty_line = line.is_empty();
    }
    lines
        .into_iter()
        .any(|line| ["/**", "/*!", "#[doc =", "#![doc ="].iter().any(|start| line.starts_with(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rust_block_in_a_doc_comment_is_an_example() {
        assert!(source_may_have_examples("//! ```text\n//! a\n//! ```\n    /// ```no_run\n    /// ```\n"));
        assert!(source_may_have_examples("#![doc = include_str!(\"../README.md\")]\n"));
        assert!(source_may_have_examples("/// Indented:\n///\n///     let a = 1;\n"));
        assert!(!source_may_have_examples("#[doc(hidden)]\n"));
        assert!(!source_may_have_examples("//! ```text\n//! a\n//! ```\nconst FENCE: &str = \"```\";\n"));
    }
}
