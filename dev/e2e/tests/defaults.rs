//! Tests that commands and nodes do no harm under their default settings.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use klamm_e2e::node::{self, Node, Options};
use klamm_e2e::process::{self, Finished};
use klamm_e2e::{binary, wait};
use tempfile::TempDir;

use crate::shell::{AUTHORIZER, TIMEOUT};

/// Runs commands against a node. Their words are separated by spaces.
struct User {
    node: Node,
    folder: TempDir,
}

impl User {
    fn new(settings: &[(&str, &str)]) -> Self {
        let folder = node::temp_dir();
        let options = Options::new(&folder.path().join("data"))
            .set("klamm.durability", "page_cache")
            .set("offsets.topic.num.partitions", 1)
            .set("transaction.state.log.num.partitions", 1);
        Self {
            node: settings.iter().fold(options, |options, (key, value)| options.set(key, value)).start(),
            folder,
        }
    }

    fn pipe(&self, input: impl AsRef<[u8]>, words: &str) -> Finished {
        let mut command = Command::new(binary::klamm());
        command.current_dir(self.folder.path()).args(words.split(' ')).args(["-b", &self.node.bootstrap()]);
        process::run(&mut command, input.as_ref(), TIMEOUT)
    }

    fn run(&self, words: &str) -> String {
        self.pipe("", words).success()
    }

    fn is_refused(&self, input: impl AsRef<[u8]>, words: &str, reason: &str) {
        let finished = self.pipe(input, words);
        assert!(!finished.status.success() && finished.stderr.contains(reason), "{words}: {finished:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_change_that_deletes_records_counts_them_and_needs_consent() {
    let user = User::new(&[]);
    user.run("topic create t -c retention.ms=-1");
    user.pipe("1\n2\n3\n", "produce t --timestamp 30d").success();
    user.pipe("4\n5\n", "produce t").success();

    user.is_refused(
        "",
        "config unset topic t retention.ms -q",
        "to delete up to 3 existing records, add --yes",
    );
    user.is_refused("", "topic alter t -c retention.bytes=1", "up to 5 existing");
    user.is_refused("", "config set broker default log.cleanup.policy=compact", "up to 5 existing");
    user.run("config set topic t retention.ms=40d");
    user.run("config set broker default log.retention.ms=1");
    assert!(
        user.pipe("", "config set topic t retention.ms=1d --yes").stderr.contains("deletes up to 3 existing")
    );
}

#[test]
fn a_pattern_does_not_delete_a_workers_state() {
    let user = User::new(&[]);
    user.run("topic create etl-configs etl-offsets etl-status app-configs");
    assert_eq!(user.run("topic delete --match .* --yes"), "deleted app-configs\ndeleted etl-status\n");
}

#[test]
fn a_copy_is_refused_if_retention_would_delete_it() {
    let user = User::new(&[]);
    user.run("topic create a -c retention.ms=-1");
    user.pipe("x\n", "produce a --timestamp 30d").success();

    let copy = user.run("consume a -o ..end --json");
    user.is_refused(&copy, "produce b --json", "the topic's retention.ms of 604800000 (7 days)");
    user.pipe(&copy, "produce b --json --accept-expired").success();
}

#[test]
fn consume_reads_and_counts_only_committed_records() {
    let user = User::new(&[]);
    user.pipe("1\n2\n3\n", "produce t --transactional-id x").success();
    user.is_refused("4\n5", "produce t --transactional-id x", "may have been cut off");
    user.is_refused(b"6\n\xff\n", "produce t --transactional-id x --rate 10", "aborted");
    assert_eq!(user.run("consume t -o -2..end"), "2\n3\n");
}

#[test]
fn a_tombstone_reaches_a_key_that_another_partitioner_has_placed() {
    let user = User::new(&[]);
    let lines = |value: &str| String::from_iter((0..20).map(|number| format!("c-{number}:{value}\n")));
    user.run("topic create t -p 3 -c cleanup.policy=compact");
    user.pipe(lines("x"), "produce t -K : -X partitioner=consistent_random").success();
    user.pipe(lines("NULL"), "produce t -K : -Z NULL").success();
    assert_eq!(BTreeSet::from_iter(user.run(r"consume t -o ..end -f %p/%k\n").lines()).len(), 20);

    user.run("topic alter t -p 4");
    user.is_refused("c-99:NULL\n", "produce t -K : -Z NULL -X partitioner=murmur2", "could miss its key");
}

#[test]
fn text_is_stored_in_utf_8_or_refused() {
    let user = User::new(&[]);
    let cyrillic = b"b:\xcf\xf0\r\n";
    user.pipe("\u{feff}a:1\r\n", "produce t -K :").success();
    user.is_refused(cyrillic, "produce t -K :", "line 1: the text is not in UTF-8; name its encoding");
    user.pipe(cyrillic, "produce t -K : --encoding windows-1251").success();
    user.pipe(cyrillic, r"produce t -f %k:%s\n").success();
    assert_eq!(user.run(r"consume t -o ..end -f %k:%s{hex}\n"), "a:31\nb:d09fd180\nb:cff00d\n");
}

#[test]
fn a_group_keeps_a_record_that_cannot_be_decoded() {
    let user = User::new(&[("group.initial.rebalance.delay.ms", "0")]);
    user.pipe("x\n", "produce t").success();
    user.is_refused("", "consume t -g g --from-beginning -e --value-format int64", "--skip-unreadable");
    assert_eq!(user.run("consume t -g g --from-beginning -e"), "x\n");
    user.is_refused("", "consume t --share q --grep x", "cannot be used with");
}

#[test]
fn an_idle_topic_is_compacted_after_the_longest_lag() {
    let user = User::new(&[("log.cleaner.backoff.ms", "20")]);
    user.run("topic create t -c cleanup.policy=compact -c max.compaction.lag.ms=100");
    user.pipe("k:secret\nk:NULL\n", "produce t -K : -Z NULL").success();
    wait::until("compaction", || (user.run("consume t -o ..end -Z NULL") == "NULL\n").then_some(()));
}

fn scrape(node: &Node, basic_credentials: &str) -> String {
    let mut stream = TcpStream::connect(node.console().split('/').nth(2).unwrap()).unwrap();
    write!(stream, "GET /metrics HTTP/1.0\r\nAuthorization: Basic {basic_credentials}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn a_secured_node_shows_its_names_and_files_only_to_their_owners() {
    let folder = node::temp_dir();
    let data = folder.path().join("data");
    let options = Options::new(&data)
        .set("listeners", "SASL_PLAINTEXT://127.0.0.1:0")
        .set("sasl.enabled.mechanisms", "SCRAM-SHA-256")
        .set("authorizer.class.name", AUTHORIZER)
        .set("super.users", "User:alice")
        .argument("--add-scram=SCRAM-SHA-256=[name=alice,password=a]")
        .argument("--add-scram=SCRAM-SHA-256=[name=bob,password=b]");
    let user = User { node: options.start(), folder };
    let node = &user.node;
    let login = "-X security.protocol=SASL_PLAINTEXT -X sasl.mechanism=SCRAM-SHA-256 -X sasl.username=alice -X sasl.password=a";
    user.pipe("x\n", &format!("produce merger {login}")).success();

    // These are alice:a and bob:b.
    let [alice, bob] = ["YWxpY2U6YQ==", "Ym9iOmI="].map(|credentials| scrape(node, credentials));
    assert!(alice.contains(r#"user="alice""#) && alice.contains(r#"topic="merger""#), "{alice}");
    for text in [node.http_get("/metrics"), bob] {
        assert!(text.contains(r#"klamm_topic_produced_records_total{topic="(hidden)"} 1"#), "{text}");
        assert!(!text.contains("alice") && !text.contains("merger"), "{text}");
    }
    assert_eq!(data.join("merger-0").metadata().unwrap().permissions().mode() & 0o007, 0);
}

#[test]
fn a_node_remembers_that_it_was_secured() {
    let folder = node::temp_dir();
    let options = || Options::new(&folder.path().join("data"));
    let with_tls = || options().set("listeners", "SASL_SSL://127.0.0.1:0");
    with_tls().argument(&format!("--secure={}", folder.path().join("secure").display())).start().stop();

    let refused = process::run(&mut options().command(), b"", TIMEOUT);
    assert!(!refused.status.success() && refused.stderr.contains("was protected by --secure"), "{refused:?}");
    User { node: with_tls().start(), folder }.run("acl list --command-config secure/client.properties");
}
