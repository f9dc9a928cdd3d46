//! Finds a connector by the value of `connector.class`.

use super::http_sink::HttpSink;
use super::iceberg_sink::IcebergSink;
use super::postgres_sink::PostgresSink;
use super::postgres_source::PostgresSource;
use crate::settings::{Config, Problem, Settings};
use crate::task::{Connector, Environment};

pub struct Class {
    pub name: &'static str,
    /// The Java classes whose configurations this connector accepts.
    java_names: &'static [&'static str],
    pub is_source: bool,
    pub build: fn(&Settings<'_>, Environment) -> Connector,
}

pub static CLASSES: [Class; 4] = [
    Class {
        name: "http-sink",
        java_names: &[],
        is_source: false,
        build: |settings, environment| {
            Connector::Sink(Box::new(HttpSink::from_settings(settings, environment)))
        },
    },
    Class {
        name: "iceberg-sink",
        java_names: &[],
        is_source: false,
        build: |settings, environment| {
            Connector::Sink(Box::new(IcebergSink::from_settings(settings, &environment)))
        },
    },
    Class {
        name: "postgres-sink",
        java_names: &[
            "io.confluent.connect.jdbc.JdbcSinkConnector",
            "io.debezium.connector.jdbc.JdbcSinkConnector",
        ],
        is_source: false,
        build: |settings, environment| {
            Connector::Sink(Box::new(PostgresSink::from_settings(settings, environment)))
        },
    },
    Class {
        name: "postgres-source",
        java_names: &["io.debezium.connector.postgresql.PostgresConnector"],
        is_source: true,
        build: |settings, environment| {
            Connector::Source(Box::new(PostgresSource::from_settings(settings, environment)))
        },
    },
];

impl Class {
    pub fn of(config: &Config) -> Option<&'static Self> {
        Self::named(config.get("connector.class")?.trim())
    }

    /// Accepts the connector's own name, and the full or simple name of its Java class.
    pub fn named(name: &str) -> Option<&'static Self> {
        let is_java_name = |java_name: &str| java_name == name || java_name.rsplit('.').next() == Some(name);
        CLASSES.iter().find(|class| class.name == name || class.java_names.iter().copied().any(is_java_name))
    }

    /// Returns the problem of a configuration whose class is missing or unknown.
    pub fn unknown(config: &Config) -> Problem {
        let names = CLASSES.each_ref().map(|class| class.name).join(", ");
        let message = match config.get("connector.class") {
            Some(class) => {
                format!("{class:.200} is not built in; use one of {names}, or run it on Java's Kafka Connect")
            }
            None => format!("is required; use one of {names}"),
        };
        Problem::new("connector.class", message)
    }

    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        [self.name].into_iter().chain(self.java_names.iter().copied())
    }

    pub fn type_name(&self) -> &'static str {
        if self.is_source { "source" } else { "sink" }
    }
}
