//! The settings of tiered storage: either `klamm.remote.storage.*`, or those of Aiven's plugin for Kafka.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use klamm_cluster::config::ConfigLayers;
use klamm_objects::{ObjectStore, Service, StoreConfig};
use klamm_tiering::CHUNK_BYTES_MAX;

use super::problem::Mistake;
use super::problem::Problem;
use super::reader::ConfigReader;

/// The key of the store's address.
pub const URL: &str = "klamm.remote.storage.url";
/// Kafka's key that turns tiered storage on.
pub const SYSTEM_ENABLE: &str = "remote.log.storage.system.enable";
/// Kafka's key that names the storage plugin.
pub const PLUGIN_CLASS: &str = "remote.log.storage.manager.class.name";
/// The value of [`PLUGIN_CLASS`] for Aiven's plugin.
pub const AIVEN_PLUGIN: &str = "io.aiven.kafka.tieredstorage.RemoteStorageManager";
/// The settings that name the prefixes of the two plugins' settings, each with its default.
pub(super) const PLUGIN_PREFIXES: [(&str, &str); 2] = [
    ("remote.log.storage.manager.impl.prefix", "rsm.config."),
    ("remote.log.metadata.manager.impl.prefix", "rlmm.config."),
];
const METADATA_CLASS: &str = "remote.log.metadata.manager.class.name";
/// The chunk size that the plugin's documentation recommends.
const CHUNK_BYTES: i32 = 4 << 20;
/// Kafka's default. Kafka does not start if the topic has another partition count than its own settings say.
const METADATA_PARTITIONS: i32 = 50;

/// The static settings of a broker that has remote storage.
#[derive(Clone, Debug, PartialEq)]
pub struct RemoteConfig {
    /// Where the objects are.
    pub store: StoreConfig,
    /// The client for the store, which the embedding program provides. Without it, the store must be a directory.
    pub client: Option<StoreClient>,
    /// The unit in which Kafka's plugin reads the segments that this broker copies.
    pub chunk_bytes: u32,
    /// The partition count of the topic for remote log metadata.
    pub metadata_partitions: i32,
    /// That topic's replication factor.
    pub metadata_replication_factor: i16,
    /// That topic's `min.insync.replicas`.
    pub metadata_min_isr: i32,
    /// Whether Kafka's own switch is set. Klamm sets it for itself if there is a URL.
    is_enabled_for_kafka: bool,
}

/// An open store. All clients compare equal, because a client is not a setting.
#[derive(Clone)]
pub struct StoreClient(pub Arc<dyn ObjectStore>);

/// The settings of one of Kafka's plugins that have not been read yet.
struct PluginSettings {
    prefix: String,
    unread: BTreeMap<String, String>,
}

impl PartialEq for StoreClient {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl fmt::Debug for StoreClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoreClient")
    }
}

/// The reason why Klamm cannot use the store that the settings describe. The message follows "because".
#[derive(Debug, thiserror::Error)]
enum UnusableStore {
    #[error("{0} is not set")]
    NotSet(String),
    #[error("{0} is not a positive number")]
    NotPositive(String),
    #[error("Klamm does not know the object layout of the plugin {0}")]
    Plugin(String),
    #[error("Klamm does not support the storage backend {0}")]
    Backend(String),
    #[error("Klamm cannot read the metadata of {0}")]
    MetadataManager(String),
    #[error("Klamm cannot read segments that were written with {key}={value}")]
    SegmentFormat { key: String, value: String },
    #[error("Klamm cannot address objects whose {0} starts with / or contains //")]
    ObjectPrefix(String),
    #[error(
        "the endpoint's URL contains @, ? or #; credentials have their own settings, and comments need their \
         own line"
    )]
    Endpoint,
}

impl RemoteConfig {
    /// Returns `None` if remote storage is disabled.
    pub(super) fn read(
        reader: &ConfigReader<'_>,
        is_broker: bool,
        warnings: &mut Vec<String>,
        mistakes: &mut Vec<Mistake>,
    ) -> Result<Option<Self>, Problem> {
        let [mut storage, mut metadata] = PLUGIN_PREFIXES.map(|(key, _)| PluginSettings::new(reader, key));
        let mut config = None;
        if let Some(url) = reader.text(URL) {
            if reader.is_set(SYSTEM_ENABLE) && !reader.flag(SYSTEM_ENABLE) {
                return Err((SYSTEM_ENABLE, format!("is false, but {URL} is set; remove one of the two")));
            }
            let store = StoreConfig::from_url(&url).map_err(|problem| (URL, problem.to_string()))?;
            let built = Self::with_store(store, reader, &mut storage, &mut metadata);
            config = Some(built.map_err(|reason| (URL, format!("cannot be used, because {reason}")))?);
        } else if reader.flag(SYSTEM_ENABLE) && is_broker {
            let store = plugin_store(reader, &mut storage);
            let built = store.and_then(|store| Self::with_store(store, reader, &mut storage, &mut metadata));
            config = Some(built.map_err(|reason| {
                (SYSTEM_ENABLE, format!("is true, but {reason}; set it to false if no topic is tiered"))
            })?);
        }

        let mut report = |key: &str, condition: &str| {
            mistakes
                .push(Mistake { key: key.to_owned(), warning: format!("{key} has no effect {condition}") })
        };
        if config.as_ref().is_none_or(|config| config.store.service == Service::Directory) {
            let keys = reader.layers.static_config.keys();
            for key in keys.filter(|key| key.starts_with("klamm.remote.storage.") && *key != URL) {
                report(key, &format!("unless {URL} names a bucket"));
            }
        }

        let unused: &[&str] = match config.as_ref().map(|config| config.store.service) {
            Some(Service::Gcs) => &["klamm.remote.storage.region", "klamm.remote.storage.access.key"],
            Some(Service::Azure) => &["klamm.remote.storage.region"],
            _ => &[],
        };
        for key in unused.iter().filter(|key| reader.is_set(key)) {
            report(key, "with this kind of store");
        }

        for PluginSettings { prefix, unread } in [storage, metadata] {
            warnings.extend(unread.keys().map(|key| format!("{prefix}{key} has no effect in Klamm")));
        }
        Ok(config)
    }

    fn with_store(
        mut store: StoreConfig,
        reader: &ConfigReader<'_>,
        storage: &mut PluginSettings,
        metadata: &mut PluginSettings,
    ) -> Result<Self, UnusableStore> {
        check_plugin_class(reader)?;
        if let Some(class) = reader
            .text(METADATA_CLASS)
            .filter(|class| !class.ends_with(".TopicBasedRemoteLogMetadataManager"))
        {
            return Err(UnusableStore::MetadataManager(class));
        }
        for (key, supported) in [("encryption.enabled", "false"), ("segment.format", "kafka")] {
            if let Some(value) = storage.take(key).filter(|value| !value.eq_ignore_ascii_case(supported)) {
                return Err(UnusableStore::SegmentFormat { key: storage.full_key(key), value });
            }
        }

        apply_own_settings(&mut store, reader)?;

        let default_replicas = reader.int("offsets.topic.replication.factor");
        let replicas =
            metadata.take_count("remote.log.metadata.topic.replication.factor", default_replicas)?;
        Ok(Self {
            store,
            client: None,
            is_enabled_for_kafka: reader.flag(SYSTEM_ENABLE),
            chunk_bytes: storage.take_count("chunk.size", CHUNK_BYTES)?.unsigned_abs().min(CHUNK_BYTES_MAX),
            metadata_partitions: metadata
                .take_count("remote.log.metadata.topic.num.partitions", METADATA_PARTITIONS)?,
            metadata_replication_factor: i16::try_from(replicas).unwrap_or(i16::MAX),
            metadata_min_isr: metadata.take_count("remote.log.metadata.topic.min.isr", replicas.min(2))?,
        })
    }
}

/// Returns what Kafka would lack to use the same store with the settings in `layers`.
pub fn kafka_problem(layers: &ConfigLayers, config: &RemoteConfig) -> Option<String> {
    const LISTENER: &str = "remote.log.metadata.manager.listener.name";
    let reader = ConfigReader { layers };
    let location = |store: &StoreConfig| {
        (store.service, format!("{}/{}", store.root.trim_end_matches('/'), store.prefix))
    };
    let plugin = plugin_store(&reader, &mut PluginSettings::new(&reader, PLUGIN_PREFIXES[0].0));
    if !plugin.is_ok_and(|plugin| location(&plugin) == location(&config.store)) {
        Some(format!("configure the plugin {AIVEN_PLUGIN} for {}", config.store))
    } else if !config.is_enabled_for_kafka {
        Some(format!("set {SYSTEM_ENABLE}=true"))
    } else {
        let has_servers = layers.static_config.keys().any(|key| key.ends_with(".client.bootstrap.servers"));
        (!reader.is_set(LISTENER) && !has_servers).then(|| format!("set {LISTENER}"))
    }
}

/// Applies `klamm.remote.storage.*`, which take precedence over the plugin's settings.
fn apply_own_settings(store: &mut StoreConfig, reader: &ConfigReader<'_>) -> Result<(), UnusableStore> {
    let own = |name: &str| non_empty(reader.layers.text(&format!("klamm.remote.storage.{name}"))?);
    store.endpoint =
        own("endpoint").or(store.endpoint.take()).map(|url| url.trim_end_matches('/').to_owned());
    if store.endpoint.as_ref().is_some_and(|url| url.contains(['@', '?', '#'])) {
        return Err(UnusableStore::Endpoint);
    }
    store.region = own("region").or(store.region.take());
    store.ca_file = own("ca.file");
    store.proxy = own("proxy");

    // Credentials of one kind also replace the plugin's credentials of another kind.
    store.profile = own("profile");
    if own("credentials.file").is_some() || store.profile.is_some() || own("secret.key").is_some() {
        store.credentials_file = own("credentials.file");
        store.secret_key = own("secret.key");
        store.session_token = None;
        if store.service == Service::S3 && store.secret_key.is_none() {
            store.access_key = None;
        }
    }
    store.access_key = own("access.key").or(store.access_key.take());
    store.uses_instance_credentials = own("credentials").is_some_and(|source| source == "instance");

    // The plugin falls back to paths for an IP address, and for a bucket name that no certificate would cover.
    let is_address = store.endpoint.as_ref().is_some_and(|url| store.virtual_host(url).is_none());
    let plugin_style = store.is_path_style.map(|is_path| is_path || is_address || store.root.contains('.'));
    store.is_path_style = own("path.style").map(|flag| flag.eq_ignore_ascii_case("true")).or(plugin_style);

    store.class = own("class").or(store.class.take());
    store.kms_key = own("kms.key");
    store.checksum = own("checksum").or(store.checksum.take());
    Ok(())
}

fn check_plugin_class(reader: &ConfigReader<'_>) -> Result<(), UnusableStore> {
    match reader.text(PLUGIN_CLASS).filter(|class| class != AIVEN_PLUGIN) {
        Some(class) => Err(UnusableStore::Plugin(class)),
        None => Ok(()),
    }
}

fn plugin_store(
    reader: &ConfigReader<'_>,
    settings: &mut PluginSettings,
) -> Result<StoreConfig, UnusableStore> {
    reader.text(PLUGIN_CLASS).ok_or(UnusableStore::NotSet(URL.to_owned()))?;
    check_plugin_class(reader)?;

    let mut store =
        StoreConfig { prefix: settings.take("key.prefix").unwrap_or_default(), ..StoreConfig::default() };
    if store.prefix.starts_with('/') || store.prefix.contains("//") {
        return Err(UnusableStore::ObjectPrefix(settings.full_key("key.prefix")));
    }

    let backend = settings.require("storage.backend.class")?;
    match backend.rsplit('.').next() {
        Some("FileSystemStorage") => store.root = settings.require("storage.root")?,
        Some("S3Storage") => {
            store.service = Service::S3;
            store.root = settings.require("storage.s3.bucket.name")?;
            store.endpoint = settings.take("storage.s3.endpoint.url");
            store.session_token = settings.take("storage.aws.session.token");
            store.region = settings.take("storage.s3.region");
            store.access_key = settings.take("storage.aws.access.key.id");
            store.secret_key = settings.take("storage.aws.secret.access.key");
            if store.secret_key.is_none() {
                store.credentials_file = settings.take("storage.aws.credentials.file");
            }
            store.class = settings.take("storage.s3.storage.class");
            store.is_path_style = settings.take_flag("storage.s3.path.style.access.enabled");
            if settings.take_flag("storage.aws.checksum.check.enabled") == Some(true) {
                store.checksum = Some("sha256".to_owned());
            }
        }
        Some("GcsStorage") => {
            store.service = Service::Gcs;
            store.root = settings.require("storage.gcs.bucket.name")?;
            store.endpoint = settings.take("storage.gcs.endpoint.url");
            store.secret_key = settings
                .take("storage.gcs.credentials.json")
                .or(settings.take("storage.gcs.credentials.path"));
        }
        Some("AzureBlobStorage") => {
            let connection = settings.take("storage.azure.connection.string").unwrap_or_default();
            let field = |name: &str| {
                connection.split(';').find_map(|entry| non_empty(entry.trim().strip_prefix(name)?))
            };

            store.service = Service::Azure;
            store.root = settings.require("storage.azure.container.name")?;
            store.endpoint = settings.take("storage.azure.endpoint.url").or(field("BlobEndpoint="));
            store.access_key = settings.take("storage.azure.account.name").or(field("AccountName="));
            if let (Some(account), Some(suffix)) = (&store.access_key, field("EndpointSuffix=")) {
                store.endpoint.get_or_insert(format!("https://{account}.blob.{suffix}"));
            }
            let signature = settings.take("storage.azure.sas.token").or(field("SharedAccessSignature="));
            store.secret_key =
                settings.take("storage.azure.account.key").or(field("AccountKey=")).or(signature);
        }
        _ => return Err(UnusableStore::Backend(backend)),
    }
    Ok(store)
}

fn non_empty(text: &str) -> Option<String> {
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

impl PluginSettings {
    fn new(reader: &ConfigReader<'_>, prefix_key: &str) -> Self {
        let prefix = reader.text(prefix_key).expect("a prefix has a default, and cannot be empty");
        let mut unread = BTreeMap::new();
        for (key, value) in reader.layers.static_config.iter() {
            unread.extend(key.strip_prefix(&prefix).map(|key| (key.to_owned(), value.clone())));
        }
        Self { prefix, unread }
    }

    fn full_key(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    fn take(&mut self, key: &str) -> Option<String> {
        non_empty(&self.unread.remove(key)?)
    }

    /// A value that is not a boolean stays unread, so that a warning names it.
    fn take_flag(&mut self, key: &str) -> Option<bool> {
        let flag = self.unread.get(key)?.trim().to_ascii_lowercase().parse().ok()?;
        self.unread.remove(key);
        Some(flag)
    }

    fn require(&mut self, key: &str) -> Result<String, UnusableStore> {
        self.take(key).ok_or_else(|| UnusableStore::NotSet(self.full_key(key)))
    }

    fn take_count(&mut self, key: &str, default: i32) -> Result<i32, UnusableStore> {
        let Some(text) = self.take(key) else { return Ok(default) };
        text.parse()
            .ok()
            .filter(|count| *count > 0)
            .ok_or_else(|| UnusableStore::NotPositive(self.full_key(key)))
    }
}

#[cfg(test)]
mod tests {
    use crate::{LoadedConfig, Sources, load};

    const AIVEN: &str = "remote.log.storage.system.enable=true
        remote.log.storage.manager.class.name=io.aiven.kafka.tieredstorage.RemoteStorageManager
        rsm.config.storage.backend.class=io.aiven.kafka.tieredstorage.storage.s3.S3Storage
        rsm.config.storage.s3.bucket.name=b rsm.config.key.prefix=p/ rsm.config.storage.aws.secret.access.key=s";

    fn loaded(settings: &str) -> Result<LoadedConfig, String> {
        let set = settings.split_whitespace().map(str::to_owned).collect();
        load(&Sources { set, ..Sources::default() }, None).map_err(|error| error.to_string())
    }

    #[test]
    fn the_plugins_settings_equal_a_url() {
        let plugin = loaded(&format!("{AIVEN} rsm.config.compression.enabled=true")).unwrap();
        let own = loaded("klamm.remote.storage.url=s3://b/p klamm.remote.storage.secret.key=s").unwrap();
        assert!(own.config.remote.is_some() && own.config.layers.has_remote_storage());
        let remote = |loaded: &LoadedConfig| loaded.config.remote.clone().unwrap();
        assert_eq!(remote(&plugin).store, remote(&own).store);
        let problem =
            |loaded: &LoadedConfig| super::kafka_problem(&loaded.config.layers, &remote(loaded)).unwrap();
        assert!(problem(&own).contains("configure the plugin") && problem(&plugin).contains("listener.name"));
        assert_eq!(plugin.warnings, ["rsm.config.compression.enabled has no effect in Klamm"]);
    }

    #[test]
    fn own_settings_replace_the_plugins() {
        let settings = format!(
            "{AIVEN} rsm.config.storage.aws.access.key.id=a rsm.config.storage.s3.storage.class=STANDARD_IA
            rsm.config.storage.s3.path.style.access.enabled=true klamm.remote.storage.path.style=false
            klamm.remote.storage.credentials.file=/keys"
        );
        let store = loaded(&settings).unwrap().config.remote.clone().unwrap().store;

        assert!(store.access_key.is_none() && store.secret_key.is_none() && store.checksum.is_none());
        assert_eq!(store.credentials_file.as_deref(), Some("/keys"));
        assert_eq!(store.class.as_deref(), Some("STANDARD_IA"));
        assert_eq!(store.is_path_style, Some(false));
    }

    #[test]
    fn unusable_settings_are_named() {
        assert!(
            loaded("klamm.remote.storage.url=/tmp")
                .unwrap_err()
                .contains("klamm.remote.storage.url: expected")
        );
        assert!(
            loaded("klamm.remote.storage.url=file:///r remote.log.storage.manager.class.name=my.Plugin")
                .is_err()
        );

        for (setting, expected) in [
            ("rsm.config.encryption.enabled=true", "encryption.enabled"),
            ("rsm.config.key.prefix=/p/", "key.prefix"),
            ("rsm.config.storage.s3.endpoint.url=http://u:p@127.0.0.1", "endpoint"),
            ("rsm.config.segment.format=iceberg", "iceberg"),
            ("remote.log.storage.manager.class.name=my.Plugin", "my.Plugin"),
        ] {
            let problem = loaded(&format!("{AIVEN} {setting}")).unwrap_err().to_string();
            assert!(problem.contains(super::SYSTEM_ENABLE) && problem.contains(expected), "{problem}");
        }
    }
}
