//! Writes Debezium's vectors and shapes as PostgreSQL's text. This module is pure.

use crate::data::{Schema, Value, java_text};
use klamm_util::sort::SharedSort;

pub fn number_list(items: &[Value]) -> String {
    items.iter().map(number_text).collect::<Vec<_>>().join(",")
}

pub fn circle(fields: &[Value]) -> Option<String> {
    let [Value::Struct(center), radius] = fields else { return None };
    Some(format!("<({}),{}>", number_list(center.get(..2)?), number_text(radius)))
}

/// Returns the text of a geometry that stands for a box, a segment, a path or a polygon of PostgreSQL itself.
pub fn built_in_shape(schema: Option<&Schema>, value: &Value) -> Option<String> {
    let (_, extensions) = value.member(schema, "extensions")?;
    let extension = |name| extensions.member(None, name)?.1.as_str();
    let kind = extension("type")?;
    let (_, Value::Bytes(binary)) = value.member(schema, "wkb")? else { return None };

    // The points follow the byte order, the type, a polygon's number of rings, and the number of points.
    let (coordinates, _) = binary.get(if matches!(kind, "box" | "polygon") { 13 } else { 9 }..)?.as_chunks();
    let read = if binary[0] == 1 { f64::from_le_bytes } else { f64::from_be_bytes };
    let points: Vec<String> =
        coordinates.as_chunks().0.iter().map(|&[x, y]| format!("({},{})", read(x), read(y))).collect();
    Some(match (kind, &points[..]) {
        ("box", [corner, _, opposite, ..]) => format!("{corner},{opposite}"),
        ("polygon", [only]) => format!("({only})"),
        ("polygon", [ring @ .., _]) => format!("({})", ring.join(",")),
        ("path", _) if extension("closed") == Some("true") => format!("({})", points.join(",")),
        ("path" | "lseg", _) => format!("[{}]", points.join(",")),
        _ => return None,
    })
}

pub fn sparse_vector(fields: &[Value]) -> Option<String> {
    let [Value::Int(dimensions), Value::Map(entries)] = fields else { return None };
    let mut entries: Vec<_> = entries.iter().collect();
    entries.shared_sort_by_key(|(index, _)| if let Value::Int(index) = index { *index } else { 0 });
    let entries = entries.iter().map(|(index, item)| format!("{}:{}", number_text(index), number_text(item)));
    Some(format!("{{{}}}/{dimensions}", entries.collect::<Vec<_>>().join(",")))
}

/// Returns PostGIS's text, which is the extended well-known binary form in hexadecimal.
pub fn postgis(schema: Option<&Schema>, value: &Value) -> Option<String> {
    const HAS_SRID: u8 = 0x20;
    let (_, Value::Bytes(binary)) = value.member(schema, "wkb")? else { return None };
    let (header, body) = binary.split_at_checked(5)?;
    let is_little_endian = header[0] == 1;

    let mut header = header.to_vec();
    let flags = &mut header[if is_little_endian { 4 } else { 1 }];
    if let Some((_, Value::Int(srid @ 1..))) = value.member(schema, "srid")
        && *flags & HAS_SRID == 0
    {
        *flags |= HAS_SRID;
        let srid = u32::try_from(*srid).ok()?;
        header.extend(if is_little_endian { srid.to_le_bytes() } else { srid.to_be_bytes() });
    }
    Some(hex::encode([&header, body].concat()).to_uppercase())
}

fn number_text(item: &Value) -> String {
    match item {
        Value::Float32(number) => number.to_string(),
        Value::Float64(number) => number.to_string(),
        other => java_text(None, other),
    }
}
