//! Takes back the input record at which a task has failed, so that the work before it can be committed.
//!
//! Otherwise, every restart would repeat that work, and at-least-once would count it again each time.

use super::Task;
use super::queue::InputRecord;
use crate::error::Error;
use crate::graph::{Graph, NodeId};

pub(super) struct FailedInput {
    pub(super) queue: usize,
    pub(super) input: InputRecord,
    /// Whether an operator after the source has seen the record.
    pub(super) is_decoded: bool,
}

impl Task {
    /// Puts the failed record back into its queue, if that leaves the task consistent. Returns whether the task can
    /// be committed. With `may_repeat`, the record may already have had effects in other branches.
    pub(crate) fn take_back_failure(&mut self, may_repeat: bool) -> bool {
        let Some(Error::Record { node: name, .. }) = &self.data.fatal_error else { return false };
        let Some(failed) = self.failed_input.take() else { return false };

        let graph = &self.app.graph;
        let node = graph.nodes.iter().position(|node| node.name == *name);
        if failed.is_decoded && !(may_repeat && node.is_some_and(|node| is_before_all_state(graph, node))) {
            return false;
        }

        self.queues[failed.queue].put_back(failed.input);
        self.data.fatal_error = None;
        true
    }
}

/// Returns whether a failure of `node` cannot have interrupted an operator that has state.
fn is_before_all_state(graph: &Graph, node: NodeId) -> bool {
    let mut is_visited = vec![false; graph.nodes.len()];
    let mut waiting = vec![node];
    while let Some(id) = waiting.pop() {
        let node = &graph.nodes[id];
        let has_state =
            !node.stores.is_empty() || node.own_store.is_some() || node.processor_factory.is_some();
        if has_state {
            return false;
        }
        if !std::mem::replace(&mut is_visited[id], true) {
            waiting.extend(&node.parents);
        }
    }
    true
}
