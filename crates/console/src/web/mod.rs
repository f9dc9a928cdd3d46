//! The console's pages.
//!
//! `middleware` authenticates the user and protects against cross-site requests. The handlers in `pages` act
//! with that user's permissions and no others.

pub(crate) mod entrance;
pub(crate) mod first;
mod pages;
pub(crate) mod session;
mod visit;
