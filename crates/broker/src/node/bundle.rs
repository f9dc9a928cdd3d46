//! The support bundle: diagnostics for a support request, as one text file that the sender can review.
//!
//! **Invariant:** a bundle contains no records and no secrets. It does contain the names of topics, groups,
//! users, hosts and files.

use std::fmt::Write as _;
use std::path::Path;

use klamm_cluster::image::{ConfigResourceType, MetadataImage};
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_config::secrets::{Secrets, redacted_setting};
use klamm_config::{BrokerConfig, decode_properties};
use klamm_host::Host;
use klamm_log::disk::Disk;
use klamm_util::ordered::CollectOrdered;

use crate::broker::Broker;
use crate::kraft::inspect::InspectedLog;
use crate::observability::loggers;
use crate::observability::process;

/// The maximum number of lines in each section.
const LINES_MAX: usize = 50_000;
const JAAS_BYTES_MAX: u64 = 8 << 20;

/// Builds the bundle of a running broker. `log` holds the last lines of its log. This may block.
pub fn from_running_broker(broker: &Broker, log: &[String]) -> String {
    let state =
        format!("{}, in cluster {}", broker.not_ready_reason().unwrap_or("serving"), broker.cluster_id);
    let mut bundle = Bundle::begin(&broker.host, &broker.config, &broker.image.load_full(), &state);
    bundle.section(
        "metrics",
        (process::metrics() + &broker.render_metrics()).lines().filter(|line| !line.starts_with('#')),
    );
    bundle.section("loggers", loggers::levels().map(|(name, level)| format!("{name}={level}")));
    bundle.section("log", log);
    bundle.finish()
}

/// Builds a bundle from a node's configuration and directories, without locking or writing them. This may
/// block.
pub fn from_files(host: &Host, config: &BrokerConfig) -> String {
    let (image, state) =
        match InspectedLog::read_unchecked(&*host.disk(), config.metadata_log_dir.join(METADATA_DIRECTORY)) {
            Ok(inspected) => (inspected.image().clone(), "read from its files".to_owned()),
            Err(error) => (MetadataImage::default(), format!("its metadata cannot be read: {error}")),
        };
    Bundle::begin(host, config, &image, &state).finish()
}

struct Bundle {
    text: String,
    secrets: Secrets,
    withheld_count: usize,
}

impl Bundle {
    fn begin(host: &Host, config: &BrokerConfig, image: &MetadataImage, state: &str) -> Self {
        let disk = host.disk();
        let mut secrets = Secrets::default();
        let static_configs = || config.layers.static_config.iter();
        let dynamic_configs = || {
            image
                .configs()
                .iter()
                .flat_map(|(resource, values)| values.iter().map(move |(key, value)| (resource, key, value)))
        };
        for (key, value) in static_configs() {
            secrets.collect(key, value);
        }
        for (_, key, value) in dynamic_configs() {
            secrets.collect(key, value);
        }
        for bytes in config.jaas_file.iter().flat_map(|path| disk.read_file(path, JAAS_BYTES_MAX)) {
            secrets.collect_jaas(&decode_properties(&bytes).unwrap_or_default(), &config.java_properties);
        }

        let mut this = Self { text: String::new(), secrets, withheld_count: 0 };
        let core_count = std::thread::available_parallelism().map_or(0, usize::from);
        this.section(
            "node",
            [
                format!("klamm {}, node {}: {state}", env!("CARGO_PKG_VERSION"), config.node_id),
                format!(
                    "{} {} on {}, {core_count} cores",
                    std::env::consts::OS,
                    klamm_host::process::kernel_release(),
                    std::env::consts::ARCH
                ),
                format!("collected at {} ms since the Unix epoch", host.wall().0),
            ],
        );

        this.section(
            "static configuration",
            static_configs().map(|(key, value)| redacted_setting(ConfigResourceType::Broker, key, value)),
        );
        this.section(
            "dynamic configuration",
            dynamic_configs().map(|(resource, key, value)| {
                format!(
                    "{:?} {:?}: {}",
                    resource.resource_type,
                    resource.name,
                    redacted_setting(resource.resource_type, key, value)
                )
            }),
        );

        this.metadata(image);
        let separate_metadata_dir =
            Some(&config.metadata_log_dir).filter(|dir| !config.log_dirs.contains(dir));
        this.section(
            "directories",
            config.log_dirs.iter().chain(separate_metadata_dir).flat_map(|dir| listing(&*disk, dir)),
        );
        this
    }

    fn metadata(&mut self, image: &MetadataImage) {
        let counts = format!(
            "next offset {}, {} topics, {} partitions, {} ACLs, {} SCRAM credentials, {} delegation tokens",
            image.next_offset(),
            image.topics().len(),
            image.partition_count(),
            image.acls().len(),
            image.scram().len(),
            image.tokens().len()
        );
        let features = image.features().iter().map(|(name, level)| format!("{name}={level}"));
        let brokers = image.brokers().values().map(|broker| {
            let endpoints: Vec<_> = broker
                .endpoints
                .iter()
                .map(|endpoint| format!("{}://{}:{}", endpoint.name, endpoint.host, endpoint.port))
                .collect();
            format!(
                "broker {} epoch {} fenced {} at {}",
                broker.id,
                broker.epoch,
                broker.is_fenced,
                endpoints.join(",")
            )
        });
        let controllers = image.controllers().keys().map(|id| format!("controller {id}"));
        self.section("metadata", [counts].into_iter().chain(features).chain(brokers).chain(controllers));

        self.section(
            "quotas",
            image.quotas().iter().map(|(entity, rates)| {
                let names = entity
                    .iter()
                    .map(|(kind, name)| format!("{kind} {:?} ", name.as_deref().unwrap_or("<default>")));
                format!("{}{rates:?}", names.collect::<String>())
            }),
        );

        let topics = image.topic_ids().values().filter_map(|id| image.topic(*id));
        self.section(
            "partitions",
            topics.flat_map(|topic| {
                topic.partitions.iter().map(move |(index, partition)| {
                    let ids = |nodes: &[klamm_protocol::ids::NodeId]| {
                        nodes.iter().map(|node| node.0).collect::<Vec<_>>()
                    };
                    let replicas = ids(&partition.replicas);
                    let isr = ids(&partition.isr);
                    format!(
                        "{}-{index} leader {} epoch {} replicas {replicas:?} in sync {isr:?}",
                        topic.name, partition.leader, partition.leader_epoch
                    )
                })
            }),
        );
    }

    /// Appends a section. As a last safeguard, any line that contains a secret is omitted entirely, because a
    /// gap in the line could reveal the secret.
    fn section(&mut self, name: &str, lines: impl IntoIterator<Item: AsRef<str>>) {
        let mut lines = lines.into_iter();
        let _ = writeln!(self.text, "== {name}");
        for line in lines.by_ref().take(LINES_MAX) {
            if self.secrets.appear_in(line.as_ref()) {
                self.withheld_count += 1;
            } else {
                self.text.extend([line.as_ref(), "\n"]);
            }
        }
        self.text += if lines.next().is_some() { "(more lines omitted)\n\n" } else { "\n" };
    }

    fn finish(self) -> String {
        format!(
            "{}== end\n{} lines omitted because they contain the text of a password\n",
            self.text, self.withheld_count
        )
    }
}

/// Returns one line for each file in `dir`, and one line for each subdirectory that lists its files.
fn listing(disk: &dyn Disk, dir: &Path) -> Vec<String> {
    /// The number of files listed for each partition. The newest files are chosen.
    const FILES_MAX: usize = 12;

    let names = |dir: &Path| {
        disk.list_dir(dir).map(|entries| {
            entries.into_iter().map(|entry| entry.name).collect_ordered::<std::collections::BTreeSet<_>>()
        })
    };
    let size = |path: &Path| disk.metadata(path).map_or(0, |metadata| metadata.len_bytes);
    let line = |path: &Path| match names(path) {
        Ok(files) => {
            let last = files.iter().skip(files.len().saturating_sub(FILES_MAX));
            let last: String = last
                .map(|name| format!(" {}:{}", Path::new(name).display(), size(&path.join(name))))
                .collect();
            format!("{}/ {} files{last}", path.display(), files.len())
        }
        Err(_) => format!("{} {}", path.display(), size(path)),
    };

    match names(dir) {
        Ok(entries) => entries.iter().map(|name| line(&dir.join(name))).collect(),
        Err(error) => vec![format!("{}: {error}", dir.display())],
    }
}
