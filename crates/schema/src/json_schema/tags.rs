//! Finds the objects and properties of a JSON Schema that can have tags.
//!
//! A path has one segment for each level, as in `object.lines.array.object.sku`. A `$ref` is not followed;
//! its target has the path `object.definitions.NAME`.

use klamm_util::sort::SharedSort;

use crate::error::InputError;
use crate::json::{Json, Object};
use crate::tags::{Entity, EntityKind, EntityVisitor, visit_attribute};

/// Visits the entities in `schema`. `path` is the path to `schema`, and ends with a dot unless it is empty.
pub(super) fn visit_entities(
    schema: &mut Json,
    path: &str,
    is_property: bool,
    visitor: &mut EntityVisitor<'_>,
) -> Result<(), InputError> {
    let Json::Object(object) = schema else { return Ok(()) };
    let mut names = Vec::new();
    if is_property {
        names.push(Entity::new(EntityKind::Field, path[..path.len() - 1].to_owned())?);
    }
    names.push(Entity::new(EntityKind::Record, format!("{path}object"))?);
    visit_attribute(object, &names, visitor);

    for (keyword, value) in object.iter_mut() {
        match (keyword, value) {
            ("properties", Json::Object(members)) => {
                for (name, inner) in members.iter_mut() {
                    visit_entities(inner, &format!("{path}object.{name}."), true, visitor)?;
                }
            }
            ("definitions" | "$defs" | "patternProperties", Json::Object(members)) => {
                for (name, inner) in members.iter_mut() {
                    visit_entities(inner, &format!("{path}object.{keyword}.{name}."), false, visitor)?;
                }
            }
            ("oneOf" | "anyOf" | "allOf", Json::Array(branches)) => {
                let mut sorted: Vec<&mut Json> = branches.iter_mut().collect();
                sorted.shared_sort_by_key(|branch| sort_key(branch));
                for (position, branch) in sorted.into_iter().enumerate() {
                    visit_entities(
                        branch,
                        &format!("{path}{}.{position}.", keyword.to_lowercase()),
                        false,
                        visitor,
                    )?;
                }
            }
            ("additionalProperties", inner) => {
                visit_entities(inner, &format!("{path}object.additionalProperties."), false, visitor)?;
            }
            ("items" | "prefixItems", Json::Array(items)) => {
                for (position, item) in items.iter_mut().enumerate() {
                    visit_entities(item, &format!("{path}array.{position}."), false, visitor)?;
                }
            }
            ("items", inner) => visit_entities(inner, &format!("{path}array."), false, visitor)?,
            ("not", inner) => visit_entities(inner, &format!("{path}not."), false, visitor)?,
            ("if" | "then" | "else", inner) => {
                visit_entities(inner, &format!("{path}allof.0.conditional.{keyword}."), false, visitor)?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Confluent's paths number the branches of `oneOf`, `anyOf` and `allOf` in this order instead of in source
/// order.
fn sort_key(branch: &Json) -> impl Ord + use<> {
    let empty = Object::default();
    let object = branch.as_object().unwrap_or(&empty);
    let annotations =
        ["title", "description", "default"].map(|keyword| object.get(keyword).map(Json::to_string));
    let properties = object.get("properties").and_then(Json::as_object).into_iter().flat_map(Object::iter);
    let required = object.get("required").and_then(Json::as_array).unwrap_or_default();
    let names: [Vec<String>; 2] = [
        properties.map(|(name, _)| name.to_owned()).collect(),
        required.iter().filter_map(Json::as_str).map(str::to_owned).collect(),
    ];
    let names = names.map(|mut names| {
        names.shared_sort();
        (names.len(), names)
    });
    (kind(branch, object), annotations, names, object.get_str("$ref").map(str::to_owned))
}

fn kind(branch: &Json, object: &Object) -> &'static str {
    let has = |keyword: &str| object.get(keyword).is_some();
    match (branch, object.get("type")) {
        (Json::Bool(false), _) => "false",
        (Json::Bool(true), _) => "true",
        _ if has("$ref") => "reference",
        (_, Some(Json::Array(_))) => "combined",
        _ if ["oneOf", "anyOf", "allOf"].into_iter().any(has) => "combined",
        (_, Some(_)) if has("const") || has("enum") => "combined",
        (_, Some(Json::String(name))) if name == "integer" => "number",
        (_, Some(Json::String(name))) => ["array", "boolean", "null", "number", "object"]
            .into_iter()
            .find(|known| known == name)
            .unwrap_or("string"),
        _ if has("if") => "conditional",
        _ if has("properties") || has("required") => "object",
        _ if has("items") => "array",
        _ => ["const", "enum", "not"].into_iter().find(|keyword| has(keyword)).unwrap_or("empty"),
    }
}
