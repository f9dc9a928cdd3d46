//! Object stores in Amazon S3, Google Cloud Storage and Azure Blob Storage.
//!
//! The `object_store` crate implements the services' protocols and signatures, over Klamm's own HTTP client.

mod bucket;
mod open;
mod transport;

pub use open::{OpenError, open};
