//! Opens the remote store for the broker and for `klamm remote`. Only this binary links the clients for buckets.

use std::sync::Arc;

use anyhow::Context;
use klamm_broker::host::RealHost;
use klamm_objects::{Directory, ObjectStore, StoreConfig};

/// Validates the settings and the credentials, and returns a client. This does not access the store.
pub fn open(config: &StoreConfig) -> anyhow::Result<Arc<dyn ObjectStore>> {
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let bucket = klamm_buckets::open(config, &Vec::from_iter(variables))
        .with_context(|| format!("cannot use {config}"))?;
    Ok(bucket.unwrap_or_else(|| Arc::new(Directory::new(RealHost::new(), config.root.as_ref()))))
}
