//! Apache Iceberg's format 2: the types of a table, its Parquet files, its manifests and its metadata. This module is pure.

mod cells;
mod checks;
mod container;
mod file;
mod manifests;
mod metadata;
mod plan;
mod rows;
mod types;

pub use self::checks::{check_datum, check_documents};
pub use self::file::ParquetFile;
pub use self::manifests::{DataFile, Entry, Manifest};
pub use self::metadata::{Change, Metadata, Snapshot, StoredPosition};
pub use self::plan::{Origin as FieldOrigin, Plan, evolve};
pub use self::rows::{Misfit, Rows};
pub use self::types::{LakeError, TableSchema};
