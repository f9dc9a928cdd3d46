//! Tests input that no well-behaved client sends. The broker must respond or close the connection, its memory
//! use must stay flat, and other clients must be unaffected.
//!
//! Each test starts its own broker and sends it bad input, while librdkafka produces records and reads them
//! back.

use klamm_e2e::clients::{self, Delivery};
use klamm_e2e::node::{self, Node};
use klamm_e2e::raw::{self, Batch, ByteWriter, Reply};
use klamm_e2e::skip;
use klamm_util::random::Rng;
use rdkafka::Message;
use rdkafka::producer::{BaseRecord, Producer};
use rdkafka::topic_partition_list::Offset;
use std::io::Write;
use std::net::{Shutdown, SocketAddr};

const MIB: u64 = 1024 * 1024;

/// How much bad input may increase the broker's peak memory. This allows for short-lived buffers, but is far
/// below the sizes that the inputs declare.
const GROWTH_BYTES_MAX: u64 = 96 * MIB;

/// Sends bad input to a new broker while a normal client uses it, and then checks the broker's memory use.
///
/// This never runs against an external broker, because random bytes that happen to form a valid request can
/// do lasting damage. Kafka ignores trailing bytes, so some of this input unregisters the broker.
fn with_bad_input(name: &str, growth_bytes_max: u64, send_bad_input: impl Fn(SocketAddr) + Sync) {
    if node::external_address().is_some() {
        return skip::report(name, "bad input is never sent to an external broker");
    }

    let broker = Node::start();
    let topic = clients::unique_topic("meanwhile");
    clients::create_topic(&broker.bootstrap(), &topic, 1, &[]);
    // Warm up first, so that the memory for normal work is not attributed to the bad input.
    let mut produced = produce_and_verify(&broker, &topic, 0);
    let before = broker.process_id().and_then(memory_bytes);

    std::thread::scope(|scope| {
        let sender = scope.spawn(|| send_bad_input(broker.address()));
        loop {
            let was_finished = sender.is_finished();
            produced = produce_and_verify(&broker, &topic, produced);
            if was_finished {
                break;
            }
        }
        if let Err(panic) = sender.join() {
            std::panic::resume_unwind(panic);
        }
    });

    let after = broker.process_id().and_then(memory_bytes);
    if let (Some((resident, _)), Some((_, peak))) = (before, after) {
        let grown = peak.saturating_sub(resident);
        assert!(grown < growth_bytes_max, "memory grew by {} MiB from {} MiB", grown / MIB, resident / MIB);
    }
    let output = broker.output();
    assert!(!output.contains("panicked at"), "the broker panicked:\n{output}");
}

/// Produces ten records, checks that exactly those are read back, and returns the new end offset.
fn produce_and_verify(broker: &Node, topic: &str, from: usize) -> usize {
    let producer = clients::producer(&broker.bootstrap(), &[]);
    for number in from..from + 10 {
        let value = format!("value {number}");
        let record: BaseRecord<'_, [u8], [u8], _> =
            BaseRecord::with_opaque_to(topic, Box::new(number)).partition(0).payload(value.as_bytes());
        clients::send(&producer, record);
    }
    clients::flush(&producer);
    let deliveries = producer.context().snapshot();
    assert!(deliveries.iter().all(|(_, d)| matches!(d, Delivery::Acknowledged(..))), "{deliveries:?}");
    let start = Offset::Offset(i64::try_from(from).unwrap());
    let records = clients::read_partition(&broker.bootstrap(), topic, 0, start);
    let values: Vec<_> = records.iter().map(|record| record.payload().unwrap_or_default().to_vec()).collect();
    let expected: Vec<_> = (from..from + 10).map(|number| format!("value {number}").into_bytes()).collect();
    assert_eq!(values, expected);
    from + 10
}

/// Returns the resident and peak resident memory of a process in bytes.
fn memory_bytes(process_id: u32) -> Option<(u64, u64)> {
    let resident = node::resident_bytes(process_id)?;
    Some((resident, node::resident_bytes_peak(process_id)?))
}

/// Sends `bytes`, shuts down the write side, and asserts that the broker responds or closes the connection.
fn assert_responds_or_closes(address: SocketAddr, bytes: &[u8], label: &str) -> Reply {
    let mut stream = raw::connect(address);
    raw::write(&mut stream, bytes);
    stream.shutdown(Shutdown::Write).ok();
    let reply = raw::read(&mut stream);
    assert_ne!(reply, Reply::TimedOut, "{label}: the broker neither responded nor closed the connection");
    reply
}

fn assert_closed(address: SocketAddr, bytes: &[u8], label: &str) {
    // The write side stays open, so the broker must close the connection on its own initiative.
    assert_eq!(raw::exchange(address, bytes), Reply::Closed, "{label}");
}

#[test]
#[ignore = "slow"]
fn random_bytes_do_not_harm_the_broker() {
    with_bad_input("random_bytes_do_not_harm_the_broker", GROWTH_BYTES_MAX, |address| {
        let mut rng = Rng::new(42);
        for round in 0..300 {
            let length = usize::try_from(rng.next_u64() % 4096).unwrap();
            let noise: Vec<u8> = (0..length).map(|_| rng.next_u64().to_le_bytes()[0]).collect();
            assert_responds_or_closes(address, &noise, &format!("noise {round}"));
            assert_responds_or_closes(address, &raw::framed(&noise), &format!("framed noise {round}"));
            // Prepend a plausible header, so that the random bytes reach a decoder.
            let key = i16::try_from(rng.next_u64() % 93).unwrap();
            let version = i16::try_from(rng.next_u64() % 19).unwrap();
            assert_responds_or_closes(
                address,
                &raw::request(key, version, round, &noise),
                &format!("api {key} v{version}"),
            );
        }
    });
}

#[test]
fn partial_frames_do_not_harm_the_broker() {
    with_bad_input("partial_frames_do_not_harm_the_broker", GROWTH_BYTES_MAX, |address| {
        let frame = raw::request(18, 0, 7, &[]);
        for length in 0..frame.len() {
            assert_responds_or_closes(address, &frame[..length], &format!("{length} bytes of a frame"));
        }
        assert!(
            matches!(raw::exchange(address, &frame), Reply::Frame(_)),
            "the complete frame should get a response"
        );
        // A frame that arrives one byte at a time also gets a response.
        let mut slow = raw::connect(address);
        for byte in &frame {
            raw::write(&mut slow, &[*byte]);
        }
        assert!(matches!(raw::read(&mut slow), Reply::Frame(_)));
    });
}

#[test]
#[ignore = "slow"]
fn invalid_frame_lengths_close_the_connection() {
    with_bad_input("invalid_frame_lengths_close_the_connection", GROWTH_BYTES_MAX, |address| {
        for length in [-1, i32::MIN, i32::MAX, i32::MAX - 4, 104_857_601] {
            assert_closed(address, &length.to_be_bytes(), &format!("a frame of {length} bytes"));
        }
        assert_responds_or_closes(address, &0_i32.to_be_bytes(), "an empty frame");
        // Many connections declare the largest allowed frame but never send it. The broker must not allocate
        // memory for it.
        let mut announced = Vec::new();
        for _ in 0..100 {
            let mut stream = raw::connect(address);
            raw::write(&mut stream, &104_857_600_i32.to_be_bytes());
            raw::write(&mut stream, &[0, 0, 0, 9, 0, 0, 0, 1]);
            announced.push(stream);
        }
        assert!(matches!(raw::exchange(address, &raw::request(18, 0, 7, &[])), Reply::Frame(_)));
    });
}

#[test]
#[ignore = "slow"]
fn unknown_apis_and_versions_are_rejected() {
    with_bad_input("unknown_apis_and_versions_are_rejected", GROWTH_BYTES_MAX, |address| {
        for key in [-1, 4, 93, 999, i16::MAX, i16::MIN] {
            assert_closed(address, &raw::request(key, 0, 7, &[]), &format!("api key {key}"));
        }
        for (key, version) in [(0, 99), (1, 99), (3, 99), (3, -1), (19, 99), (0, i16::MAX)] {
            assert_closed(address, &raw::request(key, version, 7, &[]), &format!("api {key} v{version}"));
        }

        // Only ApiVersions gets a response, in version 0, so that a newer client can learn the supported
        // versions.
        for version in [6, 99, i16::MAX] {
            let Reply::Frame(frame) = raw::exchange(address, &raw::request(18, version, 7, &[0xff; 40]))
            else {
                panic!("no response to ApiVersions v{version}")
            };
            assert_eq!(frame[..4], 7_i32.to_be_bytes(), "correlation id");
            assert_eq!(frame[4..6], 35_i16.to_be_bytes(), "UNSUPPORTED_VERSION");
            assert_eq!(
                frame[6..],
                [0, 0, 0, 1, 0, 18, 0, 0, 0, 5],
                "the response should list only ApiVersions, versions 0 to 5"
            );
        }
    });
}

/// Sends every version of every API with counts and lengths that no frame can hold.
#[test]
#[ignore = "slow"]
fn huge_counts_do_not_exhaust_memory() {
    with_bad_input("huge_counts_do_not_exhaust_memory", GROWTH_BYTES_MAX, |address| {
        let many = i32::MAX.to_be_bytes().repeat(16);
        let nested: Vec<u8> = [0, 0, 0, 1].repeat(4).into_iter().chain(many.iter().copied()).collect();
        let compact = [0xff, 0xff, 0xff, 0xff, 0x0f].repeat(16);
        let endless_varint = vec![0xff; 64];

        for key in 0..93 {
            for version in 0..19 {
                for (name, body) in
                    [("i32", &many), ("nested", &nested), ("compact", &compact), ("varint", &endless_varint)]
                {
                    let label = format!("api {key} v{version} {name}");
                    assert_responds_or_closes(address, &raw::request(key, version, 7, body), &label);
                    assert_responds_or_closes(address, &raw::flexible_request(key, version, 7, body), &label);
                }
            }
        }

        // Many small elements that expand when decoded: a million empty topic names in one Metadata request.
        let mut body = ByteWriter::default();
        body.i32(1_000_000);
        for _ in 0..1_000_000 {
            body.string("");
        }
        assert_responds_or_closes(address, &raw::request(3, 1, 7, &body.0), "a million empty topic names");
    });
}

#[test]
#[ignore = "slow"]
fn malformed_batches_are_rejected() {
    with_bad_input("malformed_batches_are_rejected", GROWTH_BYTES_MAX, |address| {
        let broker = address.to_string();
        let topic = clients::unique_topic("broken");
        clients::create_topic(&broker, &topic, 1, &[]);
        let good = Batch::with_one_record();
        let produce = |batch: &[u8]| match raw::exchange(address, &raw::produce_request(&topic, 7, batch)) {
            Reply::Frame(frame) => Some(raw::produce_result(&frame, &topic)),
            Reply::Closed => None,
            Reply::TimedOut => panic!("the broker neither responded nor closed the connection"),
        };
        assert_eq!(produce(&good.bytes()), Some((0, 0)), "the valid batch should be accepted");

        const CORRUPT_MESSAGE: i16 = 2;
        let wrong_crc = Batch { crc_error: 1, ..good.clone() };
        assert_eq!(produce(&wrong_crc.bytes()), Some((CORRUPT_MESSAGE, -1)));

        let broken = [
            ("a count that is too large", Batch { count: i32::MAX, ..good.clone() }),
            ("a negative count", Batch { count: -1, ..good.clone() }),
            ("no records", Batch { count: 0, ..good.clone() }),
            ("a last offset delta that is too large", Batch { last_offset_delta: i32::MAX, ..good.clone() }),
            ("magic 0", Batch { magic: 0, ..good.clone() }),
            ("magic 1", Batch { magic: 1, ..good.clone() }),
            ("magic 9", Batch { magic: 9, ..good.clone() }),
            ("a length that is too long", Batch { length_error: 1, ..good.clone() }),
            ("a length that is too short", Batch { length_error: -1, ..good.clone() }),
            ("a huge length", Batch { length_error: i32::MAX / 2, ..good.clone() }),
            ("a negative length", Batch { length_error: -1000, ..good.clone() }),
            ("the control flag", Batch { attributes: 0x20, ..good.clone() }),
            ("an unknown codec", Batch { attributes: 7, ..good.clone() }),
            ("invalid gzip data", Batch { attributes: 1, ..good.clone() }),
            ("invalid snappy data", Batch { attributes: 2, ..good.clone() }),
            ("invalid lz4 data", Batch { attributes: 3, ..good.clone() }),
            ("trailing bytes", Batch::new(vec![14, 0, 0, 0, 1, 2, b'x', 0, 0, 0])),
            ("a record of negative length", Batch::new(vec![1, 0, 0, 0, 1, 2, b'x', 0])),
            ("a value beyond the record", Batch::new(vec![14, 0, 0, 0, 1, 0x7e, b'x', 0])),
            ("half a record", Batch::new(vec![14, 0, 0])),
            ("a huge header count", Batch::new(vec![22, 0, 0, 0, 1, 2, b'x', 0xfe, 0xff, 0xff, 0xff, 0x0f])),
        ];
        for (label, batch) in &broken {
            let result = produce(&batch.bytes());
            assert!(
                result.is_none_or(|(error, _)| error != 0),
                "a batch with {label} was accepted: {result:?}"
            );
        }

        let twice = [good.bytes(), good.bytes()].concat();
        assert!(produce(&twice).is_none_or(|(error, _)| error != 0), "two batches in one partition");
        for length in 0..good.bytes().len() {
            let result = produce(&good.bytes()[..length]);
            assert!(result.is_none_or(|(error, _)| error != 0), "{length} bytes of a batch: {result:?}");
        }
        assert_eq!(produce(&good.bytes()), Some((0, 1)), "no malformed batch should have been appended");
    });
}

/// Sends up to half a gigabyte of zeros, compressed to half a megabyte or much less. The broker may accept or
/// reject the batch, but its memory use must stay flat.
#[test]
#[ignore = "slow"]
fn compression_bombs_do_not_exhaust_memory() {
    const EXPANDED_BYTES: usize = 512 * 1024 * 1024;
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    raw::write_record_of_zeros(&mut gzip, EXPANDED_BYTES / 4).expect("compress");
    let mut zstd = zstd::Encoder::new(Vec::new(), 1).expect("an encoder");
    raw::write_record_of_zeros(&mut zstd, EXPANDED_BYTES).expect("compress");
    let bombs = [(1, gzip.finish().expect("compress")), (4, zstd.finish().expect("compress"))];
    with_bad_input("compression_bombs_do_not_exhaust_memory", GROWTH_BYTES_MAX, |address| {
        let topic = clients::unique_topic("bombs");
        clients::create_topic(&address.to_string(), &topic, 1, &[]);
        std::thread::scope(|scope| {
            for (attributes, records) in bombs.iter().cycle().take(6) {
                let batch = Batch { attributes: *attributes, ..Batch::new(records.clone()) };
                // Zstandard requires Produce v7, which differs from v3 only in the response.
                let mut request = raw::produce_request(&topic, 7, &batch.bytes());
                request[7] = 7;
                scope.spawn(move || {
                    assert_responds_or_closes(address, &request, &format!("codec {attributes}"))
                });
            }
        });
    });
}

#[test]
#[ignore = "slow"]
fn ten_thousand_connections_are_served_with_bounded_memory() {
    const CONNECTIONS: u64 = 10_000;
    /// Each connection needs a task and its socket state, but no buffer.
    const BYTES_PER_CONNECTION_MAX: u64 = 12 * 1024;
    if !klamm_e2e::skip::require_linux("for enough ports, and to measure another process") {
        return;
    }

    let allowed = klamm_broker::host::process::raise_open_files_limit().unwrap().saturating_sub(1000);
    let count = CONNECTIONS.min(allowed);
    if count < CONNECTIONS {
        eprintln!(
            "using {count} connections instead of {CONNECTIONS} because of the hard limit on open files"
        );
    }

    with_bad_input(
        "ten_thousand_connections_are_served_with_bounded_memory",
        GROWTH_BYTES_MAX + count * BYTES_PER_CONNECTION_MAX,
        |address| {
            let mut connections = Vec::new();
            for number in 0..count {
                let mut stream = raw::connect(address);
                stream.write_all(&[0]).unwrap_or_else(|error| panic!("connection {number}: {error}"));
                connections.push(stream);
            }

            // A new connection gets a response while all the others are open.
            assert!(matches!(raw::exchange(address, &raw::request(18, 0, 7, &[])), Reply::Frame(_)));
            // The open connections are still served: completing a frame produces a response.
            let rest = &raw::request(18, 0, 7, &[])[1..];
            for stream in connections.iter_mut().step_by(500) {
                raw::write(stream, rest);
                assert!(matches!(raw::read(stream), Reply::Frame(_)));
            }
        },
    );
}
