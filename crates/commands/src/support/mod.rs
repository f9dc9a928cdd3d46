//! What several commands share. No module here is a command.

pub(crate) mod advice;
pub mod client_files;
pub(crate) mod contexts;
pub(crate) mod exit;
pub(crate) mod load;
pub(crate) mod monitor;
pub(crate) mod moves;
pub(crate) mod name_filters;
pub(crate) mod numbers;
pub(crate) mod offsets_file;
pub(crate) mod progress;
pub(crate) mod report;
pub(crate) mod schemas;
pub(crate) mod session;
pub mod spec;
pub(crate) mod terminal;
