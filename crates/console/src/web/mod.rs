//! The pages. `entrance` finds out who asks and whether they meant it; `pages` act as that visitor, and as nobody else.

pub(crate) mod entrance;
pub(crate) mod first;
mod pages;
pub(crate) mod session;
mod visit;
