//! The source's settings.

use std::sync::Arc;

use super::types::TypeOptions;
use crate::postgres::Endpoint;
use crate::settings::{Pattern, Settings, check_topic_name};
use crate::task::Environment;
use crate::transform::Effects;

/// These tune Java's implementation, or have no effect on PostgreSQL's records there either.
const JAVA_ONLY: &str = "connection.validation.timeout.ms custom.metric.tags database.blacklist database.exclude.list \
    database.history database.history. database.include.list database.server.id database.whitelist errors.max.retries \
    executor.shutdown.timeout.ms heartbeat.topics.prefix include.schema.changes \
    incremental.snapshot.allow.schema.changes incremental.snapshot.watermarking.strategy lsn.flush.timeout. \
    max.batch.size max.queue.size max.queue.size.in.bytes poll.dispatch.interval.ms poll.interval.ms query.fetch.size \
    read.only retriable.restart.connector.wait.ms schema.history.internal schema.history.internal. schema.refresh.mode \
    signal.consumer. signal.kafka.bootstrap.servers signal.kafka.groupId signal.kafka.poll.timeout.ms \
    signal.poll.interval.ms slot.max.retries slot.retry.delay.ms snapshot.delay.ms snapshot.fetch.size \
    snapshot.isolation.mode snapshot.lock.timeout.ms snapshot.locking.mode snapshot.max.threads \
    status.update.interval.ms streaming.delay.ms table.ignore.builtin topic.cache.size topic.heartbeat. \
    database.tcpKeepAlive";
/// The prefixes of Debezium's unsupported settings, including those of its older releases.
const DEBEZIUM_FAMILIES: &str = "column. converters database.ssl datatype. driver. event. extended. guardrail. \
    internal. lsn. memory. message. notification. offset.mismatch openlineage. post.processors signal. slot.stream \
    snapshot.custom snapshot.mode. snapshot.query snapshot.select snapshot.tables source.struct sourceinfo. toasted. \
    transaction. truncate. xmin.";
/// Debezium's settings that are accepted only with these values.
const FIXED: [(&str, &[&str]); 9] = [
    // All three give the same records. The slot always uses the first, which is built into PostgreSQL.
    ("plugin.name", &["pgoutput", "decoderbufs", "wal2json"]),
    ("event.processing.failure.handling.mode", &["fail"]),
    ("extended.headers.enabled", &["false"]),
    ("flush.lsn.source", &["true"]),
    ("include.schema.comments", &["false"]),
    ("lsn.flush.mode", &["connector", "connector_and_driver"]),
    ("slot.drop.on.stop", &["false"]),
    ("topic.naming.strategy", &["io.debezium.schema.SchemaTopicNamingStrategy"]),
    ("xmin.fetch.interval.ms", &["0"]),
];
const NAME_BYTES_MAX: usize = 63;

pub struct Options {
    pub endpoint: Endpoint,
    /// Whether the configuration has this connector's class name, and not Debezium's.
    pub is_native: bool,
    pub topic_prefix: String,
    pub topic_delimiter: String,
    pub slot: String,
    pub is_failover_slot: bool,
    pub publication: String,
    pub publication_mode: &'static str,
    pub publishes_via_root: bool,
    pub identities: Vec<WantedIdentity>,
    pub snapshot_mode: &'static str,
    snapshot_tables: Filter,
    pub chunk_rows_max: usize,
    pub stale_tables: &'static str,
    pub signal_tables: Vec<String>,
    pub signal_topic: Option<String>,
    schemas: Filter,
    pub tables: Filter,
    columns: Filter,
    /// The prefixes of the logical messages to write, or `None` for no messages.
    pub messages: Option<Filter>,
    /// The patterns of tables, each with that of a column in their records' keys.
    key_columns: Vec<(Pattern, Pattern)>,
    pub transaction_topic: Option<Arc<str>>,
    /// A statement, and its interval in milliseconds.
    pub heartbeat: Option<(String, u64)>,
    pub effects: Effects,
    pub tolerates_errors: bool,
    pub logs_errors: bool,
    pub skips_unchanged_rows: bool,
    pub skipped_operations: Vec<String>,
    pub writes_tombstones: bool,
    pub placeholder: String,
    pub adjusts_schema_names: bool,
    pub adjusts_field_names: bool,
    pub types: TypeOptions,
}

/// An item of `replica.identity.autoset.values`.
pub struct WantedIdentity {
    pub tables: Pattern,
    /// The catalog's letter for it.
    pub kind: char,
    pub index: Option<String>,
}

pub struct Filter {
    pub included: Vec<Pattern>,
    excluded: Vec<Pattern>,
}

impl Options {
    pub fn from_settings(settings: &Settings<'_>, environment: &Environment) -> Self {
        settings.ignore(&Vec::from_iter(JAVA_ONLY.split_whitespace()));
        settings.declare_java_families(DEBEZIUM_FAMILIES);
        FIXED.iter().for_each(|(key, values)| _ = settings.choice(key, values));

        let topic_prefix =
            settings.required(current_or_older(settings, "topic.prefix", "database.server.name"));
        let topic_delimiter = settings.text("topic.delimiter", ".");
        check_topic_name(&format!("{topic_prefix}{topic_delimiter}t"))
            .unwrap_or_else(|error| settings.problem("topic.prefix", error));

        // A configuration for Debezium must find the slot and the publication that Debezium has created.
        let is_native = settings.optional("connector.class") == Some("postgres-source");
        let publication_modes = if is_native {
            ["filtered", "all_tables", "disabled", "no_tables"]
        } else {
            ["all_tables", "filtered", "disabled", "no_tables"]
        };
        let own_name = own_name(&environment.name);
        let slot = slot_name(settings, if is_native { &own_name } else { "debezium" });
        let publication = publication_name(settings, if is_native { &own_name } else { "dbz_publication" });

        let skipped_operations = skipped_operations(settings);
        let messages = Filter::from_settings(&settings.within("message.prefix."));
        let transaction_topic =
            format!("{topic_prefix}{topic_delimiter}{}", settings.text("topic.transaction", "transaction"));
        let (signal_tables, signal_topic) = signal_channels(settings, &topic_prefix);
        let heartbeat_ms = settings.number("heartbeat.interval.ms", 0, 0..=i64::MAX) as u64;

        // A snapshot would repeat an outbox's events, and Debezium's consumers do not expect one.
        let effects = Effects::from_settings(settings);
        let stale_modes = if is_native && !effects.has_outbox_router {
            ["snapshot", "report", "ignore"]
        } else {
            ["report", "snapshot", "ignore"]
        };

        Self {
            endpoint: Endpoint::from_database_settings(settings, &environment.providers),
            is_native,
            topic_prefix,
            topic_delimiter,
            slot,
            is_failover_slot: settings.flag("slot.failover", false),
            publication,
            publication_mode: settings.choice("publication.autocreate.mode", &publication_modes),
            publishes_via_root: settings.flag("publish.via.partition.root", is_native),
            identities: identities(settings),
            snapshot_mode: settings.choice(
                "snapshot.mode",
                &["initial", "no_data", "when_needed", "always", "never", "exported"],
            ),
            snapshot_tables: Filter {
                included: settings.patterns("snapshot.include.collection.list"),
                excluded: Vec::new(),
            },
            chunk_rows_max: settings.number("incremental.snapshot.chunk.size", 4_096, 1..=i32::MAX.into())
                as usize,
            stale_tables: settings.choice("klamm.stale.tables", &stale_modes),
            signal_tables,
            signal_topic,
            messages: Some(messages).filter(|filter| {
                settings.imitates_debezium() || !filter.included.is_empty() || !filter.excluded.is_empty()
            }),
            key_columns: key_columns(settings),
            transaction_topic: settings
                .flag("provide.transaction.metadata", false)
                .then(|| transaction_topic.into()),
            heartbeat: settings
                .optional("heartbeat.action.query")
                .filter(|_| heartbeat_ms > 0)
                .map(|sql| (sql.to_owned(), heartbeat_ms)),
            effects,
            tolerates_errors: settings.unrecorded().choice("errors.tolerance", &["none", "all"]) == "all",
            logs_errors: settings.unrecorded().flag("errors.log.enable", false),
            skips_unchanged_rows: settings.flag("skip.messages.without.change", false),
            schemas: Filter::from_settings(&settings.within("schema.")),
            tables: Filter::from_settings(&settings.within("table.")),
            columns: Filter::from_settings(&settings.within("column.")),
            skipped_operations,
            writes_tombstones: settings.flag("tombstones.on.delete", true),
            placeholder: settings.text("unavailable.value.placeholder", "__debezium_unavailable_value"),
            adjusts_schema_names: settings.choice("schema.name.adjustment.mode", &["none", "avro"]) == "avro",
            // The operator does not short-circuit, because a setting that is not read counts as unknown.
            adjusts_field_names: settings.flag("sanitize.field.names", false)
                | (settings.choice("field.name.adjustment.mode", &["none", "avro"]) == "avro"),
            types: TypeOptions::from_settings(settings, !settings.imitates_debezium()),
        }
    }

    pub fn includes(&self, schema: &str, table: &str) -> bool {
        // A sink's own table would cause an endless loop of changes.
        table != "klamm_offsets"
            && self.schemas.accepts(schema)
            && self.tables.accepts(&format!("{schema}.{table}"))
    }

    pub fn includes_column(&self, table: &str, column: &str) -> bool {
        self.columns.accepts(&format!("{table}.{column}"))
    }

    pub fn includes_message(&self, prefix: &str) -> bool {
        self.messages.as_ref().is_some_and(|filter| filter.accepts(prefix))
    }

    pub fn is_signal_table(&self, table: &str) -> bool {
        self.signal_tables.iter().any(|name| name.eq_ignore_ascii_case(table))
    }

    /// Returns whether a table's existing rows are written when it is first captured.
    pub fn takes_snapshot_of(&self, table: &str) -> bool {
        !matches!(self.snapshot_mode, "no_data" | "never") && self.snapshot_tables.accepts(table)
    }

    /// Returns the patterns of the columns that replace a table's own key in its records.
    pub fn custom_key(&self, table: &str) -> Vec<&Pattern> {
        self.key_columns
            .iter()
            .filter(|(tables, _)| tables.matches(table))
            .map(|(_, column)| column)
            .collect()
    }

    pub fn topic_of(&self, schema: &str, table: &str) -> String {
        let topic = [&*self.topic_prefix, schema, table].join(&self.topic_delimiter);
        topic.replace(|character: char| !character.is_ascii_alphanumeric() && !"._-".contains(character), "_")
    }

    pub fn skips(&self, operation: &str) -> bool {
        self.skipped_operations.iter().any(|skipped| skipped == operation)
    }
}

impl Filter {
    fn from_settings(settings: &Settings<'_>) -> Self {
        let filter = Self {
            included: settings.patterns(current_or_older(settings, "include.list", "whitelist")),
            excluded: settings.patterns(current_or_older(settings, "exclude.list", "blacklist")),
        };
        if !filter.included.is_empty() && !filter.excluded.is_empty() {
            settings.problem("exclude.list", "cannot be combined with an include list");
        }
        filter
    }

    pub fn accepts(&self, name: &str) -> bool {
        let matches = |patterns: &[Pattern]| patterns.iter().any(|pattern| pattern.matches(name));
        (self.included.is_empty() || matches(&self.included)) && !matches(&self.excluded)
    }
}

/// Returns the name that Debezium 1 had for a setting, if the configuration uses only that.
fn current_or_older<'k>(settings: &Settings<'_>, current: &'k str, older: &'k str) -> &'k str {
    let [has_current, has_older] = [current, older].map(|key| settings.unrecorded().optional(key).is_some());
    let [used, unused] = if has_older && !has_current { [older, current] } else { [current, older] };
    settings.ignore(&[unused]);
    used
}

/// Returns the tables and the topic that signals are read from.
fn signal_channels(settings: &Settings<'_>, topic_prefix: &str) -> (Vec<String>, Option<String>) {
    let channels = settings.text("signal.enabled.channels", "source").to_lowercase();
    let channels: Vec<&str> = channels.split(',').map(str::trim).collect();
    if !channels.iter().all(|channel| ["source", "kafka"].contains(channel)) {
        settings.problem("signal.enabled.channels", "the supported channels are source and kafka");
    }

    let tables = settings.list("signal.data.collection");
    if tables.iter().any(|name| !name.contains('"') && name.matches('.').count() != 1) {
        settings.problem("signal.data.collection", "must have the form SCHEMA.TABLE");
    }
    let tables = tables.iter().filter(|_| channels.contains(&"source")).map(|name| name.replace('"', ""));
    let topic = settings.text("signal.kafka.topic", &format!("{topic_prefix}-signal"));
    (tables.collect(), channels.contains(&"kafka").then_some(topic))
}

fn identities(settings: &Settings<'_>) -> Vec<WantedIdentity> {
    const KEY: &str = "replica.identity.autoset.values";
    let identity = |(tables, value): (String, String)| {
        let (kind, index) = match Vec::from_iter(value.to_lowercase().split_whitespace())[..] {
            ["default"] => ('d', None),
            ["full"] => ('f', None),
            ["index", name] => ('i', Some(name.to_owned())),
            _ => {
                settings.problem(
                    KEY,
                    "an identity must be DEFAULT, FULL or INDEX NAME; with NOTHING, updates would fail",
                );
                return None;
            }
        };
        Some(WantedIdentity { tables: settings.pattern(KEY, &format!("(?i){tables}"))?, kind, index })
    };
    settings.pairs(KEY).into_iter().filter_map(identity).collect()
}

fn key_columns(settings: &Settings<'_>) -> Vec<(Pattern, Pattern)> {
    const KEY: &str = "message.key.columns";
    let pattern = |text: &str| settings.pattern(KEY, &format!("(?i){}", text.trim()));
    let mut pairs = Vec::new();
    for item in settings.optional(KEY).unwrap_or_default().split_terminator(';') {
        match item.rsplit_once(':') {
            Some((tables, columns)) => {
                pairs.extend(columns.split(',').filter_map(|column| pattern(tables).zip(pattern(column))))
            }
            None => settings.problem(KEY, "each item must have the form SCHEMA.TABLE:COLUMN,COLUMN"),
        }
    }
    pairs
}

fn slot_name(settings: &Settings<'_>, default: &str) -> String {
    let slot = settings.text("slot.name", default);
    if slot.len() > NAME_BYTES_MAX || !slot.chars().all(is_slot_character) {
        settings.problem("slot.name", "must have at most 63 lowercase letters, digits and underscores");
    }
    slot
}

fn publication_name(settings: &Settings<'_>, default: &str) -> String {
    let publication = settings.text("publication.name", default);
    if publication.len() > NAME_BYTES_MAX {
        settings.problem("publication.name", "must have at most 63 bytes");
    }
    publication
}

fn skipped_operations(settings: &Settings<'_>) -> Vec<String> {
    let text = settings.text("skipped.operations", "t");
    let operations: Vec<String> = text.split(',').map(|operation| operation.trim().to_owned()).collect();
    if !operations.iter().all(|operation| ["c", "u", "d", "t", "none"].contains(&operation.as_str())) {
        settings.problem("skipped.operations", "must be none, or a list of c, u, d and t");
    }
    operations
}

/// Returns the default name of a connector's slot and publication. Different connectors get different names.
fn own_name(connector: &str) -> String {
    let plain: String = connector
        .to_lowercase()
        .chars()
        .map(|character| if is_slot_character(character) { character } else { '_' })
        .take(48)
        .collect();
    if plain == connector {
        return format!("klamm_{plain}");
    }
    format!("klamm_{plain}_{:08x}", xxhash_rust::xxh3::xxh3_64(connector.as_bytes()) as u32)
}

fn is_slot_character(character: char) -> bool {
    matches!(character, 'a'..='z' | '0'..='9' | '_')
}
