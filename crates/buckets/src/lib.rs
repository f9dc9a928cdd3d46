//! Object stores in Amazon S3, Google Cloud Storage and Azure Blob Storage.
//!
//! The `object_store` crate implements the services' protocols and signatures, over Klamm's own HTTP client.

mod bucket;
mod connection;
mod credentials;
mod errors;
mod open;
#[cfg(test)]
mod tests;
mod transport;
mod upload;

pub use credentials::CredentialsError;
pub use open::msk::aws_keys;
pub use open::{OpenError, open, open_through};

/// Returns the value of an environment variable, unless it is blank.
fn variable<'a>(environment: &'a [(String, String)], wanted: &str) -> Option<&'a str> {
    let (_, value) = environment.iter().find(|(name, _)| name == wanted)?;
    Some(value.trim()).filter(|value| !value.is_empty())
}
