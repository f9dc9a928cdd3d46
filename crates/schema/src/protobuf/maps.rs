//! Converts between the two forms of a map. `map<key, value>` is shorthand for a repeated entry message with
//! two fields. Descriptors have only the expanded form, and Java's serializer prints that form.
//!
//! A record identifies its message by position, and explicit entry messages are counted. Entry messages
//! generated from the shorthand are therefore placed last, and the expanded form is collapsed only if no
//! message changes position.

use klamm_util::ordered::CollectOrdered;

use super::syntax::{Constant, Field, Label, Message, Syntax, camel_case};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn expand(message: &mut Message, syntax: Syntax) {
    for inner in &mut message.messages {
        expand(inner, syntax);
    }

    let label = matches!(syntax, Syntax::Unspecified | Syntax::Proto2).then_some(Label::Optional);
    let entry_field = |name: &str, number, type_name| Field {
        label,
        type_name,
        name: name.to_owned(),
        number,
        ..Field::default()
    };

    for field in &mut message.fields {
        let Some(key) = field.map_key.take() else { continue };
        let name = entry_name(&field.name);
        let value = std::mem::replace(&mut field.type_name, name.clone());
        field.label = Some(Label::Repeated);
        message.messages.push(Message {
            name,
            options: vec![("map_entry".to_owned(), Constant::Word("true".to_owned()))],
            fields: vec![entry_field("key", 1, key), entry_field("value", 2, value)],
            ..Message::default()
        });
    }
}

/// Collapses the maps of `message` and its nested messages to the shorthand. `scope` and all type names must
/// be fully qualified, with a leading dot.
pub(super) fn collapse(message: &mut Message, scope: &str, may_move_messages: bool) {
    for inner in &mut message.messages {
        collapse(inner, &format!("{scope}.{}", inner.name), may_move_messages);
    }

    let entries: BTreeMap<&str, _> = message
        .messages
        .iter()
        .filter_map(|inner| Some((inner.name.as_str(), inner.as_map_entry()?)))
        .collect_ordered();
    let counted = message.messages.iter().filter(|inner| !inner.is_group);
    if !may_move_messages && !counted.is_sorted_by_key(|inner| entries.contains_key(inner.name.as_str())) {
        return;
    }

    let mut collapsed = BTreeSet::new();
    for field in message.fields.iter_mut().filter(|field| field.label == Some(Label::Repeated)) {
        let name = entry_name(&field.name);
        if let Some((key, value)) = entries.get(name.as_str())
            && field.type_name == format!("{scope}.{name}")
            && collapsed.insert(name)
        {
            field.label = None;
            field.map_key = Some(key.type_name.clone());
            field.type_name = value.type_name.clone();
        }
    }
    message.messages.retain(|inner| !collapsed.contains(&inner.name));
}

fn entry_name(field_name: &str) -> String {
    camel_case(&format!("_{field_name}_entry"))
}
