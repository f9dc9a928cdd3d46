//! The reasons why a value on the command line is rejected.

/// A value that cannot be parsed. The message follows clap's own, which names the option and repeats the value.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum InvalidValue {
    #[error("expected beginning, end, an offset, -N (before the end) or @TIME")]
    Position,
    #[error("expected a time such as 2026-01-31T12:00:00Z, milliseconds since 1970, or an age such as 2h")]
    Time,
    #[error(
        "expected a time such as 2026-01-31T12:00:00Z, or milliseconds (not seconds) since 1970; for a duration, use --delay"
    )]
    Instant,
    #[error("expected a duration such as 500ms, 10s, 1h30m or 2d")]
    Duration,
    #[error(transparent)]
    Setting(#[from] klamm_admin::units::InvalidDuration),
    #[error(
        "expected hours, days or weeks, such as 36h, 30d or 8w; for a number of backups, use --keep-last"
    )]
    BackupAge,
    #[error("expected KEY=VALUE")]
    KeyValue,
    #[error("expected TOPIC or TOPIC:0,1")]
    Selection,
    #[error("expected HOST:PORT, such as 127.0.0.1:8084")]
    Address,
    #[error("the rate must be a positive number of records per second")]
    RecordRate,
    #[error("expected a positive number of bytes per second, such as 50MiB")]
    ByteRate,
    #[error("expected a number of bytes or a size such as 1.5KiB, up to {}MiB", bytes_max >> 20)]
    Size { bytes_max: u64 },
    #[error("the value must be a plain number or, for a byte rate, a size such as 1MiB")]
    Quota,
    #[error("a feature level must be a number, as shown by `klamm cluster features`")]
    FeatureLevel,
    #[error("the version must be a positive number or latest")]
    SchemaVersion,
    #[error("expected NAME=SUBJECT or NAME=SUBJECT:VERSION")]
    SchemaReference,
    #[error("'{key}' is not a setting that can be overridden")]
    Override { key: String },
    #[error(transparent)]
    Pattern(#[from] regex::Error),
}
