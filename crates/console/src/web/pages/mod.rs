//! The page handlers, one function per page.
//!
//! A handler adds its form before it reads any parameter, so that a validation error is shown together with
//! the form. The same function handles a preview and its change, so the change is always the one that was
//! previewed.

mod acls;
mod brokers;
mod clients;
mod components;
mod configs;
mod connectors;
mod groups;
pub(super) mod health;
mod live;
mod messages;
mod overview;
pub(super) mod paths;
mod produce;
mod query;
mod reset;
mod schemas;
mod topic_changes;
mod topics;
mod users;
mod waiting;
