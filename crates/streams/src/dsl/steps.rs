//! The list of builder calls that have not been planned yet.

use std::cell::RefCell;

use super::options::Stored;
use super::planner::{Planned, Planner, StepId};
use crate::error::TopologyError;
use crate::graph::{Emitter, Graph, Operator};

/// What the qualifiers after a call have set.
#[derive(Default)]
pub(super) struct Qualifiers {
    pub(super) name: Option<String>,
    /// The options of a table's store, and the function that forwards its updates.
    pub(super) stored: Option<(Stored, Emitter)>,
}

impl Qualifiers {
    /// Returns the options of the store, or the defaults if `stored` was not called.
    pub(super) fn take_stored(&mut self) -> Stored {
        self.stored.take().map(|(stored, _)| stored).unwrap_or_default()
    }
}

type Plan = Box<dyn FnOnce(&mut Planner, Qualifiers) -> Planned>;

#[derive(Default)]
pub(super) struct Steps(RefCell<Vec<(Plan, Qualifiers)>>);

impl Steps {
    pub(super) fn add(&self, plan: Plan) -> Handle<'_> {
        let mut steps = self.0.borrow_mut();
        steps.push((plan, Qualifiers::default()));
        Handle { steps: self, step: steps.len() - 1 }
    }

    pub(super) fn plan(self) -> Result<Graph, TopologyError> {
        let mut planner = Planner::default();
        for (plan, qualifiers) in self.0.into_inner() {
            let planned = plan(&mut planner, qualifiers);
            planner.planned.push(planned);
        }
        super::finish::finish(planner)
    }
}

/// Refers to one step. Streams and tables are typed wrappers around it.
#[derive(Clone, Copy)]
pub(super) struct Handle<'b> {
    steps: &'b Steps,
    pub(super) step: StepId,
}

impl<'b> Handle<'b> {
    /// Adds a step that follows this one. `plan` receives the result of this one.
    pub(super) fn then(
        self,
        plan: impl FnOnce(&mut Planner, Planned, Qualifiers) -> Planned + 'static,
    ) -> Self {
        let step = self.step;
        self.steps.add(Box::new(move |planner, qualifiers| {
            plan(planner, planner.planned[step].clone(), qualifiers)
        }))
    }

    /// Adds a step that follows both this one and `other`.
    pub(super) fn then_with(
        self,
        other: Handle<'_>,
        plan: impl FnOnce(&mut Planner, Planned, Planned, Qualifiers) -> Planned + 'static,
    ) -> Self {
        let other = std::ptr::eq(self.steps, other.steps).then_some(other.step);
        self.then(move |planner, this, qualifiers| match other {
            Some(other) => plan(planner, this, planner.planned[other].clone(), qualifiers),
            None => {
                planner.reject(this.node, "it is combined with a stream or table of another StreamsBuilder");
                this
            }
        })
    }

    /// Adds a step that is a single node with one parent.
    pub(super) fn then_node(self, prefix: &'static str, changes_key: bool, operator: Operator) -> Self {
        self.then(move |planner, parent, qualifiers| {
            let name = planner.name(qualifiers.name, prefix);
            let node = planner.add_processor(name, operator, &[parent.node]);
            let needs_repartition = parent.needs_repartition || changes_key;
            Planned { needs_repartition, ..parent.followed_by(node) }
        })
    }

    pub(super) fn qualify(self, change: impl FnOnce(&mut Qualifiers)) {
        change(&mut self.steps.0.borrow_mut()[self.step].1);
    }

    pub(super) fn set_name(self, name: &str) {
        self.qualify(|qualifiers| qualifiers.name = Some(name.to_owned()));
    }
}

/// Implements `Debug` for a typed wrapper, without requiring it of the keys and values.
macro_rules! debug_as_name {
    ($($type:ident),*) => {$(
        impl<K, V> std::fmt::Debug for $type<'_, K, V> {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($type)).finish_non_exhaustive()
            }
        }
    )*};
}
pub(super) use debug_as_name;
