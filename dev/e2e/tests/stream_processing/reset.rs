//! Tests `klamm streams reset` and `kafka-streams-application-reset`.

use std::process::Command;

use klamm_client::{Admin, Offsets};
use klamm_e2e::node::{self, Node, Options};
use klamm_e2e::{binary, process};
use tempfile::TempDir;

use super::{SETTINGS, STREAMS_GROUP_SETTINGS, TIMEOUT, Text, WORDCOUNT, Wordcount};
use crate::shell::AUTHORIZER;

#[test]
#[ignore = "interop: needs bash"]
fn words_count_once_after_the_reset_of_a_classic_group() {
    count_again("classic");
}

#[test]
#[ignore = "interop: needs bash"]
fn words_count_once_after_the_reset_of_a_streams_group() {
    count_again("streams");
}

fn count_again(protocol: &str) {
    let cluster = Cluster::start();
    let mut text = Text::new(cluster.broker.bootstrap());
    let mut instance = cluster.start_wordcount(protocol);
    text.write(90);
    text.await_counts(&[&instance]);
    cluster.sh("gives 1 'has members' klamm streams reset wordcount -y
        gives 1 'is still active' kafka-streams-application-reset --bootstrap-server $B --application-id wordcount
        says 'removes the members' klamm streams reset wordcount --force --dry-run
        gives 1 'is still running' klamm streams reset wordcount --force -y
        says wordcount-counts-changelog klamm topic list");

    // The state reaches the disk when the instance closes. The next instance is killed, and so stays in the group.
    assert!(instance.stop().success());
    cluster.start_wordcount(protocol).await_running();
    cluster.sh("gives 1 'twice.*--keep-state' klamm group reset wordcount --to beginning --dry-run
        gives 1 'twice.*--keep-state' klamm group delete wordcount --dry-run
        gives 1 'twice.*--keep-state' klamm group delete wordcount --topic lines --dry-run
        says 'deleted wordcount-counts-changelog.*local state' klamm streams reset wordcount --force -y
        says 'wordcount classic Empty' klamm group list
        klamm topic trim word-counts --before end -y");
    let offsets = cluster.offsets();
    assert_eq!(offsets.len(), 3, "{offsets:?}");
    assert!(offsets.values().all(|committed| committed.offset == 0 && committed.metadata.is_empty()));

    let mut instance = cluster.start_wordcount(protocol);
    text.await_counts(&[&instance]);
    assert!(instance.stop().success());

    // Offsets that stay lose their times too.
    assert!(cluster.offsets().values().all(|committed| !committed.metadata.is_empty()));
    cluster.sh("says 'offsets of lines stay' \
        kafka-streams-application-reset --bootstrap-server $B --application-id wordcount");
    assert!(
        cluster.offsets().values().all(|committed| committed.offset == 30 && committed.metadata.is_empty())
    );
}

#[test]
#[ignore = "interop: needs bash"]
fn a_reset_deletes_only_its_own_topics_and_can_be_repeated() {
    Cluster::start().sh(include_str!("reset.sh"));
}

struct Cluster {
    broker: Node,
    folder: TempDir,
}

impl Cluster {
    fn start() -> Self {
        let folder = node::temp_dir();
        let mut options = Options::new(&folder.path().join("data"))
            .set("authorizer.class.name", AUTHORIZER)
            .set("allow.everyone.if.no.acl.found", true);
        for (key, value) in SETTINGS.iter().chain(&STREAMS_GROUP_SETTINGS) {
            options = options.set(key, value);
        }

        std::os::unix::fs::symlink(binary::klamm(), folder.path().join("klamm")).unwrap();
        let cluster = Self { broker: options.start(), folder };
        cluster.sh("klamm links .");
        cluster
    }

    fn start_wordcount(&self, protocol: &str) -> Wordcount {
        let state = self.folder.path().join("state");
        let property = format!("group.protocol={protocol}");
        Wordcount::start_with(Command::new(WORDCOUNT), &self.broker.bootstrap(), &state, &property)
    }

    fn sh(&self, script: &str) {
        let script = format!("PATH=$PWD:$PATH\n{}\n{script}", include_str!("../client/words.sh"));
        let mut bash = Command::new("bash");
        bash.current_dir(self.folder.path()).args(["-euo", "pipefail", "-c", &script]);
        bash.envs(["B", "KLAMM_BOOTSTRAP_SERVER"].map(|name| (name, self.broker.bootstrap())));
        process::run(&mut bash, b"", TIMEOUT).success();
    }

    fn offsets(&self) -> Offsets {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let admin = Admin::connect(self.broker.bootstrap().as_str()).await.unwrap();
            admin.group_offsets(["wordcount"]).await.unwrap().one().unwrap()
        })
    }
}
