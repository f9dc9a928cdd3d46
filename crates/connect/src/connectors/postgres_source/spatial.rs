//! Converts the text of geometric types, PostGIS and pgvector into Debezium's values. This module is pure.

use crate::data::Value;

/// The first byte of well-known binary (WKB), if its numbers are little-endian.
const LITTLE_ENDIAN: u8 = 1;
const WKB_POINT: u32 = 1;
const WKB_LINE_STRING: u32 = 2;
const WKB_POLYGON: u32 = 3;
/// PostGIS sets this bit in the type if the ID of a spatial reference follows.
const HAS_SRID: u32 = 1 << 29;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spatial {
    Point,
    Line,
    Circle,
    Box,
    Segment,
    Path,
    Polygon,
    Geometry,
    Geography,
    Vector,
    HalfVector,
    SparseVector,
}

impl Spatial {
    pub const BY_NAME: [(&str, Self); 12] = [
        ("point", Self::Point),
        ("line", Self::Line),
        ("circle", Self::Circle),
        ("box", Self::Box),
        ("lseg", Self::Segment),
        ("path", Self::Path),
        ("polygon", Self::Polygon),
        ("geometry", Self::Geometry),
        ("geography", Self::Geography),
        ("vector", Self::Vector),
        ("halfvec", Self::HalfVector),
        ("sparsevec", Self::SparseVector),
    ];

    pub fn parse(self, text: &str) -> Option<Value> {
        match self {
            Self::Geometry | Self::Geography => self.postgis(text),
            Self::Vector => Some(Value::Array(numbers(text)?.into_iter().map(Value::Float64).collect())),
            Self::HalfVector => Some(Value::Array(numbers(text)?.into_iter().map(Value::Float32).collect())),
            Self::SparseVector => sparse_vector(text),
            _ => self.shape(&numbers(text)?, text.starts_with('(')),
        }
    }

    pub fn is_exact(self, text: &str) -> bool {
        match self {
            Self::SparseVector => text.rsplit('/').next().is_some_and(|size| size.parse::<i16>().is_ok()),
            // WKB always repeats the first point, so it cannot show that the polygon itself does.
            Self::Polygon => {
                numbers::<f64>(text).is_some_and(|all| all.first_chunk::<2>() != all.last_chunk())
            }
            _ => true,
        }
    }

    pub fn zero_text(self) -> &'static str {
        match self {
            Self::Point | Self::Path | Self::Polygon => "(0,0)",
            Self::Line => "{0,1,0}",
            Self::Circle => "<(0,0),0>",
            Self::Box | Self::Segment => "(0,0),(0,0)",
            // An empty collection.
            Self::Geometry | Self::Geography => "010700000000000000",
            Self::Vector | Self::HalfVector => "[]",
            Self::SparseVector => "{}/0",
        }
    }

    fn shape(self, coordinates: &[f64], is_closed: bool) -> Option<Value> {
        let line_string = || wkb(&[WKB_LINE_STRING, coordinates.len() as u32 / 2], coordinates);
        let polygon = |ring: &[f64]| wkb(&[WKB_POLYGON, 1, ring.len() as u32 / 2], ring);
        let geometry = |binary, extensions: &[(&str, &str)]| {
            let entries = extensions.iter().map(|&(key, value)| (Value::string(key), Value::string(value)));
            vec![binary, Value::Null, Value::Map(entries.collect())]
        };

        Some(Value::Struct(match (self, coordinates) {
            (Self::Point, &[x, y]) => {
                vec![Value::Float64(x), Value::Float64(y), wkb(&[WKB_POINT], coordinates), Value::Null]
            }
            (Self::Line, &[a, b, c]) => [a, b, c].map(Value::Float64).into(),
            (Self::Circle, &[x, y, radius]) => {
                vec![Self::Point.shape(&[x, y], false)?, Value::Float64(radius)]
            }
            (Self::Box, &[right, top, left, bottom]) => {
                let ring = [right, top, right, bottom, left, bottom, left, top, right, top];
                geometry(polygon(&ring), &[("type", "box")])
            }
            (Self::Segment, _) => geometry(line_string(), &[("type", "lseg")]),
            (Self::Path, _) => {
                geometry(line_string(), &[("type", "path"), ("closed", &is_closed.to_string())])
            }
            (Self::Polygon, &[x, y, ..]) => {
                let end: &[f64] = if coordinates.ends_with(&[x, y]) { &[] } else { &[x, y] };
                geometry(polygon(&[coordinates, end].concat()), &[("type", "polygon")])
            }
            _ => return None,
        }))
    }

    fn postgis(self, hex: &str) -> Option<Value> {
        let binary = hex::decode(hex).ok()?;
        let (order, rest) = binary.split_first()?;
        let read = if *order == LITTLE_ENDIAN { u32::from_le_bytes } else { u32::from_be_bytes };
        let [kind, srid, ..] = *rest.as_chunks().0 else { return None };
        let srid = if read(kind) & HAS_SRID == 0 {
            Value::Null
        } else {
            Value::Int(read(srid).cast_signed().into())
        };

        let mut fields = vec![Value::Bytes(binary.into()), srid];
        fields.extend((self == Self::Geometry).then_some(Value::Null));
        Some(Value::Struct(fields))
    }
}

/// Returns a null if the dimensions do not fit Debezium's 16 bits.
fn sparse_vector(text: &str) -> Option<Value> {
    let (entries, dimensions) = text.strip_prefix('{')?.split_once("}/")?;
    let Ok(dimensions) = i16::try_from(dimensions.parse::<u32>().ok()?) else { return Some(Value::Null) };
    let entries = entries.split_terminator(',').map(|entry| {
        let (index, value) = entry.split_once(':')?;
        Some((Value::Int(index.parse().ok()?), Value::Float64(value.parse().ok()?)))
    });
    Some(Value::Struct(vec![Value::Int(dimensions.into()), Value::Map(entries.collect::<Option<_>>()?)]))
}

/// Returns the numbers between any brackets and commas.
fn numbers<T: std::str::FromStr>(text: &str) -> Option<Vec<T>> {
    let parts = text.split([',', '(', ')', '[', ']', '{', '}', '<', '>']);
    parts.filter(|part| !part.is_empty()).map(|part| part.parse().ok()).collect()
}

/// `header` has the type and its counts.
fn wkb(header: &[u32], coordinates: &[f64]) -> Value {
    let mut binary = vec![LITTLE_ENDIAN];
    binary.extend(header.iter().flat_map(|number| number.to_le_bytes()));
    binary.extend(coordinates.iter().flat_map(|number| number.to_le_bytes()));
    Value::Bytes(binary.into())
}
