//! Share groups with real clients, beside Kafka and in turn with it. The steps stand in `queues/`.
//!
//! `KLAMM_QUEUES_ON_KAFKA=1` has Kafka killed in Klamm's place; `KLAMM_QUEUES_KILLS=N` kills so often.

mod bad_input;

use crate::tenants::run;

#[test]
#[ignore = "interop: needs Java and Python"]
fn javas_share_consumer_is_told_the_same_as_by_kafka_and_queues_move_here_and_back() {
    run("queues/beside_kafka.py");
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn consumers_in_all_modes_work_off_a_queue_through_kills() {
    run("queues/kills.py");
}

#[test]
#[ignore = "interop: needs Java and Python"]
fn the_page_about_queues_does_what_it_says() {
    run("queues/page.py");
}
