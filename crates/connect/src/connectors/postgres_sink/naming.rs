//! The names of tables and columns, which depend on the connector's class. This module is pure.

use std::borrow::Cow;

use crate::data::{Datum, Schema};
use crate::postgres::quote;
use crate::settings::Settings;

/// The connector whose settings and defaults a configuration uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    Klamm,
    Confluent,
    Debezium,
}

pub struct Naming {
    pub dialect: Dialect,
    format: String,
    folds_case: bool,
}

/// Both parts are quoted.
#[derive(Clone, PartialEq, Eq)]
pub struct TableName {
    pub schema: Option<String>,
    /// Includes the schema.
    pub sql: String,
}

impl Naming {
    pub fn from_settings(settings: &Settings<'_>) -> Self {
        let dialect = match settings.optional("connector.class").unwrap_or_default() {
            "postgres-sink" => Dialect::Klamm,
            class if class.starts_with("io.debezium.") => Dialect::Debezium,
            _ => Dialect::Confluent,
        };
        let is_debezium = dialect == Dialect::Debezium;
        let has_new_key = is_debezium && settings.optional("collection.name.format").is_some();
        let key = if has_new_key { "collection.name.format" } else { "table.name.format" };
        settings.text("table.name.format", "${topic}");
        let format = settings.text(key, "${topic}");

        let placeholders: &[&str] = match dialect {
            Dialect::Debezium => {
                &["${topic}", "${source.db}", "${source.name}", "${source.schema}", "${source.table}"]
            }
            _ => &["${topic}", "${table}"],
        };
        if placeholders.iter().fold(format.clone(), |rest, known| rest.replace(known, "")).contains("${") {
            settings.problem(key, format!("supports only the placeholders {}", placeholders.join(", ")));
        }

        let folds_case = match dialect {
            Dialect::Debezium => !settings.flag("quote.identifiers", false),
            _ => settings.choice("quote.sql.identifiers", &["always", "never"]) == "never",
        };
        Self { dialect, format, folds_case }
    }

    pub fn depends_on_topic(&self) -> bool {
        self.format.contains("${topic}") || self.format.contains("${table}")
    }

    pub fn depends_on_value(&self) -> bool {
        self.format.contains("${source.")
    }

    /// Returns the last two parts of the formatted name, so Debezium's `prefix.schema.table` needs no format. Returns
    /// `None` if the value lacks a field that the format names.
    pub fn table(&self, topic: &str, value: &Datum) -> Option<TableName> {
        let mut formatted = match self.dialect {
            Dialect::Debezium => self.format.replace("${topic}", &topic.replace('.', "_")),
            _ => self.format.replace("${topic}", topic).replace("${table}", topic.rsplit('.').next()?),
        };
        for rest in self.format.split("${source.").skip(1) {
            let field = rest.split('}').next()?;
            let (schema, source) = value.member("source")?;
            let text = source.member(schema.map(|schema| &**schema), field)?.1.as_str()?;
            formatted = formatted.replace(&format!("${{source.{field}}}"), text);
        }

        let mut parts = formatted.rsplit('.').map(|part| quote(&self.fold(part)));
        let name = parts.next()?;
        let schema = parts.next();
        Some(TableName {
            sql: schema.as_ref().map_or(name.clone(), |schema| format!("{schema}.{name}")),
            schema,
        })
    }

    pub fn column<'a>(&self, field: &'a str, schema: Option<&'a Schema>) -> Cow<'a, str> {
        let schema = schema.filter(|_| self.dialect == Dialect::Debezium);
        self.fold(
            schema.and_then(|schema| schema.parameter("__debezium.source.column.name")).unwrap_or(field),
        )
    }

    fn fold<'a>(&self, name: &'a str) -> Cow<'a, str> {
        if self.folds_case { name.to_ascii_lowercase().into() } else { name.into() }
    }
}
