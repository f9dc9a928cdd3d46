//! The rules that protoc enforces but other registries do not, limited to those that need no name resolution.
//! They apply only to new schemas.

use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::syntax::{Enum, Field, Label, Message, Range, Reserved, Syntax, find_option, find_word_option};
use crate::error::{InputError, PathContext, fail};
use std::collections::BTreeSet;

/// Checks `message` and everything nested in it. Its maps must already be expanded.
pub(super) fn check(message: &Message, syntax: Syntax) -> Result<(), InputError> {
    if syntax == Syntax::Proto3 && !message.extension_ranges.is_empty() {
        return fail!("extension ranges are not allowed in proto3");
    }
    if find_word_option(&message.options, "map_entry") == Some("true") && message.as_map_entry().is_none() {
        return fail!(
            "a map entry must have exactly two fields: a key with number 1 and a value with number 2"
        );
    }
    if let Some(oneof) = message.oneofs.iter().find(|oneof| oneof.fields.is_empty()) {
        return fail!("a oneof must have at least one field").within(&oneof.name);
    }

    let extension_ranges = message.extension_ranges.iter().flat_map(|(ranges, _)| ranges.iter().copied());
    let members = message.all_fields().map(|(field, _)| (field.name.as_str(), field.number));
    check_numbers(members, &message.reserved, extension_ranges.collect(), false)?;

    let mut json_names = BTreeSet::new();
    if !matches!(syntax, Syntax::Unspecified | Syntax::Proto2)
        && let Some((field, _)) =
            message.all_fields().find(|(field, _)| !json_names.insert(field.json_name()))
    {
        return fail!("another field has the same JSON name").within(&field.name);
    }

    let extensions = || message.extends.iter().flat_map(|extend| &extend.fields).map(|field| (field, None));
    for (field, oneof) in message.all_fields().chain(extensions()) {
        check_field(field, oneof.is_some(), syntax).within(&field.name)?;
    }

    // Enum values are in the same scope as their enum, not nested inside it.
    let enum_names = message
        .enums
        .iter()
        .flat_map(|inner| inner.values.iter().map(|value| &value.name).chain([&inner.name]));
    let mut names = (message.all_fields().chain(extensions()).map(|(field, _)| &field.name))
        .chain(message.oneofs.iter().map(|oneof| &oneof.name))
        .chain(message.messages.iter().map(|inner| &inner.name))
        .chain(enum_names);
    let mut seen = BTreeSet::new();
    if let Some(name) = names.find(|name| !seen.insert(*name)) {
        return fail!("`{name}` is defined twice");
    }

    message.enums.iter().try_for_each(|inner| check_enum(inner, syntax).within(&inner.name))?;
    message.messages.iter().try_for_each(|inner| check(inner, syntax).within(&inner.name))
}

fn check_field(field: &Field, is_in_oneof: bool, syntax: Syntax) -> Result<(), InputError> {
    let has_default = find_option(&field.options, "default").is_some();
    match (syntax, field.label) {
        _ if (19_000..20_000).contains(&field.number) => {
            fail!("field numbers 19000 to 19999 are reserved for the Protobuf implementation")
        }
        (Syntax::Unspecified | Syntax::Proto2, None) if !is_in_oneof => {
            fail!("a proto2 field must be optional, required or repeated")
        }
        (Syntax::Proto3, Some(Label::Required)) => fail!("required fields are not allowed in proto3"),
        (Syntax::Proto3, _) if has_default => fail!("default values are not allowed in proto3"),
        (_, Some(Label::Repeated)) if has_default => fail!("a repeated field cannot have a default value"),
        (Syntax::Edition(_), Some(Label::Optional | Label::Required)) => {
            fail!("repeated is the only label allowed in editions")
        }
        (Syntax::Proto3 | Syntax::Edition(_), _) if field.is_group => {
            fail!("groups are only allowed in proto2")
        }
        _ => Ok(()),
    }
}

fn check_enum(enumeration: &Enum, syntax: Syntax) -> Result<(), InputError> {
    let Some(first) = enumeration.values.first() else {
        return fail!("an enum must have at least one value");
    };
    if syntax == Syntax::Proto3 && first.number != 0 {
        return fail!("the first enum value must be 0 in proto3");
    }
    let members = enumeration.values.iter().map(|value| (value.name.as_str(), value.number));
    check_numbers(
        members,
        &enumeration.reserved,
        Vec::new(),
        find_word_option(&enumeration.options, "allow_alias") == Some("true"),
    )
}

fn check_numbers<'a>(
    members: impl Iterator<Item = (&'a str, i32)>,
    reserved: &[Reserved],
    mut ranges: Vec<Range>,
    allows_aliases: bool,
) -> Result<(), InputError> {
    let names: BTreeSet<&str> =
        reserved.iter().flat_map(Reserved::names).map(String::as_str).collect_ordered();
    ranges.extend(reserved.iter().flat_map(Reserved::ranges));
    ranges.shared_sort();
    if let Some(pair) = ranges.windows(2).find(|pair| pair[0].1 >= pair[1].0) {
        return fail!("the number {} is reserved twice", pair[1].0);
    }
    let mut seen = BTreeSet::new();
    for (name, number) in members {
        if names.contains(name) {
            return fail!("the name is reserved").within(name);
        }
        if ranges.get(ranges.partition_point(|range| range.1 < number)).is_some_and(|range| range.0 <= number)
        {
            return fail!("the number {number} is reserved").within(name);
        }
        if !seen.insert(number) && !allows_aliases {
            return fail!("the number {number} is used twice").within(name);
        }
    }
    Ok(())
}
