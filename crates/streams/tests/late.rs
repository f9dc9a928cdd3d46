//! Tests the function and the topic that receive late records.

use std::sync::{Arc, Mutex};

use klamm_streams::testing::TestDriver;
use klamm_streams::*;

use crate::support::*;

#[test]
fn each_operator_reports_a_late_record_once_as_it_received_it() {
    let topology = topology(|b| {
        let input = b.stream::<String, i64>("in").map_values(|number| format!("#{number}"));
        let grouped = input.group_by_key();
        grouped.windowed_by(TimeWindows::of(ms(10))).count().stored("tumbling");
        grouped.windowed_by(TimeWindows::of(ms(200)).advance_by(ms(10))).count().stored("hopping");
        grouped.windowed_by(TimeWindows::of(ms(10)).grace(ms(100))).count().stored("patient");
        grouped.windowed_by(SlidingWindows::of(ms(10))).count().stored("sliding");
        grouped.windowed_by_sessions(SessionWindows::with_gap(ms(10))).count().stored("sessions");
        input.to_table().stored(Stored::named("versions").versioned(ms(10)));
        let other = b.stream::<String, i64>("other");
        input.join_stream(&other, JoinWindows::within(ms(10)), |_, _| 0_i64).stored("pairs").to("out");
    });
    let seen = Arc::new(Mutex::new(Vec::new()));
    let noted = seen.clone();
    let builder = TestDriver::builder(&topology).wall_clock(5_000).set("klamm.late.records.topic", "late");
    let builder = builder.on_late(move |late| {
        assert_eq!(late.decode().unwrap(), Record::new("a".to_owned(), "#2".to_owned(), 900));
        assert_eq!((late.time, late.origin.unwrap().offset), (1_000, 1));
        noted.lock().unwrap().push(format!("{}:{}", late.store, late.is_partial));
    });

    let mut driver = builder.build().unwrap();
    driver.input("in").at(1_000).send("a", 1_i64).unwrap();
    driver.input("in").at(900).send("a", 2_i64).unwrap();

    assert_eq!(
        seen.lock().unwrap().join(" "),
        "tumbling:false hopping:true sliding:false sessions:false versions:false pairs-this-join-store:false"
    );
    let written = driver.records::<String, String>("late").unwrap();
    assert_eq!(written.len(), 6);
    for record in written {
        assert_eq!((&*record.key, &*record.value, record.timestamp), ("a", "#2", 5_000));
        assert_eq!(record.headers.get("__streams.late.timestamp"), Some(&b"900"[..]));
    }
}

#[test]
fn a_missing_topic_for_late_records_fails_the_start() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting()).with("klamm.late.records.topic=late");
        assert!(
            matches!(application.try_start().await, Err(Error::MissingTopics(topics)) if topics == ["late"])
        );
    });
}
