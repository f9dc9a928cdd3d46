//! Damage in the store, and pruning.

use std::sync::atomic::Ordering;

use klamm_backup::{CreateOptions, RestoreOptions};

use crate::fixture::{assert_fails, everything, named, simulate};

#[test]
fn a_changed_object_is_named_and_none_of_it_is_restored() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.back_up().await;
        let key = &fixture.store.keys("data/")[0];
        // A batch's own CRC does not cover its leader epoch.
        fixture.store.edit(key, |bytes| bytes[15] ^= 1);

        assert!(fixture.faults().await[0].contains(key));
        assert_fails(fixture.restore(named("copy")).await, &format!("{key} has been changed"));
        assert_eq!(fixture.read("copy", 0).await.offsets, 0..0);

        fixture.back_up_with(fixture.job(), CreateOptions { is_full: true, ..everything() }).await.unwrap();
        fixture.prune(1).await.unwrap();
        assert_eq!(fixture.faults().await, [""; 0]);
    });
}

#[test]
fn a_missing_object_stops_restore_and_prune_and_is_copied_again() {
    simulate(async |fixture| {
        for number in 0..2 {
            fixture.produce(0, number..number + 1).await;
            fixture.back_up().await;
        }
        let key = &fixture.store.keys("data/")[1];
        fixture.store.objects().remove(key);

        assert_fails(fixture.restore(named("copy")).await, &format!("{key} is missing"));
        assert!(!fixture.admin.list_topics().await.unwrap().contains_key("copy"));
        assert_fails(fixture.prune(1).await, "the newest backup is damaged");

        fixture.back_up().await;
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn no_command_works_on_a_later_format() {
    simulate(async |fixture| {
        fixture.back_up().await;
        let key = &fixture.store.keys("backups/")[0];
        fixture.store.edit(key, |bytes| *bytes = b"{\"format\":3}\n".to_vec());

        let expected = format!("{key} has format 3");
        assert_fails(fixture.back_up_with(fixture.job(), everything()).await, &expected);
        assert_fails(fixture.restore(named("copy")).await, &expected);
        assert_fails(fixture.prune(1).await, &expected);
    });
}

#[test]
fn prune_removes_exactly_what_no_kept_backup_needs() {
    simulate(async |fixture| {
        for number in 0..4 {
            fixture.produce(0, number..number + 1).await;
            fixture.delete_before((number - 1).max(0)).await;
            fixture.back_up().await;
        }
        fixture.store.edit("data/t/0/notes.txt", |_| {});
        let before = fixture.store.keys("data/");
        fixture.store.edit("data/t/0/00000000000000000009.0123456789abcdef.log.tmp", |_| {});

        assert_eq!(fixture.prune(2).await.unwrap().backups.len(), 2);
        assert_eq!(fixture.store.keys("data/"), before[1..]);
        assert_eq!(fixture.faults().await, [""; 0]);
    });
}

#[test]
fn prune_spares_a_running_backup_and_the_progress_of_a_killed_one() {
    simulate(async |fixture| {
        fixture.back_up().await;
        fixture.produce(0, 0..1).await;
        fixture.produce(1, 0..20).await;
        let refused = async { assert_fails(fixture.prune(1).await, "`klamm backup create` is working") };
        assert!(fixture.kill_after(9_000, fixture.back_up_during(refused)).await.is_none());

        fixture.sleep(300_000).await;
        fixture.prune(1).await.unwrap();
        assert_eq!(["data/", "runs/", "leases/"].map(|folder| fixture.store.keys(folder).len()), [1, 1, 0]);
    });
}

#[test]
fn a_run_that_has_lost_an_object_does_not_become_a_backup() {
    simulate(async |fixture| {
        fixture.produce(0, 0..1).await;
        fixture.back_up().await;
        fixture.produce(0, 1..10).await;

        let lose = async { fixture.store.objects().retain(|key, _| !key.starts_with("data/")) };
        assert_fails(fixture.back_up_during(lose).await, "is missing");
        assert_eq!(fixture.store.keys("backups/").len(), 1);
    });
}

#[test]
fn a_damaged_object_costs_only_its_own_offsets() {
    simulate(async |fixture| {
        for first in [0, 2, 4] {
            fixture.produce(0, first..first + 2).await;
            fixture.back_up().await;
        }
        let keys = fixture.store.keys("data/");
        fixture.store.edit(&keys[0], |bytes| bytes[99] ^= 1);
        fixture.store.objects().remove(&keys[2]);

        assert_fails(fixture.restore(named("copy")).await, "add --accept-missing");
        let notes = fixture
            .restore(RestoreOptions { accepts_missing: true, ..named("copy") })
            .await
            .unwrap()
            .notes
            .concat();
        assert!(notes.contains("offsets 0 to 1") && notes.contains("offsets 4 to 5"), "{notes}");
        let copy = fixture.read("copy", 0).await;
        assert_eq!((copy.offsets, &copy.records[..]), (0..6, &fixture.read("t", 0).await.records[2..4]));
    });
}

#[test]
fn a_long_run_succeeds_in_a_write_once_bucket() {
    simulate(async |fixture| {
        fixture.store.is_write_once.store(true, Ordering::Relaxed);
        fixture.produce(0, 0..1).await;
        fixture.produce(1, 0..2).await;
        let mut job = fixture.job();
        job.bytes_per_second_max = 300.try_into().ok();
        fixture.back_up_with(job, everything()).await.unwrap();

        assert_eq!(fixture.back_up().await.summary.read_bytes, 0);
        fixture.assert_restores_equally().await;
    });
}
