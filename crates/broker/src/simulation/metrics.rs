//! Tests the values of a single node's topic and disk metrics.

use std::io::ErrorKind;

use klamm_log::disk::Fault;
use klamm_protocol::messages::delete_topics::DeleteTopicsRequest;

use super::*;

/// Returns the value of a series, which is written without the prefix `klamm_`.
pub(super) fn sample(broker: &Broker, series: &str) -> Option<u64> {
    let prefix = format!("klamm_{series} ");
    broker.render_metrics().lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
}

#[test]
fn traffic_is_counted_by_topic_until_the_topic_is_deleted() {
    sim::run(1, async |host| {
        let running = start(&host).await;
        let traffic = |topic: &str| {
            ["produced_records", "produced_bytes", "fetched_records", "fetched_bytes"]
                .map(|name| sample(running.broker(), &format!(r#"topic_{name}_total{{topic="{topic}"}}"#)))
        };
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 2).await;
        client.create_topic("idle", 1).await;
        let records = batch(&["a", "b", "c"]);
        let bytes = records.len() as u64;
        for partition in [0, 0, 0, 1] {
            base_offset(&client.call(&produce_request("t", partition, records.clone()), 9).await);
        }
        assert_eq!(traffic("t"), [12, 4 * bytes, 0, 0].map(Some));

        // This fetch waits for more bytes than there are, so it reads its records several times.
        client.call(&FetchRequest { min_bytes: 1 << 20, ..fetch_request("t", 0, 3, 100) }, 11).await;
        assert_eq!(traffic("t"), [12, 4 * bytes, 6, 2 * bytes].map(Some));
        client.call(&FetchRequest { max_bytes: 1, ..fetch_request("t", 0, 0, 0) }, 11).await;
        assert_eq!(traffic("t"), [12, 4 * bytes, 9, 3 * bytes].map(Some));
        assert_eq!(traffic("idle"), [Some(0); 4]);

        client.call(&DeleteTopicsRequest { topic_names: vec!["t".into()], ..Default::default() }, 5).await;
        assert!(!running.broker().render_metrics().contains(r#"topic="t""#));
        client.create_topic("t", 1).await;
        assert_eq!(traffic("t"), [Some(0); 4]);
    });
}

#[test]
fn each_log_directory_reports_its_space_and_its_failure() {
    let disk = Arc::new(MemoryDisk::default());
    disk.set_dir_capacity_bytes("/b".as_ref(), Some(1 << 30));
    sim::run_on(1, disk.clone(), async |host| {
        let running = moves::start_on(&host).await;
        let of_b =
            |name: &str| sample(running.broker(), &format!(r#"log_directory_{name}{{directory="/b"}}"#));
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 2).await;
        let records = batch(&["a"]);
        base_offset(&client.call(&produce_request("t", 1, records.clone()), 9).await);
        assert_eq!(of_b("total_bytes"), Some(1 << 30));
        assert_eq!(of_b("free_bytes"), Some((1 << 30) - disk.dir_used_bytes("/b".as_ref())));
        assert_eq!(of_b("used_bytes"), Some(records.len() as u64));
        assert_eq!((of_b("offline"), of_b("cap_bytes")), (Some(0), None));

        disk.inject_at("/b/t-1", 0, Fault::Write(ErrorKind::Other));
        client.call(&produce_request("t", 1, records), 9).await;
        assert_eq!((of_b("offline"), of_b("free_bytes")), (Some(1), None));
        assert_eq!(sample(running.broker(), r#"log_directory_offline{directory="/a"}"#), Some(0));
    });
}
