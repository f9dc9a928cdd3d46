//! Tests of committing and fetching group offsets through the whole broker, and of their durability.

use klamm_protocol::messages::delete_topics::DeleteTopicsRequest;
use klamm_protocol::messages::find_coordinator::FindCoordinatorRequest;
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use klamm_protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};

use super::*;

const LOADING: i16 = 14;
const INVALID_COMMIT_OFFSET_SIZE: i16 = 28;

pub(super) fn few_partitions() -> [String; 1] {
    ["offsets.topic.num.partitions=3".to_owned()]
}

pub(super) async fn find_coordinator(client: &mut Client, group: &str) -> (i16, i32) {
    let request =
        FindCoordinatorRequest { coordinator_keys: vec![group.to_owned().into()], ..Default::default() };
    let coordinator = client.call(&request, 4).await.coordinators.remove(0);
    (coordinator.error_code, coordinator.node_id)
}

/// Commits an offset for `t-0` without being a group member.
pub(super) async fn commit(client: &mut Client, group: &str, offset: i64) -> i16 {
    let partition = OffsetCommitRequestPartition {
        partition_index: 0,
        committed_offset: offset,
        committed_metadata: Some("why".into()),
        ..Default::default()
    };
    let topic =
        OffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition], ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: group.to_owned().into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    client.call(&request, 8).await.topics[0].partitions[0].error_code
}

/// Builds an OffsetFetch request for `t-0`.
pub(super) fn offset_request(group: &str, require_stable: bool) -> OffsetFetchRequest {
    let topic =
        OffsetFetchRequestTopics { name: "t".into(), partition_indexes: vec![0], ..Default::default() };
    let requested_group = OffsetFetchRequestGroup {
        group_id: group.to_owned().into(),
        topics: Some(vec![topic]),
        ..Default::default()
    };
    OffsetFetchRequest { groups: vec![requested_group], require_stable, ..Default::default() }
}

/// Returns the committed offset of `t-0`. Retries while the coordinator is loading.
pub(super) async fn committed(host: &SimHost, client: &mut Client, group: &str) -> Result<i64, i16> {
    let request = offset_request(group, false);
    loop {
        let response = client.call(&request, 8).await;
        match response.groups[0].error_code {
            0 => return Ok(response.groups[0].topics[0].partitions[0].committed_offset),
            LOADING => host.sleep_until(host.mono().plus_ms(10)).await,
            error => return Err(error),
        }
    }
}

/// Creates topic `t` and waits until the coordinator of group `g` has loaded.
pub(super) async fn prepare(host: &SimHost, client: &mut Client) {
    client.create_topic("t", 1).await;
    assert_eq!(find_coordinator(client, "g").await, (0, 1));
    assert_eq!(committed(host, client, "g").await, Ok(-1));
    // Give the coordinators of the other partitions time to load as well.
    host.sleep_until(host.mono().plus_ms(100)).await;
}

#[test]
fn the_first_find_coordinator_request_creates_the_offsets_topic_and_succeeds() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &few_partitions()).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        assert_eq!(find_coordinator(&mut client, "g").await, (0, 1));
        let topic = MetadataRequestTopic { name: Some("__consumer_offsets".into()), ..Default::default() };
        let request = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
        let topic = client.call(&request, 9).await.topics.remove(0);
        assert_eq!((topic.partitions.len(), topic.is_internal), (3, true));
    });
}

#[test]
fn a_committed_offset_survives_a_power_cut_and_a_clean_stop() {
    for is_clean in [false, true] {
        let disk = Arc::new(MemoryDisk::default());
        sim::run_on(1, disk.clone(), move |host| async move {
            let running = start_with(&host, &few_partitions()).await.expect("starts");
            let mut client = Client::connect(&host, &running);
            prepare(&host, &mut client).await;
            for offset in [5, 7, 6] {
                assert_eq!(commit(&mut client, "g", offset).await, 0);
            }
            assert_eq!(committed(&host, &mut client, "g").await, Ok(6), "the last commit should win");
            if is_clean {
                drop(client);
                assert!(running.stop().await);
            }
        });

        for seed in 0..10 {
            let (recovered, _) = sim::run_on(2, Arc::new(disk.after_power_cut(seed)), |host| async move {
                let running = start_with(&host, &few_partitions()).await.expect("starts");
                let mut client = Client::connect(&host, &running);
                committed(&host, &mut client, "g").await
            });
            assert_eq!(recovered, Ok(6));
        }
    }
}

#[test]
fn a_commit_for_an_unknown_partition_fails_and_an_unknown_group_has_no_offsets() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &few_partitions()).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        assert_eq!(find_coordinator(&mut client, "g").await, (0, 1));
        assert_eq!(commit(&mut client, "g", 1).await, 3, "no such topic");
        assert_eq!(committed(&host, &mut client, "other").await, Ok(-1));
    });
}

#[test]
fn deleting_a_topic_deletes_its_committed_offsets() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &few_partitions()).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        prepare(&host, &mut client).await;
        assert_eq!(commit(&mut client, "g", 5).await, 0);
        let request =
            DeleteTopicsRequest { topic_names: vec!["t".into()], timeout_ms: 1_000, ..Default::default() };
        assert_eq!(client.call(&request, 5).await.responses[0].error_code, 0);
        client.create_topic("t", 1).await;
        assert_eq!(committed(&host, &mut client, "g").await, Ok(-1));
    });
}

#[test]
fn a_commit_fails_on_a_full_disk_and_later_commits_succeed() {
    let disk = Arc::new(MemoryDisk::default());
    let limited_disk = disk.clone();
    sim::run_on(1, disk, move |host| async move {
        let running = start_with(&host, &few_partitions()).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        prepare(&host, &mut client).await;
        assert_eq!(commit(&mut client, "g", 5).await, 0);
        limited_disk.set_capacity_bytes(Some(0));
        assert_ne!(commit(&mut client, "g", 6).await, 0);
        limited_disk.set_capacity_bytes(None);
        host.sleep_until(host.mono().plus_ms(1_000)).await;
        assert_eq!(committed(&host, &mut client, "g").await, Ok(5));
        assert_eq!(commit(&mut client, "g", 7).await, 0);
        assert_eq!(committed(&host, &mut client, "g").await, Ok(7));
    });
}

/// A request may repeat a partition any number of times. Each occurrence produces a record that contains the
/// group and topic names.
#[test]
fn an_oversized_commit_is_rejected_without_unloading_the_coordinator() {
    sim::run(1, |host| async move {
        let configs = [&few_partitions()[..], &["message.max.bytes=1000".to_owned()]].concat();
        let running = start_with(&host, &configs).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        prepare(&host, &mut client).await;

        for (count, error) in
            [(11, 0), (12, INVALID_COMMIT_OFFSET_SIZE), (100_000, INVALID_COMMIT_OFFSET_SIZE)]
        {
            let partition = OffsetCommitRequestPartition { committed_offset: count, ..Default::default() };
            let partitions = vec![partition; count as usize];
            let topic = OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() };
            let request = OffsetCommitRequest {
                group_id: "g".into(),
                generation_id_or_member_epoch: -1,
                topics: vec![topic],
                ..Default::default()
            };

            let results = client.call(&request, 8).await.topics.remove(0).partitions;
            assert_eq!(results.len(), count as usize);
            assert!(results.iter().all(|partition| partition.error_code == error), "{count} times");
            // If the coordinator were reloading, this commit would return an error.
            assert_eq!(commit(&mut client, "other", 1).await, 0);
        }
        assert_eq!(committed(&host, &mut client, "g").await, Ok(11));
    });
}

/// A commit for tens of thousands of unknown topics completes quickly and lists each topic once in the
/// response. OffsetFetch returns each offset of a group, with its metadata, once, however often the request
/// repeats it.
#[test]
fn duplicates_in_offset_requests_appear_once_in_the_response() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &few_partitions()).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        assert_eq!(find_coordinator(&mut client, "g").await, (0, 1));
        assert_eq!(committed(&host, &mut client, "g").await, Ok(-1));
        assert_eq!(commit(&mut client, "g", 5).await, 0);
        let topic = |index: usize| OffsetCommitRequestTopic {
            name: format!("missing-{}", index % 20_000).into(),
            partitions: vec![OffsetCommitRequestPartition::default()],
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: "g".into(),
            generation_id_or_member_epoch: -1,
            topics: (0..40_000).map(topic).collect(),
            ..Default::default()
        };
        let results = client.call(&request, 8).await.topics;
        assert_eq!(results.len(), 20_000);
        assert!(results.iter().all(|topic| topic.partitions.len() == 2));

        let topic = |name: &'static str, indexes: &[i32]| OffsetFetchRequestTopics {
            name: name.into(),
            partition_indexes: indexes.to_vec(),
            ..Default::default()
        };
        let group_request =
            |topics| OffsetFetchRequestGroup { group_id: "g".into(), topics, ..Default::default() };
        let with_duplicates =
            group_request(Some(vec![topic("t", &[0; 100]), topic("u", &[1]), topic("t", &[0, 1])]));
        let request = OffsetFetchRequest { groups: vec![with_duplicates; 100], ..Default::default() };
        let fetched = client.call(&request, 8).await.groups;
        let fetched: Vec<(&str, Vec<i64>)> = fetched
            .iter()
            .flat_map(|group| &group.topics)
            .map(|topic| {
                (&*topic.name, topic.partitions.iter().map(|partition| partition.committed_offset).collect())
            })
            .collect();
        assert_eq!(fetched, [("t", vec![5]), ("u", vec![-1]), ("t", vec![-1])]);
    });
}
