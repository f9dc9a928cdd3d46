//! The console's pages.
//!
//! `middleware` authenticates the user and protects against cross-site requests. The handlers in `pages` act
//! with that user's permissions and no others.

mod context;
pub(crate) mod home;
pub(crate) mod middleware;
mod pages;
pub(crate) mod session;
pub(crate) mod sign_on;
mod submissions;
#[cfg(test)]
mod tests;
