//! Reads Avro's schemas as Connect's. This module is pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_schema::json::{Json, Object};

use super::avro_write::{MAP_ENTRY, REAL_NAME};
use super::error::{ConvertError, ConvertResult};
use super::json_read::{parameters, scalar};
use crate::data::{
    DATE, DECIMAL, Decimal, Field, IS_INSTANT_PARAMETER, Kind, PRECISION_PARAMETER, Schema, SchemaRef, TIME,
    TIMESTAMP, Value,
};

const UNION: &str = "io.confluent.connect.avro.Union";
/// Each reference to a named type is a copy in Connect's model, so a short Avro schema can be huge or very deep.
const EXPANDED_TYPES_MAX: usize = 100_000;
const DEPTH_MAX: usize = 100;

/// An Avro type, with its Connect schema.
#[derive(Clone)]
pub struct AvroType {
    pub(super) schema: SchemaRef,
    /// The name that identifies this type as a branch of a union, or as a field of a record.
    pub(super) label: String,
    pub(super) shape: Shape,
    /// The types of the fields, items, values or branches.
    pub(super) children: Arc<[AvroType]>,
    expanded_types: usize,
    depth: usize,
}

/// How a value is encoded, where its Connect type does not say.
#[derive(Clone)]
pub(super) enum Shape {
    Plain,
    Null,
    Decimal {
        scale: i16,
        fixed_bytes: Option<usize>,
    },
    Fixed(usize),
    Enum(Arc<[Value]>),
    /// A union with one branch that is not null. It has the position of the null, which is no child.
    Optional(Option<usize>),
    /// Any other union. It becomes a struct with one optional field for each branch.
    Union(Option<usize>),
    /// An array of key and value records, which is how Avro holds a map whose keys are not strings.
    Entries,
}

impl AvroType {
    pub fn new(schema: &klamm_schema::Schema) -> ConvertResult<Self> {
        let text = schema.formatted("resolved").ok_or(ConvertError::NotAvro)?;
        let json = Json::parse(&text)
            .map_err(|error| ConvertError::UnreadableSchema { syntax_error: error.to_string() })?;
        Parser::default().parse(&json, "")
    }

    fn of(schema: Schema, label: &str, shape: Shape, children: Vec<Self>) -> ConvertResult<Self> {
        let expanded_types = 1 + children.iter().map(|child| child.expanded_types).sum::<usize>();
        let depth = 1 + children.iter().map(|child| child.depth).max().unwrap_or(0);
        if expanded_types > EXPANDED_TYPES_MAX || depth > DEPTH_MAX {
            return Err(ConvertError::SchemaTooLarge { types_max: EXPANDED_TYPES_MAX, depth_max: DEPTH_MAX });
        }
        Ok(Self {
            schema: Arc::new(schema),
            label: label.to_owned(),
            shape,
            children: children.into(),
            expanded_types,
            depth,
        })
    }
}

/// Reads a default, which is in Avro's JSON encoding.
fn simple_value(schema: &Schema, json: &Json) -> Option<Value> {
    if schema.kind != Kind::Bytes {
        return scalar(&schema.kind, json);
    }
    let bytes =
        json.as_str()?.chars().map(|character| u8::try_from(character).ok()).collect::<Option<Vec<u8>>>()?;
    match schema.decimal_scale() {
        Some(scale) => Decimal::from_bytes(&bytes, scale).map(|number| Value::Decimal(Box::new(number))),
        None => Some(Value::Bytes(bytes.into())),
    }
}

#[derive(Default)]
struct Parser {
    named: BTreeMap<String, AvroType>,
}

impl Parser {
    fn parse(&mut self, json: &Json, namespace: &str) -> ConvertResult<AvroType> {
        match json {
            Json::Array(branches) => self.union(branches, namespace),
            Json::Object(object) => self.definition(object, namespace),
            _ => self.reference(json.as_str().unwrap_or_default(), namespace),
        }
    }

    fn reference(&self, name: &str, namespace: &str) -> ConvertResult<AvroType> {
        let schema = match name {
            "null" => {
                return AvroType::of(Schema::new(Kind::String).optional(true), name, Shape::Null, Vec::new());
            }
            "int" => Schema::new(Kind::Int32),
            "long" => Schema::new(Kind::Int64),
            "boolean" | "float" | "double" | "string" | "bytes" => {
                Schema::new(Kind::primitive(name).expect("the names are the same"))
            }
            _ => {
                let known = self.named.get(&full_name(name, namespace)).or(self.named.get(name));
                return known.cloned().ok_or_else(|| ConvertError::RecursiveType(name.to_owned()));
            }
        };
        AvroType::of(schema, name, Shape::Plain, Vec::new())
    }

    fn union(&mut self, branches: &[Json], namespace: &str) -> ConvertResult<AvroType> {
        let mut children =
            branches.iter().map(|branch| self.parse(branch, namespace)).collect::<Result<Vec<_>, _>>()?;
        let null_index = children.iter().position(|child| matches!(child.shape, Shape::Null));
        children.retain(|child| !matches!(child.shape, Shape::Null));
        let is_optional = null_index.is_some();
        if let [child] = &children[..] {
            return AvroType::of(
                Schema::clone(&child.schema).optional(is_optional),
                "",
                Shape::Optional(null_index),
                children,
            );
        }

        let simple_name = |child: &AvroType| child.label.rsplit('.').next().unwrap_or_default().to_owned();
        let field = |child: &AvroType| {
            let is_ambiguous =
                children.iter().filter(|other| simple_name(other) == simple_name(child)).count() > 1;
            let name = if is_ambiguous { child.label.replace('.', "_") } else { simple_name(child) };
            Field::new(name, Schema::clone(&child.schema).optional(true))
        };
        let schema = Schema::new(Kind::Struct(children.iter().map(field).collect()))
            .named(UNION)
            .optional(is_optional);
        AvroType::of(schema, "", Shape::Union(null_index), children)
    }

    fn definition(&mut self, object: &Object, namespace: &str) -> ConvertResult<AvroType> {
        let member = |key: &str| object.get(key).unwrap_or(&Json::Null);
        let keyword = object.get_str("type").unwrap_or_default();
        let name =
            object.get_str("name").filter(|_| matches!(keyword, "record" | "error" | "enum" | "fixed"));
        let name = name.map(|name| full_name(name, object.get_str("namespace").unwrap_or(namespace)));

        let mut shape = Shape::Plain;
        let mut children = Vec::new();
        let kind = match keyword {
            "record" | "error" => {
                let inner_namespace = name
                    .as_deref()
                    .and_then(|name| name.rsplit_once('.'))
                    .map_or("", |(namespace, _)| namespace);
                let mut fields = Vec::new();
                for field in
                    member("fields").as_array().unwrap_or_default().iter().filter_map(Json::as_object)
                {
                    let child = self.parse(field.get("type").unwrap_or(&Json::Null), inner_namespace)?;
                    let default =
                        field.get("default").and_then(|default| simple_value(&child.schema, default));
                    let schema = Schema { default, ..Schema::clone(&child.schema) };
                    let label = field.get_str("name").unwrap_or_default();
                    fields.push(Field::new(field.get_str(REAL_NAME).unwrap_or(label), schema));
                    children.push(AvroType { label: label.to_owned(), ..child });
                }
                Kind::Struct(fields)
            }
            "array" => {
                children.push(self.parse(member("items"), namespace)?);
                match children[0].schema.fields() {
                    [key, value] if children[0].label.starts_with(MAP_ENTRY) => {
                        shape = Shape::Entries;
                        Kind::Map(key.schema.clone(), value.schema.clone())
                    }
                    _ => Kind::Array(children[0].schema.clone()),
                }
            }
            "map" => {
                children.push(self.parse(member("values"), namespace)?);
                Kind::Map(Arc::new(Schema::new(Kind::String)), children[0].schema.clone())
            }
            "enum" => {
                let symbols = member("symbols").as_array().unwrap_or_default().iter();
                shape = Shape::Enum(symbols.filter_map(Json::as_str).map(Value::string).collect());
                Kind::String
            }
            "fixed" => {
                shape = Shape::Fixed(member("size").as_number().unwrap_or(0));
                Kind::Bytes
            }
            "int" => object
                .get_str("connect.type")
                .and_then(Kind::primitive)
                .filter(Kind::is_integer)
                .unwrap_or(Kind::Int32),
            "long" | "boolean" | "float" | "double" | "string" | "bytes" => {
                self.reference(keyword, namespace)?.schema.kind.clone()
            }
            _ => return self.reference(keyword, namespace),
        };

        let schema = with_attributes(Schema { name: name.clone(), ..Schema::new(kind) }, object);
        if let Some(scale) = schema.decimal_scale().filter(|_| schema.kind == Kind::Bytes) {
            let fixed_bytes = if let Shape::Fixed(size) = shape { Some(size) } else { None };
            shape = Shape::Decimal { scale, fixed_bytes };
        }
        let avro_type = AvroType::of(schema, name.as_deref().unwrap_or(keyword), shape, children)?;
        if let Some(name) = name {
            self.named.insert(name, avro_type.clone());
        }
        Ok(avro_type)
    }
}

fn with_attributes(mut schema: Schema, object: &Object) -> Schema {
    schema.version = object.get("connect.version").and_then(Json::as_number);
    schema.doc = object.get_str("connect.doc").map(str::to_owned);
    schema.parameters = parameters(object.get("connect.parameters"));
    if let Some(name) = object.get_str("connect.name") {
        return schema.named(name);
    }

    // Debezium's names stand in for the logical types that Connect does not have.
    let name = match (object.get_str("logicalType"), &schema.kind) {
        (Some("decimal"), Kind::Bytes) => {
            let number = |key| object.get(key).and_then(Json::as_number::<i32>).unwrap_or(0);
            schema = schema.with_parameter("scale", number("scale"));
            schema = schema.with_parameter(PRECISION_PARAMETER, number("precision"));
            DECIMAL
        }
        (Some("date"), Kind::Int32) => DATE,
        (Some("time-millis"), Kind::Int32) => TIME,
        (Some("time-micros"), Kind::Int64) => "io.debezium.time.MicroTime",
        (Some("timestamp-millis"), Kind::Int64) => TIMESTAMP,
        (Some("local-timestamp-millis"), Kind::Int64) => {
            schema = schema.with_parameter(IS_INSTANT_PARAMETER, false);
            TIMESTAMP
        }
        (Some("timestamp-micros"), Kind::Int64) => {
            schema = schema.with_parameter(IS_INSTANT_PARAMETER, true);
            "io.debezium.time.MicroTimestamp"
        }
        (Some("local-timestamp-micros"), Kind::Int64) => "io.debezium.time.MicroTimestamp",
        (Some("uuid"), Kind::String) => "io.debezium.data.Uuid",
        _ => return schema,
    };
    Schema { version: Some(1), ..schema.named(name) }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }
}

#[cfg(test)]
mod tests {
    use klamm_schema::{SchemaType, Validation};
    use proptest::prelude::*;
    use proptest::strategy::LazyJust;

    use super::super::avro_write::{encode, schema_text};
    use super::*;

    fn parse(text: &str) -> klamm_schema::Schema {
        klamm_schema::Schema::parse(SchemaType::Avro, text, &[], Validation::Strict).unwrap()
    }

    fn any_datum() -> impl Strategy<Value = (Schema, Value)> {
        let decimal = |number: i64| {
            let schema = Schema::logical(Kind::Bytes, DECIMAL).with_parameter("scale", 2);
            (schema, Value::Decimal(Box::new(Decimal::from_bytes(&number.to_be_bytes(), 2).unwrap())))
        };
        let leaf = prop_oneof![
            any::<i8>().prop_map(|number| (Schema::new(Kind::Int8), Value::Int(number.into()))),
            any::<i64>().prop_map(|number| (Schema::logical(Kind::Int64, TIMESTAMP), Value::Int(number))),
            any::<f32>().prop_map(|number| (Schema::new(Kind::Float32), Value::Float32(number))),
            any::<String>().prop_map(|text| (Schema::new(Kind::String), Value::string(text))),
            any::<Vec<u8>>().prop_map(|bytes| (Schema::new(Kind::Bytes), Value::Bytes(bytes.into()))),
            any::<i64>().prop_map(decimal),
            LazyJust::new(|| (Schema::new(Kind::Boolean).optional(true), Value::Null)),
        ];

        leaf.prop_recursive(3, 20, 4, |inner| {
            prop_oneof![
                inner.clone().prop_map(|(schema, value)| (schema.optional(true), value)),
                inner.clone().prop_map(|(schema, value)| (
                    Schema::new(Kind::Array(schema.into())),
                    Value::Array(vec![value])
                )),
                (inner.clone(), inner.clone()).prop_map(|(key, value)| {
                    (Schema::new(Kind::Map(key.0.into(), value.0.into())), Value::Map(vec![(key.1, value.1)]))
                }),
                prop::collection::vec(inner, 0..4).prop_map(|members| {
                    let (schemas, values): (Vec<_>, _) = members.into_iter().unzip();
                    let fields = schemas
                        .into_iter()
                        .enumerate()
                        .map(|(index, schema)| Field::new(format!("f{index}"), schema));
                    (Schema::new(Kind::Struct(fields.collect())), Value::Struct(values))
                }),
            ]
        })
    }

    proptest! {
        #[test]
        fn every_value_survives_avro((schema, value) in any_datum()) {
            prop_assume!(!value.is_null());
            let avro = parse(&schema_text(&schema));
            let mut bytes = Vec::new();
            encode(&schema, &value, false, &mut bytes).unwrap();
            prop_assert_eq!(AvroType::new(&avro).unwrap().datum(&bytes, false).unwrap().value, value);
        }
    }

    #[test]
    fn a_union_is_a_struct_and_recursion_is_rejected() {
        let union =
            AvroType::new(&parse(r#"["null", "long", {"type": "enum", "name": "a.E", "symbols": ["X"]}]"#))
                .unwrap();
        let datum = union.datum(&[4, 0], false).unwrap();
        assert_eq!(datum.member("E").unwrap().1.as_str(), Some("X"));
        let list =
            parse(r#"{"type": "record", "name": "L", "fields": [{"name": "next", "type": ["null", "L"]}]}"#);
        assert!(AvroType::new(&list).err().unwrap().to_string().contains("contains itself"));
    }

    #[test]
    fn names_that_avro_does_not_allow_are_restored() {
        let fields = ["a-b", "a b", "a_b", "1ä", ""].map(|name| Field::new(name, Schema::new(Kind::Int32)));
        let schema = Arc::new(Schema::new(Kind::Struct(fields.into())).named("pg-cdc.1.Value"));
        let avro = parse(&schema_text(&schema));
        assert_eq!(avro.record_name(None), Some("pg_cdc._1.Value"));

        let json = avro.decode(&[0, 2, 4, 6, 8]).unwrap();
        assert_eq!(json, r#"{"a_b_":0,"a_b__":1,"a_b":2,"_1_":3,"_":4}"#);
        let datum = AvroType::new(&avro).unwrap().datum(&[0, 2, 4, 6, 8], false).unwrap();
        assert_eq!(datum, crate::data::Datum::new(&schema, Value::Struct((0..5).map(Value::Int).collect())));
    }
}
