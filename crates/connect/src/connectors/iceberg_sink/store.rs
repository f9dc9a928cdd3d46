//! The bucket or the directory that holds the tables.
//!
//! **Invariant:** the worker's own cloud credentials go to no server that a connector names, and a connector reaches only
//! the files and directories that the worker's settings allow.

use std::path::{Component, Path};
use std::sync::Arc;

use bytes::Bytes;
use klamm_client::runtime::{Runtime, TokioRuntime};
use klamm_objects::{Directory, ObjectInfo, ObjectStore, Service, StoreConfig, StoreError};

use crate::error::{TaskError, TaskResult};
use crate::settings::Settings;
use crate::task::Environment;

/// The limit for a table's metadata, a manifest or a manifest list.
pub const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// The keys of its methods are relative to the bucket or the directory.
#[derive(Clone)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The URL that precedes a key in a table's files.
    root: String,
    /// The part of `store.url` after the bucket.
    pub prefix: String,
    pub runtime: Arc<dyn Runtime>,
}

impl Store {
    pub fn new(objects: Arc<dyn ObjectStore>, config: &StoreConfig, runtime: Arc<dyn Runtime>) -> Self {
        let root = StoreConfig { prefix: String::new(), ..config.clone() }.to_string();
        Self { objects, root, prefix: config.prefix.clone(), runtime }
    }

    /// `settings` are those that begin with `store.`. Returns `None` if they are invalid.
    pub fn from_settings(settings: &Settings<'_>, environment: &Environment) -> Option<Self> {
        let config = read_config(settings)?;
        let opened = match config.service {
            Service::Directory => open_directory(settings, &config, environment),
            _ => open_bucket(settings, &config, environment),
        };
        let objects = opened.map_err(|problem| settings.problem("url", problem)).ok()?;
        Some(Self::new(objects, &config, environment.runtime.clone()))
    }

    pub fn url(&self, key: &str) -> String {
        format!("{}{key}", self.root)
    }

    pub fn key<'a>(&self, url: &'a str) -> TaskResult<&'a str> {
        let outside = || {
            TaskError::fatal(format_args!(
                "a table refers to {url:.300}, which is not in {}; correct store.url",
                self.root
            ))
        };
        url.strip_prefix(&self.root).ok_or_else(outside)
    }

    /// Returns a random UUID.
    pub fn random_name(&self) -> String {
        uuid::Builder::from_random_bytes(self.runtime.random().to_be_bytes()).into_uuid().to_string()
    }

    pub async fn put(&self, key: &str, bytes: Bytes) -> TaskResult<()> {
        self.objects.put(key, bytes).await.map_err(|error| self.failed("write", key, &error))
    }

    pub async fn create(&self, key: &str, bytes: Bytes) -> TaskResult<bool> {
        self.objects.create(key, bytes).await.map_err(|error| self.failed("create", key, &error))
    }

    pub async fn exists(&self, key: &str) -> TaskResult<bool> {
        Ok(self.read(key, 1).await?.is_some())
    }

    pub async fn get(&self, key: &str) -> TaskResult<Option<Bytes>> {
        match self.read(key, DOCUMENT_BYTES_MAX + 1).await? {
            Some(bytes) if bytes.len() > DOCUMENT_BYTES_MAX => {
                Err(TaskError::Fatal(format!("{} is larger than 16 MiB", self.url(key))))
            }
            bytes => Ok(bytes),
        }
    }

    /// Reads a file that a table refers to. Only a snapshot that has just expired can lack one.
    pub async fn get_referenced(&self, url: &str) -> TaskResult<Bytes> {
        self.get(self.key(url)?).await?.ok_or_else(|| TaskError::transient(format_args!("{url} is missing")))
    }

    pub async fn delete(&self, key: &str) -> TaskResult<()> {
        self.objects.delete(key).await.map_err(|error| self.failed("delete", key, &error))
    }

    pub async fn list(&self, prefix: &str) -> TaskResult<Vec<ObjectInfo>> {
        self.objects.list(prefix).await.map_err(|error| self.failed("list", prefix, &error))
    }

    /// Checks that the store can be written, and that it refuses to create an object twice.
    pub async fn check_conditional_writes(&self) -> TaskResult<()> {
        let key = format!("{}klamm-probe-{}", self.prefix, self.random_name());
        self.create(&key, "first".into()).await?;
        let is_replaced = self.create(&key, "second".into()).await?
            || self.get(&key).await?.is_none_or(|content| content != "first");
        self.delete(&key).await?;
        if is_replaced {
            return Err(TaskError::fatal(
                "the store does not refuse a second PUT with If-None-Match, so two tasks could overwrite each other's \
                 commits; use a store with conditional writes, or set iceberg.catalog.uri",
            ));
        }
        Ok(())
    }

    async fn read(&self, key: &str, bytes_max: usize) -> TaskResult<Option<Bytes>> {
        match self.objects.get(key, 0..bytes_max as u64).await {
            Err(StoreError::Missing) => Ok(None),
            read => read.map(Some).map_err(|error| self.failed("read", key, &error)),
        }
    }

    /// Every failure is retried, because rights and keys can be corrected without the connector.
    fn failed(&self, action: &str, key: &str, error: &StoreError) -> TaskError {
        TaskError::transient(with_own_keys(&format!("cannot {action} {}: {error}", self.url(key))))
    }
}

fn read_config(settings: &Settings<'_>) -> Option<StoreConfig> {
    let text = |key| settings.optional(key).map(str::to_owned);
    let url = settings.required("url");
    let location = (!url.is_empty())
        .then(|| StoreConfig::from_url(&url).map_err(|error| settings.problem("url", error)).ok());
    let location = location.flatten();

    let config = StoreConfig {
        endpoint: text("endpoint").map(|url| url.trim_end_matches('/').to_owned()),
        region: text("region"),
        access_key: text("access.key"),
        secret_key: settings.password("secret.key").map(|key| key.trim().to_owned()),
        ca_file: text("ca.file"),
        uses_instance_credentials: settings.choice("credentials", &["configured", "instance"]) == "instance",
        credentials_file: text("credentials.file"),
        profile: text("profile"),
        proxy: text("proxy"),
        kms_key: text("kms.key"),
        is_path_style: text("path.style").is_some().then_some(settings.flag("path.style", true)),
        checksum: text("checksum"),
        ..location.clone().unwrap_or_default()
    };
    location.map(|_| config)
}

fn open_directory(
    settings: &Settings<'_>,
    config: &StoreConfig,
    environment: &Environment,
) -> Result<Arc<dyn ObjectStore>, String> {
    for (key, _) in settings.unrecorded().all_within("").into_iter().filter(|(key, _)| *key != "url") {
        settings.problem(key, "has no effect with a directory");
    }

    // Neither directory has to exist yet, but no link may lead out of the allowed one.
    let resolve = |path: &Path| {
        let path = std::path::absolute(path)
            .ok()
            .filter(|path| path.components().all(|part| part != Component::ParentDir))?;
        path.ancestors()
            .find_map(|ancestor| Some(ancestor.canonicalize().ok()?.join(path.strip_prefix(ancestor).ok()?)))
    };
    let root = Path::new(&config.root);
    if !environment.store_paths.iter().any(|allowed| {
        resolve(root).zip(resolve(allowed)).is_some_and(|(root, allowed)| root.starts_with(allowed))
    }) {
        return Err(format!(
            "connectors may not write there; start the worker with --set klamm.store.allowed.paths={}",
            config.root
        ));
    }
    Ok(Arc::new(Directory::real(root)))
}

fn open_bucket(
    settings: &Settings<'_>,
    config: &StoreConfig,
    environment: &Environment,
) -> Result<Arc<dyn ObjectStore>, String> {
    let key_file =
        config.secret_key.as_ref().filter(|key| config.service == Service::Gcs && !key.starts_with('{'));
    for (key, file) in [("credentials.file", config.credentials_file.as_ref()), ("secret.key", key_file)] {
        file.map_or(Ok(()), |file| environment.providers.check_key_file(file))
            .map_err(|error| format!("store.{key}: {error}"))?;
    }

    // These become a part of the server's name.
    let account = config.access_key.as_ref().filter(|_| config.service == Service::Azure);
    for (key, name) in [("region", config.region.as_ref()), ("access.key", account)] {
        if name.is_some_and(|name| {
            !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        }) {
            settings.problem(key, "may have only letters, digits and hyphens");
        }
    }
    if config.endpoint.as_ref().is_some_and(|url| url.contains(['@', '?', '#'])) {
        settings.problem("endpoint", "must not contain @, ? or #");
    }

    let names_server = config.endpoint.is_some()
        || config.ca_file.is_some()
        || config.proxy.as_ref().is_some_and(|url| url != "none");
    let has_own_keys = config.secret_key.is_some() || config.credentials_file.is_some();
    if names_server && (!has_own_keys || config.uses_instance_credentials) {
        return Err("with store.endpoint, store.proxy or store.ca.file, the worker's own credentials are not used; set \
                    store.access.key and store.secret.key, or store.credentials.file"
            .to_owned());
    }

    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let variables = Vec::from_iter(
        variables.filter(|(name, _)| !names_server || name.to_lowercase().ends_with("_proxy")),
    );
    // The connectors' runtime refuses the address at which a machine gets its role.
    let network: Arc<dyn Runtime> = match config.uses_instance_credentials && !has_own_keys {
        true => Arc::new(TokioRuntime::current()),
        false => environment.runtime.clone(),
    };
    klamm_buckets::open_through(config, &variables, network)
        .map_err(|error| with_own_keys(&format!("{:#}", anyhow::Error::new(error))))
}

/// The advice of `klamm-buckets` names the broker's settings.
fn with_own_keys(message: &str) -> String {
    message.replace("klamm.remote.storage.", "store.")
}
