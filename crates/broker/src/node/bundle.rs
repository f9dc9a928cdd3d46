//! A support bundle (O5): what somebody who is asked for help wants to know, as one text that its sender can read.
//!
//! **Invariant:** it holds no record and no secret. It does hold names: of topics, groups, users, hosts and files.

use std::fmt::Write as _;
use std::path::Path;

use klamm_cluster::image::{ConfigResourceType, MetadataImage};
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_host::Host;
use klamm_log::disk::Disk;
use klamm_protocol::ordered::CollectOrdered;

use crate::broker::Broker;
use crate::config::secrets::{Secrets, shown};
use crate::config::{BrokerConfig, decode_text};
use crate::kraft::inspect::Inspected;
use crate::observability::loggers;
use crate::observability::process;

/// Of each section.
const LINES_MAX: usize = 50_000;
const JAAS_BYTES_MAX: u64 = 8 << 20;

/// Of a broker that runs, with the last lines of its `log`. May block.
pub fn of_running<H: Host>(broker: &Broker<H>, log: &[String]) -> String {
    let state =
        format!("{}, in cluster {}", broker.not_ready_because().unwrap_or("serving"), broker.cluster_id);
    let mut bundle = Bundle::begin(&broker.host, &broker.config, &broker.image.load_full(), &state);
    bundle.section(
        "metrics",
        (process::metrics() + &broker.render_metrics()).lines().filter(|line| !line.starts_with('#')),
    );
    bundle.section("loggers", loggers::levels().map(|(name, level)| format!("{name}={level}")));
    bundle.section("log", log);
    bundle.finish()
}

/// Of a node's settings and directories, which are neither locked nor written. May block.
pub fn of_files<H: Host>(host: &H, config: &BrokerConfig) -> String {
    let (image, state) =
        match Inspected::look(&*host.disk(), config.metadata_log_dir.join(METADATA_DIRECTORY)) {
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
    fn begin<H: Host>(host: &H, config: &BrokerConfig, image: &MetadataImage, state: &str) -> Self {
        let (disk, mut secrets) = (host.disk(), Secrets::default());
        let given = || config.layers.given.iter();
        let dynamic = || {
            image
                .configs()
                .iter()
                .flat_map(|(of, values)| values.iter().map(move |(key, value)| (of, key, value)))
        };
        given().for_each(|(key, value)| secrets.note(key, value));
        dynamic().for_each(|(_, key, value)| secrets.note(key, value));
        config
            .jaas_file
            .iter()
            .flat_map(|path| disk.read_file(path, JAAS_BYTES_MAX))
            .for_each(|bytes| secrets.note_jaas(&decode_text(&bytes), &config.java_properties));
        let mut this = Self { text: String::new(), secrets, withheld_count: 0 };
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let core_count = std::thread::available_parallelism().map_or(0, usize::from);
        this.section(
            "node",
            [
                format!("klamm {}, node {}: {state}", env!("CARGO_PKG_VERSION"), config.node_id),
                format!(
                    "{} {} on {}, {core_count} cores",
                    std::env::consts::OS,
                    kernel.trim(),
                    std::env::consts::ARCH
                ),
                format!("taken at {} ms since 1970", host.wall().0),
            ],
        );
        this.section(
            "settings at start",
            given().map(|(key, value)| shown(ConfigResourceType::Broker, key, value)),
        );
        this.section(
            "settings since",
            dynamic().map(|(of, key, value)| {
                format!("{:?} {:?}: {}", of.resource_type, of.name, shown(of.resource_type, key, value))
            }),
        );
        this.metadata(image);
        let apart = Some(&config.metadata_log_dir).filter(|dir| !config.log_dirs.contains(dir));
        this.section("directories", config.log_dirs.iter().chain(apart).flat_map(|dir| listing(&*disk, dir)));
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
        let brokers = image.brokers().values().map(|it| {
            let endpoints: Vec<_> =
                it.endpoints.iter().map(|at| format!("{}://{}:{}", at.name, at.host, at.port)).collect();
            format!("broker {} epoch {} fenced {} at {}", it.id, it.epoch, it.is_fenced, endpoints.join(","))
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
                topic.partitions.iter().map(move |(index, it)| {
                    let [replicas, isr] = [&it.replicas, &it.isr]
                        .map(|nodes| nodes.iter().map(|node| node.0).collect::<Vec<_>>());
                    format!(
                        "{}-{index} leader {} epoch {} replicas {replicas:?} in sync {isr:?}",
                        topic.name, it.leader, it.leader_epoch
                    )
                })
            }),
        );
    }

    /// The last guard: a line that has a secret's text goes as a whole, since a gap in it would tell the word.
    fn section(&mut self, name: &str, lines: impl IntoIterator<Item: AsRef<str>>) {
        let mut lines = lines.into_iter();
        let _ = writeln!(self.text, "== {name}");
        for line in lines.by_ref().take(LINES_MAX) {
            match self.secrets.are_in(line.as_ref()) {
                true => self.withheld_count += 1,
                false => self.text.extend([line.as_ref(), "\n"]),
            }
        }
        self.text += if lines.next().is_some() { "and more\n\n" } else { "\n" };
    }

    fn finish(self) -> String {
        format!("{}== end\n{} lines left out for a password's text in them\n", self.text, self.withheld_count)
    }
}

/// A line for each file in `dir`, and for each directory with its files.
fn listing(disk: &dyn Disk, dir: &Path) -> Vec<String> {
    /// Of a partition's files the newest are told.
    const FILES_MAX: usize = 12;
    let names = |dir: &Path| {
        disk.list_dir(dir).map(|all| {
            all.into_iter().map(|entry| entry.name).collect_ordered::<std::collections::BTreeSet<_>>()
        })
    };
    let size = |path: &Path| disk.metadata(path).map_or(0, |it| it.len_bytes);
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
        Ok(all) => all.iter().map(|name| line(&dir.join(name))).collect(),
        Err(error) => vec![format!("{}: {error}", dir.display())],
    }
}
