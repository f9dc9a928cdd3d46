//! Tests retry backoff, scheduled records and `klamm group redrive` with real nodes and clients. The scenarios are the
//! scripts in `delays/`. `--long` raises the number of kills from 3 to 20.

use crate::backup::with_java;
use crate::connect::scenario;

#[test]
#[ignore = "interop: needs Python, Java and kcat"]
fn scheduled_records_and_retries_are_never_early_while_leaders_are_killed() {
    scenario("delays/kills.py", with_java);
}

#[test]
#[ignore = "interop: needs Python and Java"]
fn kafka_opens_a_directory_with_waiting_and_scheduled_records() {
    scenario("delays/to_kafka.py", with_java);
}

#[test]
#[ignore = "interop: needs Python and Java"]
fn standbys_and_restores_deliver_each_scheduled_record_once() {
    scenario("delays/copies.py", with_java);
}

#[test]
#[ignore = "interop: needs Python and Java"]
fn dead_letters_are_sent_back_once_across_interruptions() {
    scenario("delays/redrive.py", with_java);
}
