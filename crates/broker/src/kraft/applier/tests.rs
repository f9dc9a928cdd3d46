//! Tests that the applier reaches the same state regardless of which intermediate images it sees, and that it
//! does not touch unchanged topics.

use std::path::PathBuf;

use klamm_cluster::config::{AlterOp, ConfigChange};
use klamm_cluster::controller::{
    AlterConfigs, Controller, ControllerCommand, ControllerReply, ControllerSettings, CreatePartitions,
    CreateTopics, DecisionContext, NewTopic, NodeRegistration, PartitionIncrease, RegisterBroker, TopicRef,
};
use klamm_cluster::image::FeatureRange;
use klamm_cluster::replay::Replay;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, Offset, Uuid};

use super::*;
use crate::coordinator::{GroupCoordinators, InternalTopic, ShareCoordinators, TransactionCoordinators};
use klamm_host::Pool;
use klamm_host::sim::{self, SimHost};
use klamm_storage::partition::registry::LocalReplica;

const NODE: NodeId = NodeId(1);

/// A controller whose records are committed immediately.
struct TestController {
    controller: Controller,
    random: u64,
}

impl TestController {
    fn new() -> Self {
        let settings =
            ControllerSettings { node: NODE, partition_count_default: 1, static_config: Arc::default() };
        let mut this = Self { controller: Controller::new(settings, Replay::default()), random: 0 };
        this.execute(ControllerCommand::Bootstrap(None));

        let node = NodeRegistration {
            node: NODE,
            incarnation_id: Uuid(7),
            endpoints: Vec::new(),
            features: FeatureRange::all_supported(),
        };
        let register = RegisterBroker {
            node,
            rack: None,
            // With two directories, the broker chooses where each partition goes.
            directories: vec![DirectoryId(Uuid(1_000)), DirectoryId(Uuid(1_001))],
            cordoned: Vec::new(),
            previous_epoch: None,
            replaces_dead: true,
            silent_brokers: Vec::new(),
        };
        this.execute(ControllerCommand::RegisterBroker(register));

        let epoch = this.image().broker(NODE).expect("the broker is registered").epoch;
        let identity = klamm_cluster::controller::BrokerIdentity { node: NODE, epoch };
        this.execute(ControllerCommand::UnfenceBroker(identity));
        this
    }

    fn image(&self) -> &MetadataImage {
        self.controller.stable_image()
    }

    /// Executes `command` and returns the resulting image.
    fn execute(&mut self, command: ControllerCommand) -> MetadataImage {
        let next_offset = self.image().next_offset();
        let mut random = || {
            self.random += 1;
            self.random
        };
        let mut context = DecisionContext { next_offset, random: &mut random };
        let decision = self.controller.decide(&mut context, command);
        for (offset, record) in (next_offset.0..).map(Offset).zip(&decision.records) {
            self.controller.apply(offset, record);
        }

        let errors = match decision.reply {
            ControllerReply::CreateTopics(results) => {
                results.into_iter().filter_map(|(_, result)| result.err()).collect()
            }
            ControllerReply::AlterConfigs(results) => {
                results.into_iter().filter_map(|(_, result)| result.err()).collect()
            }
            ControllerReply::CreatePartitions(results) => {
                results.into_iter().filter_map(|(_, result)| result.err()).collect()
            }
            ControllerReply::DeleteTopics(results) => {
                results.into_iter().filter_map(|result| result.result.err()).collect()
            }
            _ => Vec::new(),
        };
        assert_eq!(errors, [], "the controller rejected the command");
        self.image().clone()
    }

    fn create(&mut self, name: &str, partition_count: i32) -> MetadataImage {
        let topic = NewTopic {
            name: name.to_owned(),
            partition_count,
            replication_factor: 1,
            assignments: Vec::new(),
            configs: Vec::new(),
        };
        self.execute(ControllerCommand::CreateTopics(CreateTopics {
            topics: vec![topic],
            validate_only: false,
        }))
    }

    fn delete(&mut self, name: &str) -> MetadataImage {
        self.execute(ControllerCommand::DeleteTopics(vec![TopicRef::Name(name.to_owned())]))
    }

    fn add_partitions(&mut self, name: &str, total_count: i32) -> MetadataImage {
        let topics = vec![PartitionIncrease { name: name.to_owned(), total_count, assignments: None }];
        self.execute(ControllerCommand::CreatePartitions(CreatePartitions { topics, validate_only: false }))
    }

    fn configure(&mut self, resource: ConfigResource, name: &str, value: &str) -> MetadataImage {
        let change = ConfigChange { name: name.to_owned(), op: AlterOp::Set, value: Some(value.to_owned()) };
        let resources = vec![(resource, vec![change])];
        self.execute(ControllerCommand::IncrementalAlterConfigs(AlterConfigs {
            resources,
            validate_only: false,
        }))
    }
}

/// Creates an applier with its own log directory.
async fn applier(host: &SimHost, dir: &str) -> Applier {
    let disk = host.disk();
    let path = PathBuf::from(dir);
    let dirs = host.offload(Pool::Flush, move || {
        let mut counter = 100;
        let next_uuid = || {
            counter += 1;
            Uuid(counter)
        };
        let dirs = LogDirs::open(disk, std::slice::from_ref(&path), &path, NODE, None, next_uuid)
            .expect("the log directory opens");
        dirs.begin(|_| None).expect("the log directory is initialized");
        Arc::new(dirs)
    });
    let dirs = dirs.await;

    let layers = ConfigLayers::default();
    let published = PublishedMetadata {
        image: Arc::default(),
        topics: Arc::default(),
        layers: Arc::default(),
        replicated_partitions: Arc::default(),
    };

    let image = || published.image.clone();
    let groups = InternalTopic::for_groups(&layers);
    let transactions = InternalTopic::for_transactions(&layers);
    let coordinators = BrokerCoordinators {
        groups: GroupCoordinators::new(host.to_host(), &groups, image(), &layers),
        shares: ShareCoordinators::new(host.to_host(), &InternalTopic::for_shares(&layers), image(), &layers),
        transactions: TransactionCoordinators::new(host.to_host(), &transactions, image(), &layers),
    };
    let config = crate::config::load(&Default::default(), None).unwrap().config;
    let security = NodeSecurity::open(&host.to_host(), &config).await.unwrap();
    Applier::new(host.to_host(), NODE, dirs, published.clone(), Arc::new(coordinators), security)
}

/// Returns every published topic with its configuration and the leader epochs of its partitions.
fn topic_states(applier: &Applier) -> Vec<(String, TopicId, TopicConfig, Vec<Option<LeaderEpoch>>)> {
    let epochs = |topic: &Topic| {
        let partitions = topic.partitions.load();
        partitions.iter().map(|replica| replica.open().map(|open| open.leader_epoch())).collect()
    };
    let topics = applier.published.topics.load();
    let topics = topics.topics();
    topics
        .map(|topic| {
            (topic.name.to_string(), topic.id, TopicConfig::clone(&topic.config.load()), epochs(topic))
        })
        .collect()
}

#[test]
fn skipping_images_yields_the_same_partitions() {
    sim::run(1, |host| async move {
        let mut controller = TestController::new();
        let images = [
            controller.create("kept", 2),
            controller.create("gone", 3),
            controller.create("again", 1),
            controller.add_partitions("kept", 4),
            controller.configure(ConfigResource::topic("kept"), "segment.bytes", "2000000"),
            controller.delete("gone"),
            controller.delete("again"),
            controller.create("again", 2),
            controller.configure(ConfigResource::broker_default(), "log.retention.ms", "1234567"),
            controller.configure(ConfigResource::topic("again"), "retention.ms", "7654321"),
        ];
        let last = images.last().expect("there is at least one image");

        let step_by_step = applier(&host, "/all").await;
        for image in &images {
            step_by_step.apply(image).await;
        }
        let expected = topic_states(&step_by_step);
        let names: Vec<_> = expected.iter().map(|(name, .., epochs)| (name.as_str(), epochs.len())).collect();
        assert_eq!(names, [("again", 2), ("kept", 4)]);

        for (index, first) in images.iter().enumerate() {
            let skipping = applier(&host, &format!("/from-{index}")).await;
            skipping.apply(first).await;
            skipping.apply(last).await;
            assert_eq!(topic_states(&skipping), expected, "from image {index}");
            assert_eq!(**skipping.published.image.load(), *last);
        }
    });
}

#[test]
fn changing_one_topic_does_not_touch_other_topics() {
    sim::run(1, |host| async move {
        let mut controller = TestController::new();
        for index in 0..100 {
            controller.create(&format!("t-{index}"), 2);
        }
        let applier = applier(&host, "/data").await;
        applier.apply(controller.image()).await;

        type Parts = (Arc<Topic>, Arc<TopicConfig>, Arc<Vec<LocalReplica>>);
        let parts = || -> BTreeMap<Arc<str>, Parts> {
            let topics = applier.published.topics.load_full();
            let parts = |topic: &Arc<Topic>| {
                let parts = (topic.clone(), topic.config.load_full(), topic.partitions.load_full());
                (topic.name.clone(), parts)
            };
            topics.topics().map(parts).collect()
        };

        let changes = [
            ("new", controller.create("new", 1)),
            ("t-5", controller.add_partitions("t-5", 3)),
            ("t-6", controller.configure(ConfigResource::topic("t-6"), "segment.bytes", "2000000")),
            ("t-7", controller.delete("t-7")),
        ];
        for (changed, image) in changes {
            let before = parts();
            applier.apply(&image).await;
            let after = parts();
            for (name, old) in before.iter().filter(|(name, _)| ***name != *changed) {
                let new = &after[name];
                let is_same =
                    Arc::ptr_eq(&old.0, &new.0) && Arc::ptr_eq(&old.1, &new.1) && Arc::ptr_eq(&old.2, &new.2);
                assert!(is_same, "changing {changed} also touched {name}");
            }
        }
    });
}

/// Each announcement makes the fetchers go through all their partitions.
#[test]
fn roles_that_change_in_one_image_are_announced_once() {
    sim::run(1, |host| async move {
        let mut controller = TestController::new();
        for index in 0..10 {
            controller.create(&format!("t-{index}"), 3);
        }
        let applier = applier(&host, "/data").await;
        applier.apply(controller.image()).await;
        let version = || applier.published.replicated_partitions.version().expect("no change is in progress");
        let version_before = version();

        let epoch = controller.image().broker(NODE).expect("the broker is registered").epoch;
        let identity = klamm_cluster::controller::BrokerIdentity { node: NODE, epoch };
        applier.apply(&controller.execute(ControllerCommand::FenceBroker(identity))).await;

        let epochs: Vec<_> = topic_states(&applier).into_iter().flat_map(|(.., epochs)| epochs).collect();
        assert_eq!(epochs, [Some(LeaderEpoch(1)); 30]);
        assert_eq!(version(), version_before + 1);

        applier.apply(&controller.delete("t-0")).await;
        assert_eq!(version(), version_before + 2);
    });
}
