//! One test, as the tiers select it and the runner starts it.

use std::path::PathBuf;

use super::workspace::Crate;

/// The name under which all the examples in a crate's documentation run.
pub const DOC_EXAMPLES: &str = "doc_examples";

/// What a test needs, and how it runs. The kinds that tend to take longest come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A test function that is marked `#[ignore = "interop: …"]`, because it needs other programs.
    Interop,
    /// A test function that is marked `#[ignore = "slow: the quick tier runs one seed"]`.
    Simulation,
    /// The examples in a crate's documentation.
    DocExamples,
    /// A test function that is marked `#[ignore = "slow"]`.
    Slow,
    /// A simulation that runs with one seed instead of its usual ones.
    OneSeed,
    /// A test function without a mark.
    Quick,
}

#[derive(Clone, Debug)]
pub struct Test {
    pub owner: Crate,
    /// The function's path in its executable.
    pub name: String,
    pub kind: Kind,
    /// Documentation examples have none, because rustdoc compiles them when they run.
    pub executable: Option<PathBuf>,
}

impl Kind {
    /// Returns the kind that the reason of an `#[ignore]` attribute stands for.
    pub fn from_ignore_reason(reason: &str) -> Option<Self> {
        match reason {
            "slow" => Some(Self::Slow),
            "slow: the quick tier runs one seed" => Some(Self::Simulation),
            _ => reason.starts_with("interop: ").then_some(Self::Interop),
        }
    }

    pub fn is_quick(self) -> bool {
        matches!(self, Self::Quick | Self::OneSeed)
    }
}

impl Test {
    /// The crate and the test's path in it.
    pub fn label(&self) -> String {
        let suffix = if self.kind == Kind::OneSeed { " (one seed)" } else { "" };
        format!("{} {}{suffix}", self.owner.name, self.name)
    }

    /// Whether the label starts with one of `prefixes`.
    pub fn is_among(&self, prefixes: &[&str]) -> bool {
        let label = self.label();
        prefixes.iter().any(|prefix| label.starts_with(prefix))
    }

    #[cfg(test)]
    pub fn from_label(label: &str, kind: Kind) -> Self {
        let (owner, name) = label.split_once(' ').unwrap();
        let owner =
            Crate { name: owner.into(), package: owner.into(), directory: owner.into(), has_library: true };
        Self { owner, name: name.into(), kind, executable: None }
    }
}
