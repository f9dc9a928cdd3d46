//! Kafka's tools that Klamm does not imitate. Each exits with one line that names the alternative.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use crate::support::exit::print_stderr;

/// Set for the original tool, in case that is a wrapper which leads back here.
const FORWARDED: &str = "KLAMM_FORWARDED_TOOL";

pub(super) const ALTERNATIVES: [(&str, &str); 22] = [
    ("connect-distributed", "use `klamm connect FILE`, or run Kafka's own worker against this cluster"),
    ("connect-mirror-maker", "use `klamm mirror`"),
    ("connect-standalone", "use `klamm connect FILE...`, or run Kafka's own worker against this cluster"),
    ("kafka-avro-console-consumer", "use `klamm consume --value-format avro`"),
    ("kafka-avro-console-producer", "use `klamm produce --value-format avro`"),
    ("kafka-client-metrics", "use `klamm config set client-metrics`, or kafka-configs with --client-metrics"),
    ("kafka-console-share-consumer", "use `klamm consume --share GROUP`"),
    ("kafka-delegation-tokens", "use `klamm token`"),
    ("kafka-dump-log", "use `klamm debug dump`"),
    ("kafka-jmx", "set klamm.jmx.exporter.listener and read the metrics over HTTP"),
    ("kafka-metadata-shell", "use `klamm debug dump` on the metadata log, or `klamm debug bundle --offline`"),
    ("kafka-mirror-maker", "use `klamm mirror`"),
    ("kafka-preferred-replica-election", "use kafka-leader-election"),
    ("kafka-replica-verification", "use `klamm cluster verify`"),
    (
        "kafka-run-class",
        "apart from the main classes of its own tools, run classes from a Kafka distribution",
    ),
    ("kafka-share-consumer-perf-test", "run it from a Kafka distribution"),
    ("kafka-share-groups", "use `klamm group`"),
    ("kafka-streams-groups", "use `klamm group` or `klamm streams reset`"),
    ("kafka-verifiable-consumer", "use `klamm consume`, or run it from a Kafka distribution"),
    ("kafka-verifiable-producer", "use `klamm produce`, or run it from a Kafka distribution"),
    (
        "kafka-verifiable-share-consumer",
        "use `klamm consume --share GROUP`, or run it from a Kafka distribution",
    ),
    (
        "zookeeper-shell",
        "Klamm does not use ZooKeeper, so use `klamm cluster describe` or `klamm topic list`",
    ),
];

/// The main classes that scripts pass to `kafka-run-class`, without their packages, which have changed between releases.
const CLASSES: [(&str, &str); 26] = [
    ("AclCommand", "kafka-acls"),
    ("BrokerApiVersionsCommand", "kafka-broker-api-versions"),
    ("ClusterTool", "kafka-cluster"),
    ("ConfigCommand", "kafka-configs"),
    ("ConsoleConsumer", "kafka-console-consumer"),
    ("ConsoleProducer", "kafka-console-producer"),
    ("ConsumerGroupCommand", "kafka-consumer-groups"),
    ("ConsumerPerformance", "kafka-consumer-perf-test"),
    ("DeleteRecordsCommand", "kafka-delete-records"),
    ("DumpLogSegments", "kafka-dump-log"),
    ("EndToEndLatency", "kafka-e2e-latency"),
    ("FeatureCommand", "kafka-features"),
    ("GetOffsetShell", "kafka-get-offsets"),
    ("GroupsCommand", "kafka-groups"),
    ("JmxTool", "kafka-jmx"),
    ("Kafka", "kafka-server-start"),
    ("LeaderElectionCommand", "kafka-leader-election"),
    ("LogDirsCommand", "kafka-log-dirs"),
    ("MetadataQuorumCommand", "kafka-metadata-quorum"),
    ("MirrorMaker", "kafka-mirror-maker"),
    ("ProducerPerformance", "kafka-producer-perf-test"),
    ("ReassignPartitionsCommand", "kafka-reassign-partitions"),
    ("StorageTool", "kafka-storage"),
    ("StreamsResetter", "kafka-streams-application-reset"),
    ("TopicCommand", "kafka-topics"),
    ("TransactionsCommand", "kafka-transactions"),
];

pub(super) fn tool_of_class(class: &str) -> Option<&'static str> {
    let (_, name) = class.trim_start_matches("org.apache.").strip_prefix("kafka")?.rsplit_once('.')?;
    CLASSES.iter().find(|(known, _)| *known == name).map(|(_, tool)| *tool)
}

/// Returns `None` unless `name` is a missing tool. `file_name` and `arguments` are as the user has typed them.
pub(super) fn run(name: &str, file_name: &OsStr, arguments: &[OsString]) -> Option<ExitCode> {
    let (_, alternative) = ALTERNATIVES.iter().find(|(missing, _)| *missing == name)?;
    exec_original(file_name, arguments);
    print_stderr(format_args!("Klamm does not include {name}; {alternative}"));
    Some(ExitCode::FAILURE)
}

/// Runs Kafka's own tool if it is on the `PATH`, so that a link never hides a tool that works. Otherwise it returns.
fn exec_original(file_name: &OsStr, arguments: &[OsString]) {
    let Ok(own) = std::env::current_exe().and_then(std::fs::canonicalize) else { return };
    if std::env::var_os(FORWARDED).is_some_and(|tool| tool == file_name) {
        return;
    }
    for directory in std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()) {
        let path = directory.join(file_name);
        if path.canonicalize().is_ok_and(|target| target != own) {
            // The next directory is tried if this file is not executable.
            let _ = Command::new(path).args(arguments).env(FORWARDED, file_name).exec();
        }
    }
}
