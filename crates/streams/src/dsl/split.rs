//! Divides a stream into branches.

use std::any::Any;
use std::marker::PhantomData;

use super::planner::Effect;
use super::steps::{Handle, debug_as_name};
use super::stream::{Stream, pass_through};
use crate::data::Payload;
use crate::graph::{BranchCondition, Operator};
use crate::record::Record;

/// A stream that is being divided into branches. [`Stream::split`] returns it.
///
/// A record goes to the first branch whose predicate accepts it. If none does, it goes to the default branch, or is
/// dropped if there is none.
///
/// # Examples
///
/// ```
/// let builder = klamm_streams::StreamsBuilder::new();
/// let payments = builder.stream::<String, i64>("payments").split();
/// payments.branch(|_, amount| *amount < 0).to("refunds");
/// payments.branch(|_, amount| *amount > 10_000).to("large-payments");
/// payments.default_branch().to("other-payments");
/// ```
#[must_use]
pub struct Split<'b, K, V> {
    handle: Handle<'b>,
    types: PhantomData<fn() -> (K, V)>,
}

debug_as_name!(Split);

impl<'b, K: Payload, V: Payload> Split<'b, K, V> {
    pub(super) fn new(parent: Handle<'b>) -> Self {
        Self { handle: parent.then_node("KSTREAM-BRANCH-", Effect::Nothing, splitter()), types: PhantomData }
    }

    /// Names the operator. The name is also the prefix of its branches' names.
    pub fn named(self, name: &str) -> Self {
        self.handle.set_name(name);
        self
    }

    /// Adds a branch for the records that `predicate` accepts and that no earlier branch has taken.
    #[must_use]
    pub fn branch(&self, predicate: impl Fn(&K, &V) -> bool + Send + Sync + 'static) -> Stream<'b, K, V> {
        let condition = Box::new(move |input: &dyn Any| {
            let record = input.downcast_ref::<Option<Record<K, V>>>().and_then(Option::as_ref);
            record.is_some_and(|record| predicate(&record.key, &record.value))
        });
        self.add_branch(Some(condition))
    }

    /// Adds the branch for all remaining records.
    #[must_use]
    pub fn default_branch(self) -> Stream<'b, K, V> {
        self.add_branch(None)
    }

    fn add_branch(&self, condition: Option<BranchCondition>) -> Stream<'b, K, V> {
        let operator = pass_through::<K, V>();
        Stream::new(self.handle.then(move |planner, split, qualifiers| {
            let splitter = planner.node(split.node);
            let number = if condition.is_some() { splitter.children.len() + 1 } else { 0 };
            let name = format!("{}{}", splitter.name, qualifiers.name.unwrap_or_else(|| number.to_string()));
            planner.skip_names(1);
            let branch = planner.add_stream_node(name, Effect::Nothing, operator, split);
            planner.node(branch.node).condition = condition;
            branch
        }))
    }
}

fn splitter() -> Operator {
    Box::new(|input, cx| {
        let nodes = &cx.app.graph.nodes;
        let accepts =
            |branch: &&usize| nodes[**branch].condition.as_ref().is_none_or(|condition| condition(input));
        if let Some(branch) = cx.node().children.iter().find(accepts) {
            cx.deliver(*branch, cx.timestamp, input);
        }
        Ok(())
    })
}
