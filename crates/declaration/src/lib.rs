//! Declares the topics, settings, users, quotas and ACLs of any Kafka cluster in a TOML file.
//!
//! A [`Declaration`] comes from a file or from an [`Export`]. An [`Applier`] compares it with a cluster, which gives a
//! [`Plan`], and then carries the plan out.
//!
//! **Invariants:**
//! - No topic is ever deleted, and nothing is removed that the file does not name.
//! - A declaration holds no secret. It only says where a password can be read.
//!
//! This library exists for `klamm apply`, `klamm export` and `klamm backup`. It is not covered by semantic versioning.

mod apply;
mod change;
mod export;
mod file;
mod model;
mod parse;
mod passwords;
mod plan;
mod render;
mod requests;
mod settings;
mod state;

pub use klamm_admin::settings::is_same_value;
pub use klamm_admin::toml_file::{Problem, Problems};
pub use klamm_admin::topics::is_internal;

pub use crate::apply::{Applier, ApplyError};
pub use crate::change::{Action, Change};
pub use crate::export::Export;
pub use crate::file::{DeclarationFile, FileError};
pub use crate::model::{Declaration, Subject};
pub use crate::passwords::Passwords;
pub use crate::plan::{Plan, PlanOptions};
pub use crate::settings::{is_operation_state, own_settings};
pub use crate::state::{hides_topics, list_topics};
