//! Rolls back a copy of `t`, which has the offsets 0 to 5. At its point it ended at 4, and the record at 1 was not committed.

use klamm_client::NewTopic;
use klamm_protocol::ids::Offset;
use klamm_protocol::mirror_link::{LINK_SETTING, NOTES_SETTING};
use klamm_testing::Cluster;

use super::*;
use crate::heartbeat::Heartbeat;

const POINT: &str = r#"{"at_ms":5,"scope":{"cluster":"source","prefix":"","include":"t","exclude":[]},"is_outdated":false,"uncopied":[],"topics":{"t":{"epoch":1,"partitions":[{"start":0,"end":4,"uncommitted":[{"start":1,"end":2}]}]}},"groups":{"g":[["t",0,1,""]]}}"#;

async fn topics(target: &Admin) -> Vec<Topic> {
    let described = target.describe_topics(["t"]).await.unwrap().one().unwrap();
    Topic::read_all(target, vec![described]).await.unwrap().into_values().flatten().collect()
}

#[tokio::test]
async fn a_rollback_keeps_what_was_committed_at_the_point_even_if_it_is_interrupted() {
    let cluster = Cluster::start().await;
    let target = cluster.admin();
    let name = TopicPartition::new("t", 0);
    let link = MirrorLink::parse("mirroring/1/0/AAAAAAAAAAAAAAAAAAAAAQ/source").unwrap();
    let topic =
        NewTopic::new("t").partitions(1).config(LINK_SETTING, &link).config(NOTES_SETTING, "transactions");
    target.create_topics([topic]).await.unwrap().one().unwrap();
    let records = (0..6).flat_map(|offset| {
        let mut batch = BatchBuilder::new().base_offset(Offset(offset));
        batch.push(now_ms(), None, Some(b"value"), &[]);
        batch.build()
    });
    target
        .append_mirrored(singleton((name.clone(), (1, records.collect()))), 10_000)
        .await
        .unwrap()
        .one()
        .unwrap();
    target.alter_group_offsets("g", singleton((name.clone(), 6.into()))).await.unwrap().one().unwrap();
    set_link(target, "t", &in_state(&link, LinkState::Stopped, Vec::new()), BTreeMap::new()).await.unwrap();

    let plan = async |complete_at_ms: i64, choice| {
        let heartbeat = Heartbeat { complete_at_ms: Some(complete_at_ms), ..Heartbeat::default() };
        Rollback::plan(target, &topics(target).await, &singleton((name.clone(), heartbeat)), choice).await
    };
    assert!(plan(5, PartialTransactions::Drop).await.is_err(), "there is no point");
    serde_json::from_str::<Point>(POINT).unwrap().write(target, None).await.unwrap();
    assert!(plan(AGE_MS_MAX + 6, PartialTransactions::DropIfRecent).await.is_err(), "the point is too old");
    assert!(plan(5, PartialTransactions::Keep).await.unwrap().partitions.is_empty());

    let mut late = topics(target).await.remove(0);
    late.link = MirrorLink::parse("mirroring/6/0/AAAAAAAAAAAAAAAAAAAAAQ/source");
    let mut earlier = Point { topics: BTreeMap::new(), ..serde_json::from_str(POINT).unwrap() };
    assert!(earlier.covers(&late), "a topic that was created later is empty");
    earlier.uncopied.insert("t".to_owned());
    assert!(!earlier.covers(&late));

    // The first run ends after its truncation, and the mirror's last point arrives late.
    let first = plan(AGE_MS_MAX + 6, PartialTransactions::Drop).await.unwrap();
    assert_eq!(first.partitions[&name].removed_count(), 3);
    let partitions = Vec::from_iter(&first.partitions);
    first.begin(target, &topics(target).await[0], &partitions, &mut Saved::new()).await.unwrap();
    wait_for_leaders(target, singleton((name.clone(), 2)), LinkState::Rewinding).await;
    target
        .delete_mirrored(singleton((name.clone(), (2, MirroredDeletion::From(1)))))
        .await
        .unwrap()
        .one()
        .unwrap();
    Point { at_ms: 9, ..serde_json::from_str(POINT).unwrap() }.write(target, None).await.unwrap();

    let second = plan(5, PartialTransactions::Keep).await.unwrap();
    second.apply(target, &mut topics(target).await).await.unwrap();
    second.move_groups(target).await.unwrap();
    let (records, end) = target.read_batches(&name, 0).await.unwrap();
    assert_eq!((Vec::from_iter(records.iter().map(|record| record.offset())), end), (vec![0, 2, 3], 4));
    assert_eq!(target.group_offsets(["g"]).await.unwrap().one().unwrap()[&name].offset, 1);
    assert_eq!(topics(target).await[0].parted_at(0), Some(1));
    assert!(!target.list_topics().await.unwrap().contains_key(SAVED_TOPIC));
}
