//! Tests of simulated machines that communicate, are partitioned from each other, and are killed.

use std::path::Path;

use bytes::{Bytes, BytesMut};
use klamm_log::disk::{Disk as _, OpenMode};

use super::*;
use crate::machine::Pool;
use crate::out_queue::{OutPart, OutQueue};
use crate::socket::Socket;
use crate::transport::{CONNECT_MS_MAX, Interest, Transport as _};

const HOUR_MS: u64 = 3_600_000;

fn send(connection: &mut Socket, text: &str) {
    let mut queue = OutQueue::default();
    queue.push(OutPart::Bytes(Bytes::copy_from_slice(text.as_bytes())));
    connection.try_send(&mut queue, usize::MAX).unwrap();
    assert!(queue.is_empty());
}

/// Receives the next bytes. An empty string means that the connection has ended.
async fn receive(connection: &mut Socket) -> String {
    connection.ready(Interest { read: true, write: false }).await.unwrap();
    let mut bytes = BytesMut::with_capacity(99);
    connection.try_read(&mut bytes).unwrap();
    String::from_utf8(bytes.to_vec()).unwrap()
}

async fn sleep(host: &SimHost, ms: u64) {
    host.sleep_until(host.mono().plus_ms(ms)).await;
}

/// Returns true if nothing arrives for an hour.
async fn is_silent(host: &SimHost, connection: &mut Socket) -> bool {
    tokio::select! { biased;
        _ = receive(connection) => false,
        () = sleep(host, HOUR_MS) => true,
    }
}

/// Starts two machines, with a delay of 10 ms from `a` to `b` and 5 ms back.
fn two_machines(world: &SimWorld, disk_of_b: &Arc<MemoryDisk>) -> (SimHost, SimHost) {
    let hosts = (world.start("a", Arc::default()), world.start("b", disk_of_b.clone()));
    world.set_delay_ms("a", "b", 10);
    world.set_delay_ms("b", "a", 5);
    hosts
}

/// Runs an echo server.
async fn serve(host: SimHost) {
    let _lock = host.disk().lock_file(Path::new("/lock")).unwrap();
    let mut listener = host.bind("", 9092).await.unwrap();
    listener.listen().unwrap();
    loop {
        let (mut connection, _) = listener.accept().await.unwrap();
        host.spawn("echo", async move {
            loop {
                let text = receive(&mut connection).await;
                if text.is_empty() {
                    return;
                }
                send(&mut connection, &text);
            }
        });
    }
}

async fn cut_and_heal(world: SimWorld) {
    let (a, b) = two_machines(&world, &Arc::default());
    let mut listener = b.bind("", 9092).await.unwrap();
    listener.listen().unwrap();
    let mut near = a.connect("b", 9092).await.unwrap();
    let (mut far, from) = listener.accept().await.unwrap();
    assert_eq!(from.ip(), a.ip());
    send(&mut near, "ask");
    assert_eq!(receive(&mut far).await, "ask");
    send(&mut far, "answer");
    // The data is still in flight when the link is cut.
    world.cut("b", "a");
    assert!(is_silent(&a, &mut near).await);
    send(&mut near, "again");
    assert_eq!(receive(&mut far).await, "again", "the other direction still works");
    send(&mut far, "!");
    world.heal("b", "a");
    assert_eq!(receive(&mut near).await, "answer!");
    drop(far);
    assert_eq!(receive(&mut near).await, "");
}

#[test]
fn data_is_delayed_and_a_cut_link_holds_it_until_it_heals() {
    let ((), trace) = run_world(1, cut_and_heal);
    let expected = "
       0 a starts
       0 b starts
       0 a -> b takes 10 ms
       0 b -> a takes 5 ms
       0 a connect 10.0.0.1:40001 -> 10.0.0.2:9092
      15 a 10.0.0.1:40001 -> 10.0.0.2:9092 sends 3 bytes
      25 b 10.0.0.1:40001 -> 10.0.0.2:9092 delivers 3 bytes
      25 b 10.0.0.2:9092 -> 10.0.0.1:40001 sends 6 bytes
      25 b -> a is cut
 3600025 a 10.0.0.1:40001 -> 10.0.0.2:9092 sends 5 bytes
 3600035 b 10.0.0.1:40001 -> 10.0.0.2:9092 delivers 5 bytes
 3600035 b 10.0.0.2:9092 -> 10.0.0.1:40001 sends 1 bytes
 3600035 b -> a is healed
 3600040 a 10.0.0.2:9092 -> 10.0.0.1:40001 delivers 6 bytes
 3600040 a 10.0.0.2:9092 -> 10.0.0.1:40001 delivers 1 bytes
 3600045 a 10.0.0.2:9092 -> 10.0.0.1:40001 has ended";
    assert_eq!(trace.join("\n"), expected.trim_start_matches('\n'));
}

/// A value that a task owns and that tries to write to the disk when it is dropped.
struct WritesOnDrop(SimHost);

impl Drop for WritesOnDrop {
    fn drop(&mut self) {
        assert!(self.0.disk().open(Path::new("/tidy"), OpenMode::Create).is_err());
    }
}

#[test]
fn a_kill_ends_tasks_and_connections_and_releases_the_disk() {
    run_world(1, |world| async move {
        let disk = Arc::default();
        let (a, b) = two_machines(&world, &disk);
        b.spawn("serve", serve(b.clone()));
        let mut connection = a.connect("b", 9092).await.unwrap();
        send(&mut connection, "ask");
        assert_eq!(receive(&mut connection).await, "ask");

        let held = Arc::new(());
        let owned = (WritesOnDrop(b.clone()), held.clone());
        b.spawn("waits", async move {
            std::future::pending::<()>().await;
            drop(owned);
        });
        sleep(&a, 1).await;
        b.kill();
        assert_eq!(Arc::strong_count(&held), 1, "the task is dropped immediately");
        let late = held.clone();
        b.spawn("late", async move { drop(late) });
        assert_eq!(Arc::strong_count(&held), 1, "a killed process starts no tasks");
        assert_eq!(receive(&mut connection).await, "");
        let refused = a.connect("b", 9092).await.err().unwrap();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);

        let next = world.start("b", disk);
        assert_eq!(next.ip(), b.ip());
        next.spawn("serve", serve(next.clone()));
        let mut connection = a.connect("b", 9092).await.unwrap();
        send(&mut connection, "ask");
        assert_eq!(receive(&mut connection).await, "ask");
    });
}

#[test]
fn a_task_may_kill_its_own_process() {
    run_world(1, |world| async move {
        let host = world.start("a", Arc::default());
        let held = Arc::new(());
        let task_held = held.clone();
        let task_host = host.clone();
        host.spawn("ends itself", async move {
            task_host.kill();
            std::future::pending::<()>().await;
            drop(task_held);
        });
        sleep(&host, 1).await;
        assert!(host.is_killed());
        assert_eq!(Arc::strong_count(&held), 1);
    });
}

#[test]
fn a_kill_ends_a_job_between_two_steps() {
    let first = Path::new("/first");
    let second = Path::new("/second");
    run_world_interleaved(1, |world| async move {
        let disk = Arc::new(MemoryDisk::default());
        disk.set_slow("/first", 100);
        let killed = world.start("a", disk.clone());
        let other = world.start("b", Arc::default());

        let task_host = killed.clone();
        killed.spawn("offloads", async move {
            let disk = task_host.disk();
            let job = move || {
                disk.open(first, OpenMode::Create)?.sync_all()?;
                disk.open(second, OpenMode::Create).map(drop)
            };
            let _ = task_host.offload(Pool::Flush, job).await;
        });

        sleep(&other, 50).await;
        killed.kill();
        assert!(other.offload(Pool::Flush, || true).await, "other machines keep running");
        sleep(&other, 100).await;
        assert!(disk.exists(first).unwrap() && !disk.exists(second).unwrap());
    });
}

#[test]
fn a_power_cut_is_silent_to_peers_and_keeps_synced_data() {
    run_world(1, |world| async move {
        let (a, b) = two_machines(&world, &Arc::default());
        b.spawn("serve", serve(b.clone()));
        let disk = b.disk();
        let file = disk.open(Path::new("/synced"), OpenMode::Create).unwrap();
        file.sync_all().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let mut connection = a.connect("b", 9092).await.unwrap();
        let surviving_disk = b.cut_power();
        send(&mut connection, "ask");
        assert!(is_silent(&a, &mut connection).await, "the connection is half-open");
        let unreachable = a.connect("b", 9092).await.err().unwrap();
        assert_eq!(unreachable.kind(), std::io::ErrorKind::TimedOut);

        let b = world.start("b", surviving_disk);
        assert!(b.disk().exists(Path::new("/synced")).unwrap());
        assert_eq!(receive(&mut connection).await, "", "the restarted machine resets the connection");
    });
}

#[test]
fn connecting_times_out_if_the_link_is_cut_in_either_direction() {
    run_world(1, |world| async move {
        let (a, b) = two_machines(&world, &Arc::default());
        b.spawn("serve", serve(b.clone()));
        for (from, to) in [("a", "b"), ("b", "a")] {
            world.cut(from, to);
            let began = a.mono();
            let error = a.connect("10.0.0.2", 9092).await.err().unwrap();
            assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);
            assert_eq!(a.mono().since_ms(began), CONNECT_MS_MAX);
            world.heal(from, to);
        }
        let mut connection = a.connect("10.0.0.2", 9092).await.unwrap();
        send(&mut connection, "ask");
        assert_eq!(receive(&mut connection).await, "ask");
    });
}

#[test]
fn time_passes_while_a_job_waits_and_a_kill_ends_it_between_two_steps() {
    let disk = Arc::new(MemoryDisk::default());
    let first = Path::new("/first");
    let second = Path::new("/second");
    disk.set_slow("/first", 100);
    run_interleaved(1, disk.clone(), |host| async move {
        let job_disk = host.disk();
        let job = host.offload(Pool::Flush, move || {
            job_disk.open(first, OpenMode::Create)?.sync_all()?;
            job_disk.open(second, OpenMode::Create).map(drop)
        });
        let halfway = host.mono().plus_ms(50);
        tokio::select! { biased;
            _ = job => panic!("the job should still be waiting for the slow disk"),
            () = host.sleep_until(halfway) => {}
        }
    });
    assert!(disk.exists(first).unwrap() && !disk.exists(second).unwrap());
}
