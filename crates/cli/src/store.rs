//! Opens the remote store for the broker and for `klamm remote`, and finds AWS keys for MSK.

use std::sync::Arc;

use anyhow::Context;
use klamm_objects::{Directory, ObjectStore, StoreConfig};

/// Validates the settings and the credentials, and returns a client. This does not access the store.
pub fn open(config: &StoreConfig) -> anyhow::Result<Arc<dyn ObjectStore>> {
    let bucket = klamm_buckets::open(config, &variables()).with_context(|| format!("cannot use {config}"))?;
    Ok(bucket.unwrap_or_else(|| Arc::new(Directory::real(config.root.as_ref()))))
}

/// Lets this process's Kafka clients use AWS profiles and roles.
pub fn share_aws_keys() {
    klamm_client::wire::set_aws_key_source(|request| Box::pin(klamm_buckets::aws_keys(request, variables())));
}

fn variables() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect()
}
