//! Tests that a copy from release c25b92c2, which has empty batches and no link, is continued.

use std::time::Duration;

use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{NewTopic, TopicPartition};
use klamm_mirror::{Clusters, Mirror, NameFilter, Options, Selection};
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId, Uuid};
use klamm_protocol::mirror_link::LINK_SETTING;
use klamm_protocol::records::{BatchBuilder, crc32c};
use klamm_testing::Cluster;

fn with_record(mut batch: BatchBuilder) -> bytes::Bytes {
    batch.push(1, None, Some(b"value"), &[]);
    batch.build()
}

#[tokio::test]
async fn a_copy_with_empty_batches_is_continued_and_becomes_read_only() {
    let (source, target) = tokio::join!(Cluster::start(), Cluster::start());
    let name = TopicPartition::new("orders", 0);
    // Only a linked topic accepts batches at given offsets, so the topics have a link until they are filled.
    let link = |state: &str| format!("{state}/1/0/AAAAAAAAAAAAAAAAAAAAAQ/earlier");
    let topic = || {
        [NewTopic::new("orders")
            .partitions(1)
            .config("retention.ms", -1)
            .config(LINK_SETTING, link("mirroring"))]
    };
    let id = source.admin().create_topics(topic()).await.unwrap().one().unwrap();
    target.admin().create_topics(topic()).await.unwrap().one().unwrap();

    let stamp = (crc32c(&Uuid::parse(&id).unwrap().to_bytes()) >> 1) as i32;
    let at = |base| {
        BatchBuilder::new().producer(ProducerId(-1), ProducerEpoch(-1), stamp).base_offset(Offset(base))
    };
    let append = async |cluster: &Cluster, epoch, batch| {
        cluster.admin().append_mirrored([(name.clone(), (epoch, batch))].into(), 10_000).await?.one()
    };
    for cluster in [&source, &target] {
        append(cluster, 1, with_record(at(0))).await.unwrap();
        append(cluster, 1, at(1).last_offset_delta(2).build()).await.unwrap();

        for change in [ConfigChange::Set(link("promoted")), ConfigChange::Delete] {
            let resource = ConfigResource::new(ConfigKind::Topic, "orders");
            let changes = [(resource, [(LINK_SETTING.to_owned(), change)].into())];
            cluster.admin().alter_configs(changes.into()).await.unwrap().one().unwrap();
        }
    }
    assert!(append(&target, 0, with_record(at(4))).await.is_err(), "a mirror without a link is refused");
    source.admin().append_batch(&name, with_record(BatchBuilder::new())).await.unwrap();

    let all = || NameFilter { include: ".*".parse().unwrap(), exclude: Vec::new() };
    let selection = Selection { topics: all(), groups: all(), prefix: String::new(), checks_schemas: true };
    let clusters =
        Clusters::connect(source.address().into(), target.address().into(), selection).await.unwrap();
    let mirror = Mirror::start(clusters, Options::default()).await.unwrap();
    let copied = async {
        while !target
            .admin()
            .read_batches(&name, 0)
            .await
            .unwrap()
            .0
            .iter()
            .map(|record| record.offset())
            .eq([0, 4])
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = Box::pin(mirror.run()) => unreachable!(),
        result = tokio::time::timeout(Duration::from_secs(60), copied) => assert!(result.is_ok(), "{:?}", mirror.metrics()),
    }

    let stray = target.admin().append_batch(&name, with_record(BatchBuilder::new())).await;
    assert!(stray.unwrap_err().to_string().contains("read-only mirror"));
    assert!(append(&target, 0, with_record(at(5))).await.unwrap_err().to_string().contains("another mirror"));
}
