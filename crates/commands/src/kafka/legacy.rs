//! Rewrites a command line for Kafka 2 or 3 into today's form, where an exact equivalent exists.
//!
//! The old names are not part of the tools' grammars, so that they make no abbreviation of a current option ambiguous.

use anyhow::Result;

use super::LocalBroker;
use crate::support::exit::usage_error;

/// The tool, the old option and the current one.
const RENAMED: [(&str, &str, &str); 5] = [
    ("kafka-console-consumer", "--whitelist", "--include"),
    ("kafka-console-producer", "--broker-list", "--bootstrap-server"),
    ("kafka-consumer-perf-test", "--broker-list", "--bootstrap-server"),
    ("kafka-get-offsets", "--broker-list", "--bootstrap-server"),
    ("kafka-streams-application-reset", "--bootstrap-servers", "--bootstrap-server"),
];

/// Options that Kafka's tool accepted without any effect: the tool, the option and whether it takes a value.
const WITHOUT_EFFECT: [(&str, &str, bool); 7] = [
    ("kafka-configs", "--force", false),
    ("kafka-consumer-perf-test", "--num-fetch-threads", true),
    ("kafka-consumer-perf-test", "--threads", true),
    ("kafka-get-offsets", "--max-wait-ms", true),
    ("kafka-get-offsets", "--offsets", true),
    ("kafka-streams-application-reset", "--execute", false),
    ("kafka-streams-application-reset", "--zookeeper", true),
];

const MOVED_CLASSES: [(&str, &str); 3] = [
    ("kafka.tools.DefaultMessageFormatter", "org.apache.kafka.tools.consumer.DefaultMessageFormatter"),
    ("kafka.tools.NoOpMessageFormatter", "org.apache.kafka.tools.consumer.NoOpMessageFormatter"),
    ("kafka.tools.ConsoleProducer$LineMessageReader", "org.apache.kafka.tools.LineMessageReader"),
];

/// A command line in today's form.
#[derive(Debug, Default)]
pub(super) struct Translated {
    pub(super) words: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) fn translate(tool: &str, words: &[&str], local_broker: LocalBroker) -> Result<Translated> {
    let has_server = words.iter().any(|word| word.split('=').next() == Some("--bootstrap-server"));
    let mut result = Translated::default();
    let mut words = words.iter().copied();

    while let Some(word) = words.next() {
        let (option, attached) =
            word.split_once('=').map_or((word, None), |(option, value)| (option, Some(value)));
        let mut value = || {
            attached
                .or_else(|| words.next())
                .ok_or_else(|| usage_error(format!("Option {option} requires an argument")))
        };
        let renamed = RENAMED.iter().find(|(name, old, _)| (*name, *old) == (tool, option));
        let without_effect = WITHOUT_EFFECT.iter().find(|(name, old, _)| (*name, *old) == (tool, option));

        if let Some((_, _, new)) = renamed {
            let value = value()?;
            if !(has_server && *new == "--bootstrap-server") {
                result.words.push(format!("{new}={value}"));
            }
        } else if let Some((_, _, takes_value)) = without_effect {
            if *takes_value {
                value()?;
            }
            result.warnings.push(format!("{option} has no effect, as in Kafka"));
        } else if ["--zookeeper", "--authorizer-properties"].contains(&option) {
            let zookeeper = value()?.trim_start_matches("zookeeper.connect=");
            if !has_server {
                let server = local_broker(zookeeper).ok_or_else(|| no_zookeeper(option))?;
                result.words.push(format!("--bootstrap-server={server}"));
            }
        } else if ["--formatter", "--line-reader"].contains(&option) {
            let class = value()?;
            let moved = MOVED_CLASSES.iter().find(|(old, _)| *old == class);
            result.words.push(format!("{option}={}", moved.map_or(class, |(_, new)| new)));
        } else {
            result.words.push(word.to_owned());
        }
    }
    Ok(result)
}

fn no_zookeeper(option: &str) -> anyhow::Error {
    usage_error(format!(
        "Klamm does not use ZooKeeper; replace {option} with --bootstrap-server and the HOST:PORT of a broker"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> String {
        let words = Vec::from_iter(line.split(' '));
        let local_broker = |zookeeper: &str| (zookeeper == "zk:2181").then(|| "here:9092".to_owned());
        translate(words[0], &words[1..], local_broker)
            .map_or_else(|error| error.to_string(), |line| line.words.join(" "))
    }

    #[test]
    fn old_options_become_their_equivalents() {
        for (line, expected) in [
            ("kafka-console-producer --broker-list a:1 --topic t", "--bootstrap-server=a:1 --topic t"),
            ("kafka-console-producer --broker-list a:1 --bootstrap-server b:1", "--bootstrap-server b:1"),
            ("kafka-get-offsets --broker-list=a:1 --offsets 1", "--bootstrap-server=a:1"),
            ("kafka-log-dirs --broker-list 1,2", "--broker-list 1,2"),
            ("kafka-console-consumer --whitelist a=.*", "--include=a=.*"),
            (
                "kafka-console-consumer --formatter kafka.tools.NoOpMessageFormatter",
                "--formatter=org.apache.kafka.tools.consumer.NoOpMessageFormatter",
            ),
        ] {
            assert_eq!(translated(line), expected);
        }
    }

    #[test]
    fn zookeeper_stands_only_for_the_node_that_is_configured_with_it() {
        assert_eq!(
            translated("kafka-topics --zookeeper zk:2181 --list"),
            "--bootstrap-server=here:9092 --list"
        );
        assert_eq!(
            translated("kafka-acls --authorizer-properties zookeeper.connect=zk:2181"),
            "--bootstrap-server=here:9092"
        );
        assert!(
            translated("kafka-topics --zookeeper other:2181 --delete")
                .contains("with --bootstrap-server and")
        );
    }
}
