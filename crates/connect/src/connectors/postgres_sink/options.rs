//! The sink's settings.

use super::catalog::Table;
use super::naming::{Dialect, Naming};
use crate::postgres::Endpoint;
use crate::settings::Settings;
use crate::task::Environment;
use crate::transform::Effects;

/// The prefixes of each Java sink's unsupported settings. A misplaced TLS setting is refused too.
const CONFLUENT_FAMILIES: &str =
    "connection. date. db. jdbc. mssql. replace.null ssl timestamp.fields timestamp.precision trim.";
const DEBEZIUM_FAMILIES: &str = "cloud.events collection. column. connection. custom. dialect. enable.sces hibernate. \
    internal. keyed. openlineage. ssl table.naming";

pub struct Options {
    pub endpoint: Endpoint,
    /// The name under which the offsets are stored. It is the consumer group's ID.
    pub group: String,
    pub naming: Naming,
    pub effects: Effects,
    pub insert_mode: &'static str,
    pub key_mode: &'static str,
    pub key_fields: Vec<String>,
    included_fields: Vec<String>,
    excluded_fields: Vec<String>,
    pub deletes: bool,
    pub truncations: Truncations,
    pub stale_rows: StaleRows,
    /// Whether the sink may write to a table that already has rows of others.
    pub adopts_tables: bool,
    pub creates_tables: bool,
    pub alters_tables: bool,
    pub is_replica: bool,
    /// Whether the topics are selected by a pattern, which can also match a source's topics that are not tables.
    pub has_topic_pattern: bool,
    pub placeholder: String,
    pub batch_records_max: usize,
}

/// What happens to the rows that a repeated snapshot lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StaleRows {
    Remove,
    /// `Remove` in a table that a sink has created, and otherwise `Report`.
    RemoveIfOwn,
    Report,
    Ignore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Truncations {
    /// The user has asked for them with `truncate.enabled`.
    Requested,
    /// They are applied where stale rows are removed.
    LikeStaleRows,
    Ignore,
}

impl Options {
    pub fn from_settings(settings: &Settings<'_>, environment: &Environment) -> Self {
        let naming = Naming::from_settings(settings);
        // The defaults keep a copy of a table, unless the configuration was written for a JDBC sink.
        let is_native = naming.dialect == Dialect::Klamm;
        let is_debezium = naming.dialect == Dialect::Debezium;
        if is_debezium {
            check_debezium_settings(settings)
        } else {
            check_confluent_settings(settings)
        }

        // Configurations for Debezium's sink often have Confluent's names too. Its own names take precedence.
        let key = |confluent, debezium| {
            let has_confluent = settings.optional(confluent).is_some();
            if is_debezium && (settings.optional(debezium).is_some() || !has_confluent) {
                debezium
            } else {
                confluent
            }
        };
        let mode_key = key("pk.mode", "primary.key.mode");
        let fields_key = key("pk.fields", "primary.key.fields");
        let include_key = if is_debezium { "field.include.list" } else { "fields.whitelist" };

        let insert_modes =
            if is_native { ["upsert", "insert", "update"] } else { ["insert", "upsert", "update"] };
        let insert_mode = settings.choice("insert.mode", &insert_modes);
        let key_modes = match is_native && insert_mode != "insert" {
            true => ["record_key", "record_value", "none", "kafka"],
            false => ["none", "record_key", "record_value", "kafka"],
        };
        let key_mode = settings.choice(mode_key, &key_modes);
        let mut key_fields = settings.list(fields_key);
        if key_mode == "none" && (insert_mode != "insert" || !key_fields.is_empty()) {
            settings.problem(
                mode_key,
                format!("must be record_key or record_value for upserts, updates and {fields_key}"),
            );
        }
        if key_mode == "kafka" && key_fields.is_empty() {
            key_fields = ["topic", "partition", "offset"].map(|part| format!("__connect_{part}")).into();
        } else if key_mode == "kafka" && key_fields.len() != 3 {
            settings.problem(fields_key, "must name the columns for the topic, the partition and the offset");
        }

        let deletes = settings.flag("delete.enabled", is_native && key_mode == "record_key");
        if deletes && key_mode != "record_key" {
            settings.problem("delete.enabled", format!("needs {mode_key}=record_key"));
        }
        let evolves = is_debezium && settings.choice("schema.evolution", &["none", "basic"]) == "basic";
        let stale_rows = stale_rows(settings, deletes && insert_mode != "update");
        let truncations = match is_debezium {
            true if settings.flag("truncate.enabled", false) => Truncations::Requested,
            false if stale_rows != StaleRows::Ignore => Truncations::LikeStaleRows,
            _ => Truncations::Ignore,
        };

        Self {
            endpoint: Endpoint::from_url_settings(settings, &environment.providers),
            group: group_of(settings, &environment.name),
            naming,
            effects: Effects::from_settings(settings),
            insert_mode,
            key_mode,
            key_fields,
            included_fields: settings.list(include_key),
            excluded_fields: if is_debezium { settings.list("field.exclude.list") } else { Vec::new() },
            deletes,
            truncations,
            stale_rows,
            // Updates are meant for rows that others have inserted.
            adopts_tables: settings.flag("klamm.adopt.tables", insert_mode == "update"),
            creates_tables: settings.flag("auto.create", false) || evolves,
            alters_tables: settings.flag("auto.evolve", false) || evolves,
            is_replica: settings.choice("klamm.session.replication.role", &["origin", "replica"])
                == "replica",
            has_topic_pattern: settings.optional("topics.regex").is_some(),
            placeholder: settings.text("unavailable.value.placeholder", "__debezium_unavailable_value"),
            batch_records_max: settings.number("batch.size", 3_000, 1..=1_000_000) as usize,
        }
    }

    pub fn is_native(&self) -> bool {
        self.naming.dialect == Dialect::Klamm
    }

    /// Returns whether a record can replace or delete the row of an earlier one.
    pub fn keeps_rows_current(&self) -> bool {
        self.deletes || self.insert_mode != "insert"
    }

    pub fn removes_stale_rows(&self, table: &Table) -> bool {
        match self.stale_rows {
            StaleRows::Remove => true,
            StaleRows::RemoveIfOwn => table.is_own || !table.exists(),
            StaleRows::Report | StaleRows::Ignore => false,
        }
    }

    /// An item of the lists is `FIELD` or `TOPIC:FIELD`.
    pub fn includes(&self, topic: &str, field: &str) -> bool {
        let matches = |item: &String| item == field || item.split_once(':') == Some((topic, field));
        (self.included_fields.is_empty() || self.included_fields.iter().any(matches))
            && !self.excluded_fields.iter().any(matches)
    }

    /// Returns the setting that an error suggests in place of `auto.create=true` or `auto.evolve=true`.
    pub fn suggestion(&self, setting: &'static str) -> &'static str {
        if self.naming.dialect == Dialect::Debezium { "schema.evolution=basic" } else { setting }
    }
}

pub fn group_of(settings: &Settings<'_>, connector: &str) -> String {
    settings.text("consumer.override.group.id", &format!("connect-{connector}"))
}

/// Other programs may add rows to a table, so a move from Java does not turn the removal on.
fn stale_rows(settings: &Settings<'_>, is_copy: bool) -> StaleRows {
    const KEY: &str = "klamm.remove.stale.rows";
    let is_set = settings.unrecorded().optional(KEY).is_some();

    match settings.flag(KEY, settings.has_own_class() && is_copy) {
        true if !is_set => StaleRows::RemoveIfOwn,
        true if is_copy => StaleRows::Remove,
        true => {
            settings.problem(KEY, "needs delete.enabled=true, and an insert.mode other than update");
            StaleRows::Ignore
        }
        false if is_copy && !is_set => StaleRows::Report,
        false => StaleRows::Ignore,
    }
}

fn check_confluent_settings(settings: &Settings<'_>) {
    // The simple name can also mean Debezium's class, whose keys must not be ignored.
    if settings.optional("connector.class") != Some("JdbcSinkConnector") {
        settings.declare_java_families(CONFLUENT_FAMILIES);
    }
    settings.ignore(&[
        "max.retries",
        "retry.backoff.ms",
        "connection.attempts",
        "connection.backoff.ms",
        "table.types",
    ]);
    settings.choice("dialect.name", &["PostgreSqlDatabaseDialect"]);
    settings.choice("db.timezone", &["UTC"]);
}

fn check_debezium_settings(settings: &Settings<'_>) {
    settings.declare_java_families(DEBEZIUM_FAMILIES);
    settings.ignore(&[
        "connection.pool.",
        "connection.provider",
        "connection.restart.on.errors",
        "consumer.metadata.max.age.ms",
        "dialect.postgres.unnest.insert.enabled",
        "flush.max.retries",
        "flush.retry.delay.ms",
        "hibernate.agroal.",
        "hibernate.c3p0.",
        "use.reduction.buffer",
    ]);
    settings.choice("hibernate.dialect", &["org.hibernate.dialect.PostgreSQLDialect"]);
    settings.choice("dialect.postgres.postgis.schema", &["public"]);
    settings.choice("use.time.zone", &["UTC"]);
    settings.choice("database.time_zone", &["UTC"]);
    settings
        .choice("collection.naming.strategy", &["io.debezium.sink.naming.DefaultCollectionNamingStrategy"]);
    settings
        .choice("column.naming.strategy", &["io.debezium.connector.jdbc.naming.DefaultColumnNamingStrategy"]);
}
