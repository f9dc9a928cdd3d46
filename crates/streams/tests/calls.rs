//! Tests the asynchronous operators against a broker, in virtual time.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use klamm_client::{Producer, Record as ClientRecord, Retry};
use klamm_streams::*;
use klamm_testing::Cluster;
use tokio::time::Instant;

use crate::support::*;

async fn values(cluster: &Cluster, topic: &str) -> Vec<String> {
    read(cluster, topic).await.iter().map(|record| record.decode().unwrap()).collect()
}

#[test]
fn calls_overlap_except_for_one_key_and_results_keep_their_order() {
    simulate(1, async |cluster| {
        let running = Arc::new(Mutex::new((BTreeSet::new(), 0)));
        let observed = running.clone();
        let starts = Arc::new(Mutex::new(Vec::new()));
        let observed_starts = starts.clone();
        let call = move |key: String, value: String| {
            let running = running.clone();
            starts.lock().unwrap().push(Instant::now());
            async move {
                assert!(running.lock().unwrap().0.insert(key.clone()), "two calls for {key}");
                sleep(ms(5 + value.parse::<u64>()? * 7 % 11)).await;
                let (keys, highest) = &mut *running.lock().unwrap();
                *highest = keys.len().max(*highest);
                keys.remove(&key);
                Ok((key, value))
            }
        };
        let topology = topology(|b| _ = b.stream("in").map_async(Calls::at_most(64), call).to("out"));

        let key = |number: u32| if number % 100 < 2 { 0 } else { number };
        send(&cluster, "in", (0..2_000).map(|number| (key(number).to_string(), number.to_string()))).await;
        let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
        let instance = application.start().await;
        instance.running().await.unwrap();
        until("the results", async || read(&cluster, "out").await.len() == 2_000).await;

        let starts = observed_starts.lock().unwrap().clone();
        let elapsed = starts[1_999] - starts[0];
        assert!(elapsed < ms(1_000), "blocking calls would take 20 s, and these took {elapsed:?}");
        assert_eq!(
            values(&cluster, "out").await,
            Vec::from_iter((0..2_000).map(|number| number.to_string()))
        );
        assert_eq!(observed.lock().unwrap().1, 64);
    });
}

#[test]
fn the_output_of_two_stages_with_a_join_equals_that_of_blocking_calls() {
    let run = |is_async: bool| {
        let output = Mutex::new(Vec::new());
        simulate(1, async |cluster| {
            create_topics(&cluster, &[("table", 1)]).await;
            let topology = topology(|b| {
                let table = b.table::<String, String>("table");
                let input = b.stream::<String, String>("in");
                let joined =
                    called(input, is_async).left_join(&table, |value, row| format!("{value} {row:?}"));
                let sums = joined
                    .group_by_key()
                    .reduce(|_, value| value.clone())
                    .stored(Stored::named("s").without_cache());
                called(sums.to_stream().map_values(Option::unwrap), is_async).merge(&input).to("out");
            });

            let producer = Producer::connect(&cluster).await.unwrap();
            let start = cluster.runtime().wall().0;
            for number in 0..300 {
                let record = ClientRecord::to(if number % 3 == 0 { "table" } else { "in" })
                    .key(format!("k{}", number % 20));
                producer.enqueue(record.value(number.to_string()).timestamp(start + number)).await.unwrap();
            }
            producer.flush().await.unwrap();

            let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
            let _instance = application.start().await;
            until("the results", async || read(&cluster, "out").await.len() == 400).await;
            *output.lock().unwrap() = values(&cluster, "out").await;
        });
        output.into_inner().unwrap()
    };

    assert_eq!(run(true), run(false));
}

/// Appends a mark to each value, with or without a call whose duration depends on the value.
fn called(stream: Stream<'_, String, String>, is_async: bool) -> Stream<'_, String, String> {
    if !is_async {
        return stream.map_values(|value| value + "!");
    }
    stream.map_values_async(Calls::at_most(8), async |value: String| {
        sleep(ms(value.bytes().map(u64::from).sum::<u64>() % 13)).await;
        Ok(value + "!")
    })
}

#[test]
fn a_call_that_hangs_panics_or_keeps_failing_fails_only_its_record() {
    simulate(1, async |cluster| {
        create_topics(&cluster, &[("dead", 1)]).await;
        let attempts = Arc::new(AtomicU32::new(0));
        let call = move |value: String| {
            let attempts = attempts.clone();
            async move {
                match &*value {
                    "hangs" => std::future::pending().await,
                    "panics" => panic!("on purpose"),
                    "fails" => Err("refused".into()),
                    "recovers" if attempts.fetch_add(1, Relaxed) < 2 => Err("not yet".into()),
                    _ => Ok(value),
                }
            }
        };
        let calls = Calls::at_most(4).timeout(ms(2_000)).retry(Retry::exponential(3));
        let topology =
            topology(|b| _ = b.stream::<String, String>("in").map_values_async(calls, call).to("out"));
        let inputs = ["first", "hangs", "panics", "fails", "recovers", "last"];
        send(&cluster, "in", inputs.map(|value| (value, value))).await;

        let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
        let error = application.start().await.stopped().await.unwrap_err().to_string();
        assert!(error.contains("offset 1: the call did not finish within 2000 ms"), "{error}");

        let application = application
            .with("processing.exception.handler=continue errors.dead.letter.queue.topic.name=dead");
        let instance = application.start().await;
        instance.running().await.unwrap();
        sleep(ms(2_500)).await;
        assert_eq!(values(&cluster, "out").await, ["first", "recovers", "last"]);
        assert_eq!(values(&cluster, "dead").await, ["hangs", "panics", "fails"]);
        assert_eq!(instance.metric("failed-commit-total"), 0);

        let error =
            application.with("transaction.timeout.ms=6000").try_start().await.err().unwrap().to_string();
        assert!(error.contains("must be more than the 6000 ms"), "{error}");
    });
}

#[test]
#[ignore = "slow"]
fn a_table_before_the_calls_does_not_release_its_updates_in_a_commit() {
    simulate(1, async |cluster| {
        let call = async |count: Option<i64>| {
            sleep(ms(100)).await;
            Ok(count)
        };
        let calls = Calls::at_most(4).timeout(ms(200));
        let topology = topology(|b| {
            let counts = b.stream::<String, String>("in").group_by_key().count();
            counts.to_stream().map_values_async(calls, call).to("out");
        });
        // These calls take 25 seconds in all, which no transaction may last.
        send_keys(&cluster, 0..1_000).await;
        let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
        let instance = application.start().await;
        until("the first commit", async || instance.metric("commit-total") > 0).await;
        assert!(read(&cluster, "out").await.len() < 100);
        until("the results", async || read(&cluster, "out").await.len() == 1_000).await;
        assert_eq!(instance.metric("failed-commit-total"), 0);
    });
}

/// Passes its input on, and adds a record every 10 ms.
struct Ticker;

impl Processor<String, String> for Ticker {
    type Key = String;
    type Value = String;

    fn init(&mut self, context: &mut Context<'_, '_, String, String>) -> Result<(), BoxError> {
        context.schedule(ms(10), Clock::Wall);
        Ok(())
    }

    fn process(
        &mut self,
        record: Record<String, String>,
        context: &mut Context<'_, '_, String, String>,
    ) -> Result<(), BoxError> {
        context.forward(record);
        Ok(())
    }

    fn punctuate(
        &mut self,
        _: Schedule,
        timestamp: i64,
        context: &mut Context<'_, '_, String, String>,
    ) -> Result<(), BoxError> {
        let headers = Headers::default();
        context.forward(Record { key: timestamp.to_string(), value: "tick".to_owned(), timestamp, headers });
        Ok(())
    }
}

#[test]
fn punctuations_and_input_take_turns_when_the_calls_cannot_keep_up() {
    simulate(1, async |cluster| {
        let call = async |value: String| {
            sleep(ms(100)).await;
            Ok(value)
        };
        let topology = topology(|b| {
            b.stream("in").process(|| Ticker, &[]).map_values_async(Calls::at_most(1), call).to("out");
        });
        send_keys(&cluster, 0..1_000).await;
        let application = Application::new(&cluster, topology).with("commit.interval.ms=5000");
        let instance = application.start().await;
        instance.running().await.unwrap();
        sleep(ms(20_000)).await;
        let values = values(&cluster, "out").await;
        let tick_count = values.iter().filter(|value| *value == "tick").count();
        assert!(tick_count > 70 && values.len() - tick_count > 70, "{tick_count} of {}", values.len());
    });
}
