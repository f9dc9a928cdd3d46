//! Tests how clients alter and describe the broker's configs.

use klamm_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult,
};
use klamm_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use super::codes::{BROKER_RESOURCE, TOPIC_RESOURCE};
use super::share::set_config_request;
use super::*;
use crate::broker::conditions::overridden_settings;

const BROKER_LOGGER: i8 = 8;
const DYNAMIC_BROKER_CONFIG: i8 = 2;
const STATIC_BROKER_CONFIG: i8 = 4;
const DYNAMIC_BROKER_LOGGER_CONFIG: i8 = 6;
/// The key that librdkafka's tests alter on a broker.
const KEY: &str = "sasl.kerberos.min.time.before.relogin";

#[test]
fn per_broker_config_is_altered_and_described_without_documentation() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        let config = AlterableConfig { name: KEY.into(), value: Some("58000".into()), ..Default::default() };
        let resource = AlterConfigsResource {
            resource_type: BROKER_RESOURCE,
            resource_name: "1".into(),
            configs: vec![config],
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let altered = client.call(&request, 1).await;
        assert_eq!(altered.responses[0].error_code, 0, "{:?}", altered.responses[0].error_message);
        let resource = DescribeConfigsResource {
            resource_type: BROKER_RESOURCE,
            resource_name: "1".into(),
            configuration_keys: Some(vec![KEY.into()]),
        };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        let described = client.call(&request, 4).await;
        let config = &described.results[0].configs[0];
        assert_eq!((config.value.as_deref(), config.config_source), (Some("58000"), DYNAMIC_BROKER_CONFIG));
        assert_eq!(config.documentation, None);
    });
}

async fn describe(
    client: &mut Client,
    resource_type: i8,
    name: &str,
    include_documentation: bool,
) -> DescribeConfigsResult {
    let resource = DescribeConfigsResource {
        resource_type,
        resource_name: name.to_owned().into(),
        ..Default::default()
    };
    let request =
        DescribeConfigsRequest { resources: vec![resource], include_documentation, ..Default::default() };
    client.call(&request, 4).await.results.remove(0)
}

#[test]
fn every_config_has_documentation_when_it_is_requested() {
    let ((), _) = sim::run(2, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        for (resource_type, name) in [(TOPIC_RESOURCE, "t"), (BROKER_RESOURCE, "1")] {
            let described = describe(&mut client, resource_type, name, true).await;
            assert!(described.configs.len() > 30);
            for config in described.configs {
                assert!(config.documentation.is_some_and(|text| text.ends_with('.')), "{}", config.name);
            }
        }
    });
}

#[test]
fn startup_settings_are_described_as_static_broker_configs() {
    let ((), _) = sim::run(3, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        let described = describe(&mut client, BROKER_RESOURCE, "1", false).await;
        for key in ["listeners", "node.id", "log.dirs"] {
            let config = described
                .configs
                .iter()
                .find(|config| *config.name == *key)
                .expect("the config should be described");
            assert_eq!(config.config_source, STATIC_BROKER_CONFIG, "{key}");
        }
    });
}

#[test]
fn loggers_are_described_with_their_levels() {
    let ((), _) = sim::run(4, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        let described = describe(&mut client, BROKER_LOGGER, "1", true).await;
        assert_eq!(described.error_code, 0);
        let root = described
            .configs
            .iter()
            .find(|config| *config.name == *"root")
            .expect("the root logger should be described");
        assert_eq!((root.config_source, root.read_only), (DYNAMIC_BROKER_LOGGER_CONFIG, false));
        assert!(root.value.is_some());
        let other = describe(&mut client, BROKER_LOGGER, "2", true).await;
        assert_eq!(other.error_code, ErrorCode::InvalidRequest.code());
        assert!(other.configs.is_empty());
    });
}

/// Starts and stops a node with `setting` in its file, and returns its warnings about overridden settings.
fn override_warnings(seed: u64, disk: &Arc<MemoryDisk>, setting: &str) -> Vec<String> {
    let (warnings, _) = sim::run_on(seed, disk.clone(), async |host| {
        let running = start_with(&host, &[setting.to_owned()]).await.expect("the broker should start");
        let broker = running.broker();
        let warnings = overridden_settings(&broker.config_layers.load(), &broker.config);
        assert!(running.stop().await);
        warnings
    });
    warnings
}

#[test]
fn a_higher_min_insync_replicas_in_the_file_beats_the_stored_default() {
    let disk = Arc::default();
    assert!(override_warnings(1, &disk, "min.insync.replicas=1").is_empty());
    assert!(override_warnings(2, &disk, "min.insync.replicas=2").is_empty());

    let warnings = override_warnings(3, &disk, "min.insync.replicas=1");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].contains("`klamm config set broker default min.insync.replicas=VALUE`"),
        "{warnings:?}"
    );
}

#[test]
fn a_stored_value_of_one_broker_causes_a_warning_only_if_the_file_differs() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), async |host| {
        let running = start(&host).await;
        let request = set_config_request(BROKER_RESOURCE, "1", "max.connections", "50");
        assert_eq!(Client::connect(&host, &running).call(&request, 1).await.responses[0].error_code, 0);
    });

    assert!(override_warnings(2, &disk, "max.connections=50").is_empty());

    let warnings = override_warnings(3, &disk, "max.connections=60");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("`klamm config set broker 1 max.connections=VALUE`"), "{warnings:?}");
}
