//! Tests the guarantees of the wire format for every message in every version.

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::cost::request_cost;
use klamm_protocol::messages::*;
use klamm_protocol::wire::arbitrary::arbitrary;
use klamm_protocol::wire::{Decoder, Message, Request, decode_data, encode_data};
use proptest::prelude::*;

/// The memory budget for these tests, which is enough to decode any small message.
const BUDGET_BYTES: usize = 1 << 20;

/// A message type under test. It is type-erased so that tests can iterate over all messages.
struct Subject {
    name: &'static str,
    versions: RangeInclusive<i16>,
    round_trip: fn(seed: u64, version: i16) -> Bytes,
    /// Returns whether the bytes are a valid message.
    decode: fn(bytes: Bytes, version: i16, budget_bytes: usize) -> bool,
}

fn subject<M: Message>() -> Subject {
    Subject {
        name: M::NAME,
        versions: M::VERSIONS,
        round_trip: |seed, version| {
            let message: M = arbitrary(seed, version);
            let bytes = encode_data(&message, version).unwrap();
            assert_eq!(message.size(version).unwrap().total_bytes(), bytes.len());
            let decoded: M = decode_data(bytes.clone(), version).unwrap();
            assert_eq!(decoded, message, "{} version {version}", M::NAME);
            bytes
        },
        decode: |bytes, version, budget_bytes| {
            let mut d = Decoder::new(bytes, budget_bytes);
            M::decode(&mut d, version).is_ok() && d.finish().is_ok()
        },
    }
}

macro_rules! requests {
    ($(($api:ident, $module:ident, $request:ident, $response:ident))*) => {
        vec![$(subject::<$module::$request>(), subject::<$module::$response>(),)*]
    };
}

macro_rules! data {
    ($(($module:ident, $message:ident))*) => { vec![$(subject::<$module::$message>(),)*] };
}

fn subjects() -> Vec<Subject> {
    let mut all = klamm_protocol::for_each_api!(requests);
    all.extend(klamm_protocol::for_each_data!(data));
    all
}

fn for_every_version(mut check: impl FnMut(&Subject, i16)) {
    for subject in subjects() {
        for version in subject.versions.clone() {
            check(&subject, version);
        }
    }
}

#[test]
fn all_messages_are_covered() {
    let apis = ApiKey::ALL.len();
    assert_eq!(apis, 91);
    assert!(subjects().len() > 2 * apis + 70, "{}", subjects().len());
}

#[test]
fn a_truncated_message_is_rejected() {
    for_every_version(|subject, version| {
        let encoded = (subject.round_trip)(7, version);
        for length in 0..encoded.len() {
            let is_valid = (subject.decode)(encoded.slice(..length), version, BUDGET_BYTES);
            assert!(!is_valid, "{} version {version} truncated to {length} bytes", subject.name);
        }
    });
}

#[test]
fn a_trailing_byte_is_rejected() {
    for_every_version(|subject, version| {
        let mut longer = BytesMut::from(&(subject.round_trip)(8, version)[..]);
        longer.put_u8(0);
        assert!(!(subject.decode)(longer.freeze(), version, BUDGET_BYTES), "{} {version}", subject.name);
    });
}

#[test]
fn versions_outside_the_schema_are_rejected() {
    for subject in subjects() {
        for version in [*subject.versions.start() - 1, *subject.versions.end() + 1] {
            assert!(!(subject.decode)(Bytes::new(), version, BUDGET_BYTES), "{} {version}", subject.name);
        }
    }
}

#[test]
fn every_valid_request_has_an_estimate() {
    fn check<R: Request>() {
        for version in R::VERSIONS {
            for seed in 0..20 {
                let body = Decoder::new(encode_data(&arbitrary::<R>(seed, version), version).unwrap(), 0);
                let cost = request_cost(R::API_KEY, version, &body, usize::MAX);
                assert!(cost.is_ok(), "{} version {version}, seed {seed}: {cost:?}", R::NAME);
            }
        }
    }
    macro_rules! check_all {
        ($(($api:ident, $module:ident, $request:ident, $response:ident))*) => {
            $(check::<$module::$request>();)*
        };
    }
    klamm_protocol::for_each_api!(check_all);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn messages_round_trip(seed: u64) {
        for_every_version(|subject, version| {
            (subject.round_trip)(seed, version);
        });
    }

    #[test]
    fn a_corrupted_message_never_panics(seed: u64, at: usize, bit in 0..8u32) {
        for_every_version(|subject, version| {
            let mut bytes = BytesMut::from(&(subject.round_trip)(seed, version)[..]);
            if !bytes.is_empty() {
                let at = at % bytes.len();
                bytes[at] ^= 1 << bit;
            }
            (subject.decode)(bytes.freeze(), version, BUDGET_BYTES);
        });
    }

    #[test]
    fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let bytes = Bytes::from(bytes);
        for_every_version(|subject, version| {
            (subject.decode)(bytes.clone(), version, 2000);
        });
    }
}
