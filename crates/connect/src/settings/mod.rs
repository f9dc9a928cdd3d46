//! Reads and validates configurations, and keeps their secrets out of responses and logs.

mod providers;
mod reader;
mod secrets;

pub use self::providers::Providers;
#[cfg(test)]
pub use self::reader::config_of;
pub use self::reader::{Config, Definition, Pattern, Problem, Settings, check_topic_name};
pub use self::secrets::{Secrets, restore_secrets};
pub use klamm_admin::connect::hide_secrets;
