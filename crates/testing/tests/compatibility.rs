//! Tests against brokers that are old, return errors, or send malformed responses.

use klamm_protocol::api_key::ApiKey;

use crate::fault_injection::random_below;
use crate::peer::set;
use crate::support::*;

/// The highest version of each API in Kafka 2.1, indexed by API key.
const KAFKA_2_1: [i16; 43] = [
    7, 10, 4, 7, 1, 0, 4, 1, 6, 5, 2, 3, 2, 2, 2, 2, 2, 1, 2, 3, 3, 1, 1, 2, 1, 1, 1, 0, 2, 1, 1, 1, 2, 1, 1,
    1, 0, 1, 1, 1, 1, 1, 1,
];

/// Exercises every producer and consumer request, with `name` as the group ID and transactional ID. Returns
/// the number of records read.
async fn run_workload(peer: &Peer, name: &str, kind: &str) -> Result<usize, Error> {
    let to = with(
        peer,
        "enable.auto.commit=false request.timeout.ms=3000 max.poll.interval.ms=20000 fetch.max.wait.ms=5000",
    );
    let producer = Producer::connect(&to).await?;
    let mut consumer = member(&to, kind).group(name).set("max.poll.records", 1).connect().await?;
    let mut copier = TransactionalProducer::connect(&to, name).await?;
    producer.send(Record::to("t")).await.map_err(|error| error.cause)?;
    let count = consumer.poll().await?.map_or(0, |records| records.len());
    let transaction = copier.begin_with(&consumer).await?;
    transaction.enqueue(Record::to("out")).await?;
    transaction.commit().await?;
    sleep(ms(3_100)).await;
    consumer.commit().await?;
    consumer.close().await.map(|()| count)
}

#[test]
fn the_client_works_with_kafka_2_1_and_errors_name_missing_apis() {
    simulate(1, async |cluster| {
        let peer = Peer::new(&cluster);
        peer.on::<api_versions::ApiVersionsRequest>(usize::MAX, |response| {
            response.api_keys.retain_mut(|api| {
                KAFKA_2_1
                    .get(api.api_key as usize)
                    .and_then(|version| set(&mut api.max_version, *version))
                    .is_some()
            });
            None
        });
        peer.on_frames(|api, version, frame| {
            if api == ApiKey::ApiVersions && version > 2 {
                *frame = [&[0, 0, 0, 10], &frame[4..8], &[0, 35, 0, 0, 0, 0]].concat();
            }
            true
        });

        // Without KIP-447, the group cannot fence a transaction's offset commit.
        assert_error_contains(
            &run_workload(&peer, "g", "range").await.unwrap_err(),
            &["does not support TxnOffsetCommit"],
        );
        assert_error_contains(
            &run_workload(&peer, "h", "consumer").await.unwrap_err(),
            &["ConsumerGroupHeartbeat, which requires Kafka 4.0 or later"],
        );

        let mut consumer = Consumer::builder(with(&peer, "group.id=i enable.auto.commit=false"))
            .from_beginning()
            .connect()
            .await
            .unwrap();
        consumer.assign([at(0)]).unwrap();
        consumer.poll().await.unwrap();
        TransactionalProducer::connect(&peer, "i")
            .await
            .unwrap()
            .begin_with(&consumer)
            .await
            .unwrap()
            .commit()
            .await
            .unwrap();

        let mut consumer = member(&peer, "sticky").connect().await.unwrap();
        assert!(consumer.poll().await.unwrap().unwrap().iter().count() > 0);
        consumer.close().await.unwrap();

        let admin = Admin::connect(&peer).await.unwrap();
        assert!(
            admin
                .group_offsets(["g", "i"])
                .await
                .unwrap()
                .all()
                .unwrap()
                .values()
                .map(|offsets| offsets[&at(0)].offset)
                .eq([2, 2])
        );
        let groups = admin.describe_groups(["g", "none"]).await.unwrap();
        assert_eq!(
            (&*groups["g"].as_ref().unwrap().state, groups["none"].as_ref().unwrap_err().code()),
            ("Empty", Some(ErrorCode::GROUP_ID_NOT_FOUND))
        );
        assert_error_contains(
            &admin.list_transactions().await.unwrap_err(),
            &["ListTransactions, which requires Kafka 3.0 or later"],
        );
    });
}

macro_rules! error_injectors {
    ($($request:ty => |$response:ident| $field:expr,)*) => {
        [$((stringify!($request), |peer: &Peer, code: i16| peer.on::<$request>(1, move |$response| set(&mut $field, code)))),*]
    };
}

type InjectError = fn(&Peer, i16);

#[test]
#[ignore = "slow"]
fn no_error_code_of_any_api_causes_a_hang_and_transient_errors_are_retried() {
    let apis: [(&str, InjectError); 18] = error_injectors! {
        metadata::MetadataRequest => |response| response.topics.first_mut()?.error_code,
        produce::ProduceRequest => |response| response.responses[0].partition_responses[0].error_code,
        fetch::FetchRequest => |response| response.error_code,
        fetch::FetchRequest => |response| response.responses.first_mut()?.partitions[0].error_code,
        list_offsets::ListOffsetsRequest => |response| response.topics[0].partitions[0].error_code,
        find_coordinator::FindCoordinatorRequest => |response| response.coordinators[0].error_code,
        join_group::JoinGroupRequest => |response| response.error_code,
        sync_group::SyncGroupRequest => |response| response.error_code,
        heartbeat::HeartbeatRequest => |response| response.error_code,
        leave_group::LeaveGroupRequest => |response| response.error_code,
        consumer_group_heartbeat::ConsumerGroupHeartbeatRequest => |response| response.error_code,
        offset_commit::OffsetCommitRequest => |response| response.topics[0].partitions[0].error_code,
        offset_fetch::OffsetFetchRequest => |response| response.groups[0].topics.first_mut()?.partitions[0].error_code,
        init_producer_id::InitProducerIdRequest => |response| response.error_code,
        add_partitions_to_txn::AddPartitionsToTxnRequest => |response| response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code,
        add_offsets_to_txn::AddOffsetsToTxnRequest => |response| response.error_code,
        txn_offset_commit::TxnOffsetCommitRequest => |response| response.topics[0].partitions[0].error_code,
        end_txn::EndTxnRequest => |response| response.error_code,
    };

    let transient = [Code::RequestTimedOut, Code::NotCoordinator, Code::UnstableOffsetCommit].map(Code::code);
    for (index, (api, inject)) in apis.into_iter().enumerate() {
        simulate(1, async |cluster| {
            let others = ERROR_CODES.filter(|code| {
                *code != 0 && !transient.contains(code) && (is_long() || *code as usize % 18 == index)
            });
            for code in others.chain(transient) {
                let peer = Peer::new(&cluster).with_transactions_v1(api.starts_with("add"));
                inject(&peer, code);
                let kind = if api.starts_with("consumer") { "consumer" } else { "range" };
                match timeout(ms(60_000), run_workload(&peer, &format!("c{code}"), kind)).await {
                    Ok(Ok(1)) => {}
                    Ok(Err(error))
                        if matches!(error.root_cause(), Error::NotAssigned(_) | Error::Corrupt { .. })
                            && !transient.contains(&code) => {}
                    Ok(Err(error)) if error.code().is_some() && !transient.contains(&code) => {}
                    other => panic!("{api} with {}: {other:?}", ErrorCode(code)),
                }
            }
        });
    }
}

#[test]
fn a_truncated_overlong_miscorrelated_or_oversized_response_closes_the_connection() {
    let corruptions: [fn(&mut Vec<u8>); 5] = [
        |frame| frame[3] -= 9,
        |frame| {
            frame[3] += 1;
            frame.push(0);
        },
        |frame| frame[7] ^= 1,
        |frame| frame[0] = 0x7f,
        |frame| frame[13..18].copy_from_slice(&[0xff, 0xff, 0xff, 0xff, 7]),
    ];
    simulate(1, async |cluster| {
        for corrupt in corruptions {
            let peer = Peer::new(&cluster);
            peer.on_frames(move |api, _, frame| (api == ApiKey::Metadata).then(|| corrupt(frame)).is_none());
            assert!(matches!(Admin::connect(&peer).await.err(), Some(Error::Malformed { .. })));
        }
    });
}

#[test]
fn corrupted_response_bytes_never_cause_a_panic() {
    for seed in seeds(0..6) {
        simulate_seed(seed, 1, 2, async |cluster| {
            for (number, kind) in GROUP_KINDS.into_iter().enumerate() {
                let peer = Peer::new(&cluster);
                let rng_source = cluster.clone();
                peer.on_frames(move |_, _, frame| {
                    let index = 8 + random_below(&rng_source, 4 * frame.len() as u64) as usize;
                    frame.get_mut(index).and_then(|byte| {
                        set(byte, [0, 1, 0x7f, 0x80, 0xff][random_below(&rng_source, 5) as usize])
                    });
                    true
                });
                // A panic in a background task would leave its client closed.
                let result = timeout(ms(60_000), run_workload(&peer, &format!("n{number}"), kind)).await;
                assert!(!matches!(result, Ok(Err(error)) if *error.root_cause() == Error::Closed));
            }
        });
    }
}
