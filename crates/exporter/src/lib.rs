//! Turns the attributes of Kafka's MBeans into Prometheus series, by the rules in a file for the Prometheus JMX exporter.
//!
//! Dashboards and alerts use the names that those rules produce, and each project has its own rules. A [`Config`] is such a file,
//! and an [`Exporter`] applies it. This crate does no I/O, and does not know which MBeans exist.

mod attribute;
mod config;
mod object_name;
mod rule;
mod scrape;
mod template;
#[cfg(test)]
mod tests;
mod yaml;

pub use self::attribute::{Attribute, Value};
pub use self::config::{Config, KeyStore, Protection};
pub use self::scrape::{Exporter, Generation};
pub use self::yaml::ConfigError;
