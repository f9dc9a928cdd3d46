//! Checks that the code which a new user writes first compiles and works.

use klamm_streams::testing::TestDriver;
use klamm_streams::*;
use serde::{Deserialize, Serialize};

use crate::support::{ms, simulate, topology};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Order {
    placed_at: i64,
}

#[test]
fn the_fields_of_json_can_be_read_and_set() {
    let topology = topology(|b| {
        let orders = b.stream::<String, Json<Order>>("in").filter(|_, order| order.placed_at > 0);
        let latest = orders.group_by_key().aggregate(Json::<Order>::default, |_, order, mut latest| {
            latest.placed_at = latest.placed_at.max(order.placed_at);
            latest
        });
        latest.map_values(|order| order.placed_at).to_stream().to("out");
    });
    let mut driver = TestDriver::new(&topology).unwrap();

    for placed_at in [0, 7, 3] {
        driver.input("in").send("k", Json(Order { placed_at })).unwrap();
    }
    assert_eq!(driver.values::<i64>("out").unwrap(), [7, 7]);
}

#[test]
fn a_tuple_can_be_an_aggregate_and_a_key() {
    let topology = topology(|b| {
        let grouped = b.stream::<String, f64>("in").group_by(|key, _| (key.clone(), None::<i64>, true));
        let totals = grouped.aggregate(|| (0.0, 0), |_, value, (sum, count)| (sum + value, count + 1));
        totals.stored("totals");
    });
    let mut driver = TestDriver::new(&topology).unwrap();
    for value in [1.5, 2.0] {
        driver.input("in").send("k", value).unwrap();
        driver.crash().unwrap();
    }

    let key = b"\0\0\0\x01k\xff\xff\xff\xff\0\0\0\x01\x01".to_vec();
    assert_eq!(driver.rows::<Vec<u8>, (f64, i32)>("totals").unwrap(), [(key, (3.5, 2))]);
    assert!(driver.rows::<(String, ()), ()>("totals").is_err());
    assert!(driver.rows::<(), (f64, i32, ())>("totals").is_err());
}

#[test]
fn a_timestamp_extractor_needs_no_type_arguments() {
    let topology = topology(|b| {
        b.stream::<String, Json<Order>>("stream")
            .timestamps(|order, _| Some(order.value.placed_at))
            .to("out");
        let table =
            b.table::<String, Json<Order>>("table").timestamps(|order, _| Some(order.value.placed_at));
        table.to_stream().to("out");
    });
    let mut driver = TestDriver::new(&topology).unwrap();

    driver.input("stream").at(9).send("k", Json(Order { placed_at: 1 })).unwrap();
    driver.input("table").at(9).send("k", Json(Order { placed_at: 2 })).unwrap();
    driver.input("table").at(9).send("k", ()).unwrap();

    let records = driver.records::<(), ()>("out").unwrap();
    assert_eq!(Vec::from_iter(records.iter().map(|record| record.timestamp)), [1, 2, 9]);
}

#[test]
fn a_timestamp_extractor_after_another_operator_is_refused() {
    let builder = StreamsBuilder::new();
    builder.stream::<i64, i64>("in").repartition().timestamps(|record, _| Some(record.value)).to("out");
    assert!(builder.build().unwrap_err().to_string().contains("call `timestamps` directly"));
}

#[test]
fn the_stream_of_a_table_can_drop_its_deletions() {
    let topology =
        topology(|b| _ = b.table::<String, i64>("in").to_stream().filter_map_values(|_, row| row).to("out"));
    let mut driver = TestDriver::new(&topology).unwrap();

    for value in [Some(1_i64), None, Some(2)] {
        driver.input("in").send("k", value).unwrap();
    }
    assert_eq!(driver.values::<i64>("out").unwrap(), [1, 2]);
}

#[test]
fn a_spawned_task_can_build_a_topology_and_start_it() {
    simulate(1, async |cluster| {
        let directory = tempfile::tempdir().unwrap();
        let bootstrap = Bootstrap::from(&cluster);
        let task = tokio::spawn(async move {
            let builder = StreamsBuilder::new();
            let stream = builder.stream::<String, i64>("in");
            let grouped = stream.group_by_key();
            let table = grouped.count();
            let _others = (
                stream.split(),
                stream.join_stream(&stream, JoinWindows::within(ms(1)), |_, _| ()),
                grouped.cogroup(|_, value, sum: i64| sum + value),
                grouped.windowed_by(TimeWindows::of(ms(1))),
                grouped.windowed_by_sessions(SessionWindows::with_gap(ms(1))),
                table.group_by(|_, count| (*count, *count)),
                builder.global_table::<String, i64>("out"),
            );

            let connector = Streams::builder(bootstrap, "app", builder.build().unwrap());
            let streams = connector.set("state.dir", directory.path().display()).start().await?;
            streams.close().await
        });
        task.await.unwrap().unwrap();
    });
}
