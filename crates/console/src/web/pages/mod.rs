//! One function a page. It adds its form before it reads a parameter, so a mistake is shown with the form; and a preview and
//! its change are the same function, so that what is done is what was shown.

mod acls;
mod brokers;
mod configs;
mod groups;
mod messages;
pub(super) mod overview;
pub(super) mod paths;
mod pieces;
mod produce;
mod reset;
mod schemas;
mod topic_changes;
mod topics;
mod users;
