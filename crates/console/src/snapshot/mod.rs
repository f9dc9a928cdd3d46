//! A snapshot of a whole cluster as one user may see it, for the lists and the overview.
//!
//! The snapshot is fetched with the user's own permissions and cached briefly, so that only the first page
//! pays the cost of ten thousand topics.

pub(crate) mod cache;
pub(crate) mod reassignments;
pub(crate) mod risk;
pub(crate) mod rows;
pub(crate) mod visibility;
