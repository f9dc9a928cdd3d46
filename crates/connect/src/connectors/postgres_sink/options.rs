//! The sink's settings.

use crate::postgres::Endpoint;
use crate::settings::Settings;
use crate::task::Environment;

pub struct Options {
    pub endpoint: Endpoint,
    /// The name under which the offsets are stored. It is the consumer group's id.
    pub group: String,
    pub is_upsert: bool,
    pub key_mode: &'static str,
    pub key_fields: Vec<String>,
    pub included_fields: Vec<String>,
    pub deletes: bool,
    pub creates_tables: bool,
    pub adds_columns: bool,
    pub table_format: String,
    pub placeholder: String,
    pub batch_records_max: usize,
}

impl Options {
    pub fn from_settings(settings: &Settings<'_>, environment: &Environment) -> Self {
        settings.ignore(&["max.retries", "retry.backoff.ms", "connection.attempts", "connection.backoff.ms"]);
        settings.choice("dialect.name", &["PostgreSqlDatabaseDialect"]);
        settings.choice("quote.sql.identifiers", &["always"]);
        settings.choice("db.timezone", &["UTC"]);
        // The defaults keep a copy of a table, unless the configuration was written for the JDBC sink.
        let is_native = settings.optional("connector.class") == Some("postgres-sink");
        let is_upsert = settings
            .choice("insert.mode", if is_native { &["upsert", "insert"] } else { &["insert", "upsert"] })
            == "upsert";
        let key_modes = if is_native && is_upsert {
            ["record_key", "record_value", "none"]
        } else {
            ["none", "record_key", "record_value"]
        };
        let key_mode = settings.choice("pk.mode", &key_modes);
        let key_fields = settings.list("pk.fields");
        let deletes = settings.flag("delete.enabled", is_native && key_mode == "record_key");
        if key_mode == "none" && (is_upsert || !key_fields.is_empty()) {
            settings.problem("pk.mode", "must be record_key or record_value for upserts and for pk.fields");
        }
        if deletes && key_mode != "record_key" {
            settings.problem("delete.enabled", "needs pk.mode=record_key");
        }
        let table_format = settings.text("table.name.format", "${topic}");
        if table_format.replace("${topic}", "").replace("${table}", "").contains("${") {
            settings.problem("table.name.format", "supports only the placeholders ${topic} and ${table}");
        }
        Self {
            endpoint: Endpoint::from_url_settings(settings, &environment.providers),
            group: settings.text("consumer.override.group.id", &format!("connect-{}", environment.name)),
            is_upsert,
            key_mode,
            key_fields,
            included_fields: settings.list("fields.whitelist"),
            deletes,
            creates_tables: settings.flag("auto.create", false),
            adds_columns: settings.flag("auto.evolve", false),
            table_format,
            placeholder: settings.text("unavailable.value.placeholder", "__debezium_unavailable_value"),
            batch_records_max: settings.number("batch.size", 3_000, 1..=1_000_000) as usize,
        }
    }

    /// Returns the schema, if there is one, and the name of a topic's table. They are the last two parts of the
    /// formatted name, so Debezium's `prefix.schema.table` needs no format.
    pub fn table_of(&self, topic: &str) -> (Option<String>, String) {
        let formatted = self
            .table_format
            .replace("${topic}", topic)
            .replace("${table}", topic.rsplit('.').next().unwrap_or(topic));
        let mut parts = formatted.rsplit('.').map(str::to_owned);
        let name = parts.next().unwrap_or_default();
        (parts.next(), name)
    }
}
