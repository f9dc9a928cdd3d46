//! A whole cluster as one visitor may see it, for lists and the overview. It is asked for with their own rights, and kept a
//! while so that only the first page pays for ten thousand topics.

pub(crate) mod kept;
pub(crate) mod risk;
pub(crate) mod rows;
pub(crate) mod sight;
