//! Tests the harness itself: what a transcript shows of the requests and responses.

use crate::world::World;
use klamm_coordinator::group::GroupCommand;
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use klamm_protocol::wire::WireStr;

#[test]
fn a_transcript_shows_only_non_default_fields() {
    let mut world = World::new();
    world.create_topic("t", 1);
    let partition = OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() };
    let name = WireStr::from_static("t");
    let topic = OffsetCommitRequestTopic { name, partitions: vec![partition], ..Default::default() };
    let group_id = WireStr::from_static("g");
    let request = OffsetCommitRequest { group_id, topics: vec![topic], ..Default::default() };
    world.call(GroupCommand::OffsetCommit { request, version: 9 });
    world.crash();
    insta::assert_snapshot!(world.take_transcript());
}
