//! Tests a single node that starts without its last records.

use std::path::Path;

use klamm_log::disk::Disk;

use super::*;

const RECORD_COUNT: i64 = 3;

async fn append(client: &mut Client) -> i64 {
    let response = client.call(&produce_request("t", 0, batch(&["value"])), 9).await;
    response.responses[0].partition_responses[0].base_offset
}

#[test]
#[ignore = "slow"]
fn a_power_cut_while_a_lost_tail_is_skipped_neither_hides_the_loss_nor_reuses_an_offset() {
    let whole = Arc::new(MemoryDisk::default());
    sim::run_on(1, whole.clone(), |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        for offset in 0..RECORD_COUNT {
            assert_eq!(append(&mut client).await, offset);
        }
        assert!(running.stop().await);
    });

    for has_directory in [true, false] {
        let damaged = whole.fork();
        if has_directory {
            let segment = Path::new("/data/t-0/00000000000000000000.log");
            damaged.tamper(segment, |bytes| bytes.truncate(batch(&["value"]).len())).unwrap();
        } else {
            damaged.remove_dir_all(Path::new("/data/t-0")).unwrap();
            damaged.sync_dir(Path::new("/data")).unwrap();
        }

        for step in 0.. {
            let disk = Arc::new(damaged.fork());
            disk.cut_power_after(step);
            sim::run_on(2, disk.clone(), |host| async move { drop(try_start(&host).await) });
            sim::run_on(3, Arc::new(disk.after_power_cut(step)), |host| async move {
                let running = start(&host).await;
                let offset = append(&mut Client::connect(&host, &running)).await;
                assert!(offset >= RECORD_COUNT, "step {step}, {has_directory}: offset {offset}");
                assert_eq!(running.broker().dirs.losses().len(), 1, "step {step}, {has_directory}");
            });
            if !disk.is_off() {
                break;
            }
        }
    }
}
