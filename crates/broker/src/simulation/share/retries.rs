//! Tests of retry backoff on one broker.

use super::{ACCEPT, RELEASE, acquired, describe_offsets_request, run, run_on};

const BACKOFF: &str = "klamm.share.retry.backoff.ms";

#[test]
fn a_waiting_fetch_gets_the_record_when_its_backoff_ends() {
    run(&[], async |queue| {
        queue.set_group_config(BACKOFF, "300,700").await;
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"]).await;
        assert_eq!(member.acquire(1).await, [(0, 0, 1)]);

        for (count, delay_ms) in [(2, 300), (3, 700), (4, 700)] {
            let released_at = queue.host.mono();
            member.acknowledge(0, 0, RELEASE).await.unwrap();
            member.send_waiting_fetch(1).await;
            assert_eq!(acquired(&member.receive_fetch().await), [(0, 0, count)]);
            assert!((delay_ms..delay_ms + 110).contains(&queue.host.mono().since_ms(released_at)));
        }
    });
}

#[test]
fn a_wait_blocks_nothing_survives_a_power_cut_and_ends_with_the_setting() {
    let disk = run(&[], async |queue| {
        queue.set_group_config(BACKOFF, "3600000").await;
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"; 5_001]).await;
        assert_eq!(member.acquire(1).await, [(0, 0, 1)]);
        member.acknowledge(0, 0, RELEASE).await.unwrap();

        for first in (1..5_000).step_by(1_000) {
            assert_eq!(member.acquire(1_000).await, [(first, first + 999, 1)]);
            member.acknowledge(first, first + 999, ACCEPT).await.unwrap();
        }
    });

    run_on(disk, &[], async |queue| {
        let mut member = queue.member("a").await;
        assert_eq!(queue.metric(r#"waiting_records{group="g",topic="t"}"#), 1);
        let described = queue.admin.call(&describe_offsets_request(), 1).await;
        let partition = &described.groups[0].topics[0].partitions[0];
        assert_eq!((partition.lag, partition.waiting_count), (1, 1));

        queue.set_group_config(BACKOFF, "").await;
        let described = queue.admin.call(&describe_offsets_request(), 1).await;
        assert_eq!(described.groups[0].topics[0].partitions[0].waiting_count, 0);
        member.send_waiting_fetch(1).await;
        assert_eq!(acquired(&member.receive_fetch().await), [(0, 0, 2)]);
    });
}
