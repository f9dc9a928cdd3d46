//! Collects the findings of `klamm migrate check`, and merges those that several nodes share. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::support::report::row;

/// How serious a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The node would not start, or replacing it is not safe.
    Blocker,
    /// Something will work differently.
    Warning,
    /// The check could not see something.
    Unchecked,
}

/// Each finding, with the nodes that it concerns. A finding about the whole cluster has none.
#[derive(Default)]
pub(super) struct Findings(BTreeMap<(Level, String), BTreeSet<i32>>);

impl Findings {
    pub(super) fn add(&mut self, level: Level, node: Option<i32>, text: impl Into<String>) {
        self.0.entry((level, text.into())).or_default().extend(node);
    }

    pub(super) fn blocker_count(&self) -> usize {
        self.0.keys().filter(|(level, _)| *level == Level::Blocker).count()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Vec<Value>> {
        self.0.iter().map(|((level, text), nodes)| row![format!("{level:?}").to_lowercase(), nodes, text])
    }
}
