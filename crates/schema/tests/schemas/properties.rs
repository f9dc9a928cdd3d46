//! Properties that hold for every generated schema.

use crate::generate::{Rng, json_value, schema_and_record};
use crate::{parse, verdict};
use klamm_schema::SchemaType::{Avro, Json, Protobuf};
use klamm_schema::{Policy, Schema, Validation};
use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn printed_forms_are_stable_and_equivalent(seed: u64) {
        for language in [Avro, Json, Protobuf] {
            let schema = parse(language, &schema_and_record(language, seed, 0).0);
            let stored = parse(language, schema.canonical());
            let normal = parse(language, &schema.normalized());
            prop_assert_eq!(stored.canonical(), schema.canonical());
            prop_assert!(stored.is_same_as(&schema));
            prop_assert_eq!(normal.canonical(), schema.normalized());
            prop_assert_eq!(normal.normalized(), schema.normalized());
            for policy in [Policy::Strict, Policy::Lenient] {
                prop_assert_eq!(verdict(&normal, &schema, policy), "fine", "{:?}", schema);
            }
            for text in ["resolved", "serialized"].into_iter().filter_map(|format| schema.formatted(format)) {
                prop_assert!(parse(language, &text).is_same_as(&schema));
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn records_round_trip(seed: u64) {
        for language in [Avro, Protobuf] {
            let (text, record) = schema_and_record(language, seed, 0);
            let schema = parse(language, &text);
            let bytes = schema.encode(&record, None)?;
            prop_assert_eq!(schema.encode(&schema.decode(&bytes)?, None)?, bytes);
        }
    }

    #[test]
    fn corrupted_input_does_not_panic(seed: u64, position: usize, byte: u8) {
        let damaged = |mut bytes: Vec<u8>| {
            bytes.insert(position % (bytes.len() + 1), byte);
            bytes
        };
        for language in [Avro, Json, Protobuf] {
            let (text, record) = schema_and_record(language, seed, 0);
            let schema = parse(language, &text);
            if let Ok(json) = schema.decode(&damaged(schema.encode(&record, None).unwrap_or_default())) {
                Schema::parse(Json, &format!("{{\"a\":{json}}}"), &[], Validation::Strict)?;
            }
            let _ = Schema::parse(language, &String::from_utf8_lossy(&damaged(text.into())), &[], Validation::Lenient);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_compatible_json_schema_accepts_every_value_that_the_old_one_accepted(seed: u64) {
        let versions = [0, 1, 2, 3].map(|variant| parse(Json, &schema_and_record(Json, seed, variant).0));
        let values: Vec<String> = (0..60).map(|index| json_value(Rng::new(seed ^ index, 0), 2)).collect();
        for old in &versions {
            let valid: Vec<&String> = values.iter().filter(|value| old.encode(value, None).is_ok()).collect();
            for new in versions.iter().filter(|new| !new.is_same_as(old) && verdict(new, old, Policy::Strict) == "fine") {
                prop_assert_eq!(valid.iter().find(|value| new.encode(value, None).is_err()), None, "{:?} to {:?}", old, new);
                prop_assert_eq!(verdict(new, old, Policy::Lenient), "fine", "{:?} to {:?}", old, new);
            }
        }
    }
}
