//! Tests that serde types keep their meaning in topics and stores.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasherDefault, DefaultHasher, RandomState};

use klamm_streams::testing::TestDriver;
use klamm_streams::*;
use serde::{Deserialize, Serialize};
use serde_json::json;
use xxhash_rust::xxh3::Xxh3Builder;

use crate::support::topology;

/// Returns the bytes of a key and a value as text.
fn encode(key: impl Data, value: impl Data) -> Result<(Option<String>, Option<String>), BoxError> {
    let builder = TestDriver::builder(&topology(|b| _ = b.stream::<(), ()>("in")));
    #[cfg(feature = "schema-registry")]
    let builder = builder.set("schema.registry.url", "mock://");
    let mut driver = builder.build()?;
    driver.input("in").send(key, value)?;

    let text = |bytes: Option<Vec<u8>>| bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let (key, value) = driver.output("in")?.remove(0);
    Ok((text(key), text(value)))
}

fn labels<M: FromIterator<(String, i64)>>() -> M {
    (0..16).map(|number| (format!("a{}", " ".repeat(number)), 1)).collect()
}

#[test]
fn equal_keys_with_hash_maps_and_sets_form_one_group() {
    let topology = topology(|b| {
        let key =
            |(): &(), _: &i64| Json((labels::<HashMap<_, _>>(), vec![(-3..12).collect::<HashSet<i64>>()]));
        b.stream::<(), i64>("in").group_by(key).count().stored("counts");
    });
    let mut driver = TestDriver::builder(&topology).partitions(3).build().unwrap();
    for number in 0..10_i64 {
        driver.input("in").send((), number).unwrap();
    }

    let sorted = serde_json::to_string(&(labels::<BTreeMap<_, _>>(), [Vec::from_iter(-3..12)])).unwrap();
    assert_eq!(driver.rows::<String, i64>("counts").unwrap(), [(sorted, 10)]);
}

#[derive(Clone, Serialize, Deserialize)]
struct Flattened<M> {
    zone: char,
    #[serde(flatten)]
    labels: M,
}

#[derive(Clone, Serialize, Deserialize)]
enum Shape {
    Point,
    Circle(f32),
    Line(u128, Option<bool>),
    Host { name: (), address: std::net::IpAddr },
}

#[test]
fn everything_with_a_fixed_order_has_the_bytes_of_serde_json() {
    let host = Shape::Host { name: (), address: [127, 0, 0, 1].into() };
    let data = (
        vec![Shape::Point, Shape::Circle(0.1), Shape::Line(u128::MAX, None), host],
        BTreeMap::from([(9, vec![3, 1]), (10, vec![])]),
        labels::<HashMap<_, _, BuildHasherDefault<DefaultHasher>>>(),
        labels::<HashMap<_, _, Xxh3Builder>>(),
        Flattened { zone: 'z', labels: labels::<BTreeMap<_, _>>() },
        json!({"b": [1.5, null], "a": {}}),
    );
    let expected = serde_json::to_string(&data).ok();
    assert_eq!(encode(Json(data.clone()), Json(data)).unwrap(), (expected.clone(), expected));
}

#[test]
fn only_the_hasher_of_the_map_itself_decides_whether_it_is_sorted() {
    type Fixed = HashSet<(i64, i64), BuildHasherDefault<DefaultHasher>>;
    let entries = || (0..16).map(|number| (number, Fixed::default()));
    let key = Json(HashMap::<_, _, RandomState>::from_iter(entries()));
    assert_eq!(encode(key, ()).unwrap().0, serde_json::to_string(&BTreeMap::from_iter(entries())).ok());
}

#[test]
fn nan_is_refused_in_an_output_topic_and_in_a_repartition_topic() {
    for is_repartitioned in [false, true] {
        let topology = topology(|b| {
            let means = b.stream::<String, f64>("in").map_values(Json);
            if is_repartitioned { means.repartition() } else { means }.to("out");
        });
        let mut driver = TestDriver::new(&topology).unwrap();
        let sent = driver.input("in").send("k", f64::NAN);
        assert!(sent.unwrap_err().to_string().contains("NaN"));
    }
}

#[test]
fn a_key_whose_map_cannot_be_sorted_is_refused() {
    let data = Json(Flattened { zone: 'z', labels: labels::<HashMap<_, _>>() });
    encode((), data.clone()).unwrap();
    assert!(encode(data, ()).unwrap_err().to_string().contains("BTreeMap"));
}

#[test]
fn an_aggregate_that_becomes_infinite_costs_only_that_record() {
    let topology = topology(|b| {
        let grouped = b.stream::<String, f64>("in").group_by_key();
        grouped.aggregate(|| Json(8.0), |_, divisor, rest| Json(rest.0 / divisor)).stored("rests");
    });
    let mut driver = TestDriver::builder(&topology).on_failure(|_| Decision::Continue).build().unwrap();
    for divisor in [2.0, 0.0, f64::NAN, 2.0] {
        driver.input("in").send("k", divisor).unwrap();
    }

    assert_eq!(driver.rows::<(), Json<f64>>("rests").unwrap(), [((), Json(2.0))]);
    assert_eq!(driver.dropped_records(), 2);
}

#[test]
fn data_is_refused_only_if_it_cannot_be_read_back() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "Option<f64>")]
    struct Lenient(f64);

    impl From<Option<f64>> for Lenient {
        fn from(number: Option<f64>) -> Self {
            Self(number.unwrap_or(f64::NAN))
        }
    }

    assert!(encode((), Json(Some(f64::NAN))).is_err());
    assert!(encode(Json(vec![Shape::Circle(f32::NEG_INFINITY)]), ()).is_err());
    assert!(encode((), Json(Lenient(f64::NAN))).is_ok());

    let nested = |depth| Json((0..depth).fold(json!(1), |inner, _| json!([inner])));
    assert!(encode((), nested(127)).is_ok());
    assert!(encode((), nested(128)).is_err());
}

#[test]
fn a_view_that_is_never_written_may_contain_infinity() {
    let topology = topology(|b| {
        let view = b.table::<i64, i64>("left").map_values(|_| Json(f64::INFINITY));
        view.left_join_by_foreign_key(&b.table::<i64, i64>("right"), |_, _| Some(0), |left, _| left.0)
            .stored("rows");
    });
    let mut driver = TestDriver::new(&topology).unwrap();
    driver.input("left").send(1_i64, 1_i64).unwrap();
    assert_eq!(driver.rows::<i64, f64>("rows").unwrap(), [(1, f64::INFINITY)]);
}

#[cfg(feature = "schema-registry")]
#[test]
fn registered_types_are_sorted_and_checked_too() {
    use klamm_client::schema_registry::SerializerBuilder;

    #[derive(Clone, Serialize, Deserialize)]
    struct Numbers<const IS_AVRO: bool>(HashMap<String, f64>);

    impl<const IS_AVRO: bool> HasSchema for Numbers<IS_AVRO> {
        fn schema(serializer: SerializerBuilder) -> SerializerBuilder {
            if IS_AVRO {
                serializer.avro(r#"{"type": "map", "values": "double"}"#)
            } else {
                serializer.json_schema(r#"{"type": "object"}"#)
            }
        }
    }

    let numbers = || (0..16).map(|number| (number.to_string(), f64::INFINITY)).collect();
    let avro_key = || encode(Registered(Numbers::<true>(numbers())), ()).unwrap();
    assert_eq!(avro_key(), avro_key());
    assert!(encode((), Registered(Numbers::<false>(numbers()))).is_err());
}

#[test]
fn json_numbers_survive_a_store() {
    let topology = topology(|b| _ = b.table::<i32, f64>("in").map_values(Json).stored("rows"));
    let mut driver = TestDriver::new(&topology).unwrap();
    let number_of = |key: i32| f64::from(key).sqrt() / 7.0;
    for key in 0..1_000 {
        driver.input("in").send(key, number_of(key)).unwrap();
    }

    let rows = driver.rows::<i32, Json<f64>>("rows").unwrap();
    assert_eq!(
        rows.iter().filter(|(key, number)| number.0.to_bits() == number_of(*key).to_bits()).count(),
        1_000
    );
}
