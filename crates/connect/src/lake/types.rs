//! The columns of a table, and their JSON in its metadata.

use std::fmt;

use serde_json::{Value as Json, json};

/// The most digits that Iceberg's decimals have.
pub(super) const PRECISION_MAX: u8 = 38;
const SIMPLE_TYPES: [(Type, &str); 11] = [
    (Type::Boolean, "boolean"),
    (Type::Int, "int"),
    (Type::Long, "long"),
    (Type::Float, "float"),
    (Type::Double, "double"),
    (Type::Date, "date"),
    (Type::Time, "time"),
    (Type::Timestamp, "timestamp"),
    (Type::TimestampTz, "timestamptz"),
    (Type::String, "string"),
    (Type::Binary, "binary"),
];

/// A file of a table cannot be read or written. The message follows the table's name.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LakeError(pub(super) String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Type {
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Decimal { precision: u8, scale: u8 },
    Date,
    Time,
    Timestamp,
    TimestampTz,
    String,
    Binary,
    Struct,
    List,
    Map,
}

/// A field, the element of a list, or the key or value of a map. Only keys are required.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Column {
    pub(super) id: i32,
    pub(super) name: String,
    pub(super) kind: Type,
    pub(super) doc: Option<String>,
    pub(super) children: Vec<Column>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableSchema {
    pub(super) columns: Vec<Column>,
    /// The highest ID that the table has ever assigned.
    pub(super) last_id: i32,
}

impl Type {
    pub(super) fn is_nested(self) -> bool {
        matches!(self, Self::Struct | Self::List | Self::Map)
    }

    /// Returns the names of the children of a list or a map.
    pub(super) fn child_names(self) -> &'static [&'static str] {
        match self {
            Self::List => &["element"],
            Self::Map => &["key", "value"],
            _ => &[],
        }
    }

    /// Returns whether Iceberg can promote `narrow` to this type.
    pub(super) fn is_wider_than(self, narrow: Self) -> bool {
        match (self, narrow) {
            (Self::Long, Self::Int) | (Self::Double, Self::Float) => true,
            (Self::Decimal { precision, scale }, Self::Decimal { precision: fewer, scale: same }) => {
                scale == same && precision > fewer
            }
            _ => false,
        }
    }

    fn parse(name: &str) -> Option<Self> {
        if let Some((precision, scale)) =
            name.strip_prefix("decimal(").and_then(|rest| rest.strip_suffix(')')?.split_once(','))
        {
            let precision =
                precision.trim().parse().ok().filter(|digits| (1..=PRECISION_MAX).contains(digits))?;
            return Some(Self::Decimal {
                precision,
                scale: scale.trim().parse().ok().filter(|scale| *scale <= precision)?,
            });
        }
        let nested = [(Self::Struct, "struct"), (Self::List, "list"), (Self::Map, "map")];
        SIMPLE_TYPES.iter().chain(&nested).find(|(_, known)| *known == name).map(|(kind, _)| *kind)
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Decimal { precision, scale } => write!(f, "decimal({precision}, {scale})"),
            Self::Struct => f.write_str("struct"),
            Self::List => f.write_str("list"),
            Self::Map => f.write_str("map"),
            simple => {
                f.write_str(SIMPLE_TYPES.iter().find(|(kind, _)| kind == simple).map_or("", |(_, name)| name))
            }
        }
    }
}

impl Column {
    /// Returns the number of Parquet columns that hold this one.
    pub(super) fn leaf_count(&self) -> usize {
        if self.kind.is_nested() { self.children.iter().map(Self::leaf_count).sum() } else { 1 }
    }

    fn parse(name: &str, id: &Json, kind: &Json, is_optional: bool) -> Result<Self, LakeError> {
        let unusable = || {
            LakeError(format!(
                "has the column {name:.100}, which is required or has a type that this sink cannot write"
            ))
        };
        let id =
            id.as_i64().and_then(|id| id.try_into().ok()).filter(|_| is_optional).ok_or_else(unusable)?;
        let parsed = kind.as_str().or(kind["type"].as_str()).and_then(Type::parse).ok_or_else(unusable)?;

        let mut children = parse_fields(kind)?;
        for child in parsed.child_names() {
            let is_optional = kind[format!("{child}-required")] != true;
            children.push(Self::parse(child, &kind[format!("{child}-id")], &kind[child], is_optional)?);
        }
        let is_well_formed = match parsed {
            Type::Struct => !children.is_empty(),
            Type::Map => children.len() == 2 && !children[0].kind.is_nested(),
            other => children.len() == other.child_names().len(),
        };
        is_well_formed
            .then(|| Self { id, name: name.to_owned(), kind: parsed, doc: None, children })
            .ok_or_else(unusable)
    }

    fn type_json(&self) -> Json {
        match self.kind {
            Type::Struct => struct_json(&self.children),
            Type::List | Type::Map => {
                let mut json = json!({ "type": self.kind.to_string() });
                for Column { id, name, .. } in &self.children {
                    json[format!("{name}-id")] = (*id).into();
                    if name != "key" {
                        json[format!("{name}-required")] = false.into();
                    }
                }
                self.children.iter().for_each(|child| json[&child.name] = child.type_json());
                json
            }
            simple => simple.to_string().into(),
        }
    }
}

impl TableSchema {
    pub(super) fn parse(schema: &Json, last_id: i32) -> Result<Self, LakeError> {
        Ok(Self { columns: parse_fields(schema)?, last_id })
    }

    pub fn to_json(&self, schema_id: i64) -> Json {
        let mut json = struct_json(&self.columns);
        json["schema-id"] = schema_id.into();
        json
    }

    /// Returns the ID of a column at the top level.
    pub fn id_of(&self, name: &str) -> Option<i32> {
        self.columns.iter().find(|column| column.name == name).map(|column| column.id)
    }

    /// Returns the name of a column at the top level.
    pub fn name_of(&self, id: i32) -> Option<&str> {
        self.columns.iter().find(|column| column.id == id).map(|column| column.name.as_str())
    }

    pub fn column_count(&self) -> usize {
        self.columns.len()
    }
}

/// Returns the items of an array. Any other value has none.
pub(super) fn items(json: &Json) -> &[Json] {
    json.as_array().map_or(&[], Vec::as_slice)
}

fn parse_fields(parent: &Json) -> Result<Vec<Column>, LakeError> {
    let mut columns = Vec::new();
    for field in items(&parent["fields"]) {
        let name = field["name"].as_str().unwrap_or_default();
        let column = Column::parse(name, &field["id"], &field["type"], field["required"] != true)?;
        columns.push(Column { doc: field["doc"].as_str().map(str::to_owned), ..column });
    }
    Ok(columns)
}

fn struct_json(columns: &[Column]) -> Json {
    let mut fields = Vec::new();
    for column in columns {
        let mut field =
            json!({ "id": column.id, "name": column.name, "required": false, "type": column.type_json() });
        if let Some(doc) = &column.doc {
            field["doc"] = doc.as_str().into();
        }
        fields.push(field);
    }
    json!({ "type": "struct", "fields": fields })
}
