//! The cluster on real sockets, blocking calls, and what a record allocates.

use klamm_client::blocking::Wait;

use crate::stage::*;

#[test]
fn what_was_acknowledged_is_there_after_each_fault() {
    let cluster = Cluster::start().wait();
    let producer = Producer::connect(cluster.address()).wait().unwrap();
    for number in 0..3_i64 {
        producer.send(Record::to("t").value(number)).wait().unwrap();
        if number == 0 {
            cluster.kill(1)
        } else {
            cluster.cut_power(1)
        }
        assert!(Producer::connect(cluster.address()).wait().is_err());
        cluster.restart(1).wait();
    }
    cluster.cut_connections();
    assert_eq!(numbers_in(&cluster, "t").wait_for(ms(60_000)), Some(vec![0, 1, 2]));
}

#[test]
fn a_record_costs_no_allocation_on_its_way_in_or_out() {
    let cluster = Cluster::start().wait();
    let producer = Producer::connect(with(&cluster, "batch.size=1000000 linger.ms=60000")).wait().unwrap();
    let enqueue = |count: i64| {
        let all = async {
            for number in 0..count {
                producer
                    .enqueue(Record::to("t").key(number).value("text").headers(&[(b"h", None)]))
                    .await
                    .unwrap();
            }
        };
        all.wait();
    };
    enqueue(2_000);
    producer.flush().wait().unwrap();
    enqueue(1);
    // A runtime built for debugging boxes the future that it is to wait for.
    let count = |records| allocation_counter::measure(|| enqueue(records)).count_total;
    assert_eq!(count(1_000), count(0));
    let records = member(&cluster, "range").connect().wait().unwrap().poll().wait().unwrap().unwrap();
    let read = || {
        assert_eq!(
            records.iter().filter(|it| it.decode() == Ok("text") && it.headers().count() == 1).count(),
            500
        )
    };
    assert_eq!(allocation_counter::measure(read).count_total, 0);
    assert!(allocation_counter::measure(|| drop(records.iter().next().unwrap().detach())).count_total > 0);
}

#[test]
fn the_examples_of_the_first_page_run() {
    let examples =
        include_str!("../../client/README.md").split("```").filter_map(|block| block.split_once("async fn"));
    assert_eq!(
        Vec::from_iter(examples.map(|(_, code)| include_str!("../examples/tour.rs").contains(code))),
        [true; 6]
    );
    crate::tour::main().unwrap();
}
