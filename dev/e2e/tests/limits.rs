//! Tests that one user cannot take the broker down with any well-formed requests.
//!
//! `--seeds N` runs the property test with N seeds instead of one.

pub mod defaults;
mod generator;
mod users;

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use klamm_e2e::clients::{self, Delivery};
use klamm_e2e::node::{self, Node, Options};
use klamm_e2e::raw::{self, Reply, send_request};
use klamm_e2e::skip;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::{self, *};
use klamm_protocol::records::{BatchBuilder, Codec};
use klamm_protocol::wire::{Request, encode_request};
use klamm_util::random::Rng;
use rdkafka::producer::{BaseRecord, Producer};
use rustix::process::Resource;
use tempfile::TempDir;

use self::generator::{KNOWN_NAME, Shape};
use crate::authorization::request;
use crate::shell::{AUTHORIZER, PLAIN};

/// The memory budget for requests, and also the budget for one response.
const BUDGET_BYTES: usize = 4 << 20;
/// How far the broker's peak memory may exceed its initial memory, in budgets: two for requests, four for
/// responses, three for the untracked 256 KiB of each of 50 connections, and three for created state and
/// memory that the allocator retains.
const PEAK_BUDGETS_MAX: u64 = 12;
/// How much more address space the broker may use after startup, as in a container.
const SPARE_BYTES: u64 = 1 << 30;

#[cfg(target_os = "linux")]
fn set_limit(process_id: u32, resource: Resource, limit: u64) {
    use rustix::process::{Pid, Rlimit, prlimit};
    let limit = Rlimit { current: Some(limit), maximum: Some(limit) };
    prlimit(Pid::from_raw(process_id as i32), resource, limit).expect("set the limit");
}

#[cfg(not(target_os = "linux"))]
fn set_limit(_process_id: u32, _resource: Resource, _limit: u64) {
    unreachable!("only Linux can limit another process")
}

/// A broker with a memory cap. `ann` and `cy` are super users, and `bob` has no permissions.
struct CappedBroker {
    broker: Node,
    start_bytes: u64,
    _folder: TempDir,
}

impl CappedBroker {
    fn start() -> Option<Self> {
        if !skip::require_linux("to limit and measure another process") {
            return None;
        }

        let folder = node::temp_dir();
        let mut options = Options::new(&folder.path().join("data"))
            .set("listeners", "SASL_PLAINTEXT://127.0.0.1:0")
            .set("sasl.enabled.mechanisms", "PLAIN")
            .set(
                "listener.name.sasl_plaintext.plain.sasl.jaas.config",
                format!("{PLAIN} required user_ann=pw user_bob=pw user_cy=pw;"),
            )
            .set("authorizer.class.name", AUTHORIZER)
            .set("super.users", "User:ann;User:cy")
            .set("delegation.token.secret.key", "secret")
            .set("auto.create.topics.enable", false)
            .set("klamm.durability", "page_cache")
            .set("group.min.session.timeout.ms", 1)
            .set("group.initial.rebalance.delay.ms", 0);
        for key in ["socket.request.max.bytes", "queued.max.request.bytes", "klamm.response.max.bytes"] {
            options = options.set(key, BUDGET_BYTES);
        }

        // The broker has two arenas for each core. Each retains memory and reserves address space, which the limits here
        // would otherwise have to allow for.
        let mut command = options.command();
        command.env("MALLOC_ARENA_MAX", "4");

        let mut capped = Self { broker: Node::from_command(command), start_bytes: 0, _folder: folder };
        capped.ensure_topic("ordinary", 1);
        for key_type in 0..=2 {
            let find = request! { find_coordinator::FindCoordinatorRequest {
                key_type = key_type, coordinator_keys = vec![KNOWN_NAME.into()]
            }};
            send_request(&mut capped.connect("ann"), &find, 6).expect("a response");
        }

        let pid = capped.broker.process_id().expect("the broker is a child process");
        let cap = node::address_space_bytes(pid).expect("the broker is running") + SPARE_BYTES;
        set_limit(pid, Resource::As, cap);
        capped.start_bytes = node::resident_bytes(pid).expect("the broker is running");
        Some(capped)
    }

    fn connect(&self, user: &str) -> TcpStream {
        raw::authenticate(self.broker.address(), user, "pw").expect("authenticate")
    }

    /// Creates a topic unless it exists, and returns its ID.
    fn ensure_topic(&self, name: &'static str, partition_count: i32) -> Uuid {
        let mut stream = self.connect("ann");
        let create = request! { create_topics::CreateTopicsRequest {
            topics [name = name.into(), num_partitions = partition_count, replication_factor = 1]
        }};
        send_request(&mut stream, &create, 7).expect("a response");
        let metadata_request = request! { metadata::MetadataRequest { topics [name = Some(name.into())] }};
        send_request(&mut stream, &metadata_request, 12).expect("a response").topics[0].topic_id
    }

    /// Returns how far the peak memory is above the initial memory, in budgets.
    fn peak_budgets(&self) -> f64 {
        let peak_bytes =
            self.broker.process_id().and_then(node::resident_bytes_peak).expect("the broker is up");
        peak_bytes.saturating_sub(self.start_bytes) as f64 / BUDGET_BYTES as f64
    }

    /// Runs `work` while librdkafka produces as another user, and checks that every record is acknowledged.
    fn with_ordinary_client(&self, work: impl FnOnce()) {
        const RECORD_INTERVAL: Duration = Duration::from_millis(50);
        let settings = [
            ("security.protocol", "SASL_PLAINTEXT"),
            ("sasl.mechanism", "PLAIN"),
            ("sasl.username", "cy"),
            ("sasl.password", "pw"),
            ("linger.ms", "0"),
        ];
        let producer = clients::producer(&self.broker.bootstrap(), &settings);
        let produce = || {
            let record: BaseRecord<'_, [u8], [u8], _> = BaseRecord::with_opaque_to("ordinary", Box::new(0));
            clients::send(&producer, record.payload(b"x"));
            clients::flush(&producer);
            let deliveries = producer.context().take();
            assert!(matches!(deliveries[..], [(_, Delivery::Acknowledged(..))]), "{deliveries:?}");
        };

        std::thread::scope(|scope| {
            // The channel closes when `work` returns or panics.
            let (_working, done) = mpsc::channel::<()>();
            scope.spawn(move || {
                produce();
                while done.recv_timeout(RECORD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    produce();
                }
                produce();
            });
            work();
        });

        let output = self.broker.output();
        let errors =
            Vec::from_iter(output.lines().filter(|line| line.contains("ERROR") || line.contains("panicked")));
        assert!(errors.is_empty(), "{:.2000}", errors.join("\n"));
        println!("the peak was {:.1} budgets above the start", self.peak_budgets());
    }

    /// Sends a generated request in every version of `R`. For each request within the limit, returns whether
    /// it got a response.
    fn try_all_versions<R: Request>(&self, rng: &mut Rng, served: &[i16]) -> Vec<bool> {
        let mut responded = Vec::new();
        // The SASL APIs are valid only during authentication, and would close the connection.
        let is_sasl = [ApiKey::SaslHandshake, ApiKey::SaslAuthenticate].contains(&R::API_KEY);
        if is_sasl || !served.contains(&R::API_KEY.code()) {
            return responded;
        }

        for version in R::API_KEY.versions().filter(|version| R::VERSIONS.contains(version)) {
            let (shape, is_within) =
                Shape::random::<R>(rng, version, self.ensure_topic(KNOWN_NAME, 50), BUDGET_BYTES);
            let client_id = "c".repeat(if shape.long_strings % 2 == 1 { i16::MAX as usize } else { 1 });
            let frame =
                encode_request(&shape.request::<R>(version), version, 1, Some(&client_id)).expect(R::NAME);

            for user in ["bob", "ann"] {
                let label = format!("{} version {version} by {user}, {shape:?}", R::NAME);
                let mut stream = self.connect(user);
                raw::write(&mut stream, &frame);
                let reply = raw::read(&mut stream);
                responded.extend(is_within.then_some(reply != Reply::Closed));
                match reply {
                    Reply::Frame(_) => {
                        assert!(is_within, "{label}: got a response although the request exceeds the limit")
                    }
                    Reply::Closed => {}
                    Reply::TimedOut => panic!("{label}: no response"),
                }
                assert!(
                    self.peak_budgets() <= PEAK_BUDGETS_MAX as f64,
                    "{label}: {} budgets",
                    self.peak_budgets()
                );
            }
        }
        responded
    }
}

#[test]
#[ignore = "slow"]
fn no_request_of_any_api_or_version_takes_more_than_its_budget() {
    for seed in klamm_long_runs::seeds(0..1) {
        println!("seed {seed}");
        let Some(capped) = CappedBroker::start() else { return };
        let versions =
            send_request(&mut capped.connect("ann"), &api_versions::ApiVersionsRequest::default(), 0);
        let served = Vec::from_iter(versions.expect("a response").api_keys.iter().map(|api| api.api_key));
        let mut rng = Rng::new(seed);
        capped.with_ordinary_client(|| {
            let mut responded = Vec::new();
            macro_rules! try_all {
                ($(($api:ident, $module:ident, $request:ident, $response:ident))*) => {
                    $(responded.extend(capped.try_all_versions::<messages::$module::$request>(&mut rng, &served));)*
                };
            }
            klamm_protocol::for_each_api!(try_all);
            // Some requests are invalid in a way that closes the connection, such as a negative cursor.
            let response_count = responded.iter().filter(|got_response| **got_response).count();
            println!("{response_count} of {} requests within the limit got a response", responded.len());
            assert!(response_count * 10 > responded.len() * 9);
        });
    }
}

#[test]
#[ignore = "slow"]
fn connections_do_not_retain_decompression_buffers() {
    let Some(capped) = CappedBroker::start() else { return };
    let mut builder = BatchBuilder::new().codec(Codec::Gzip);
    builder.push(0, None, Some(&vec![0; 500_000]), &[]);
    let request = request! { produce::ProduceRequest {
        acks = 1, topic_data [name = "ordinary".into(), partition_data [records = Some(builder.build().into())]]
    }};
    let mut streams = Vec::from_iter((0..150).map(|_| capped.connect("ann")));
    for stream in &mut streams {
        assert_eq!(
            send_request(stream, &request, 9).expect("a response").responses[0].partition_responses[0]
                .error_code,
            0
        );
    }
    assert!(capped.peak_budgets() < 3.0, "{} budgets", capped.peak_budgets());
}

/// Each response is about a megabyte, and the socket buffers hold only a few of them.
#[test]
#[ignore = "slow"]
fn unread_responses_stay_within_the_budget() {
    let Some(capped) = CappedBroker::start() else { return };
    let names = (0..30).map(|index| format!("{index:032000}").into());
    let request = delete_groups::DeleteGroupsRequest { groups_names: names.collect() };
    let frame = encode_request(&request, 2, 1, None).unwrap();
    capped.with_ordinary_client(|| {
        let flood = || {
            let mut stream = capped.connect("bob");
            stream.set_write_timeout(Some(std::time::Duration::from_secs(3))).unwrap();
            let _ = (0..20).try_for_each(|_| stream.write_all(&frame));
            stream
        };
        let _streams: Vec<_> = std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..50).map(|_| scope.spawn(flood)));
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(
            send_request(&mut capped.connect("ann"), &request, 2).is_some(),
            "another user's large request should be served"
        );
        assert!(capped.peak_budgets() <= PEAK_BUDGETS_MAX as f64, "{} budgets", capped.peak_budgets());
    });
}
