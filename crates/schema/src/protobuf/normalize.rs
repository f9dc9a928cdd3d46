//! Normalizes a file, so that equivalent files have the same text.
//!
//! Type names are fully qualified, options are written as a descriptor would give them and sorted by name,
//! and each range gets its own statement. Messages are never reordered, because records identify them by
//! position.

use klamm_util::sort::SharedSort;

use super::fields::Fields;
use super::maps;
use super::pool::{Pool, ScopeIndex};
use super::print::print;
use super::syntax::{Constant, Enum, Extend, Field, File, Message, Options, Reserved, Syntax, camel_case};
use crate::limits::TEXT_BYTES_MAX;
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Order {
    /// Fields and enum values keep their order.
    Preserved,
    /// Fields and enum values are sorted, and every map uses the shorthand. A serializer that normalizes
    /// schemas counts messages this way.
    ByNumber,
}

/// Returns the normalized text. `file` must be in `pool`, with its package at `scope`.
pub(super) fn normalize(file: &File, pool: &Pool, scope: ScopeIndex, order: Order) -> String {
    let mut file = file.clone();
    let mut normalizer = Normalizer { pool, order, remaining_bytes: TEXT_BYTES_MAX };
    if file.syntax == Syntax::Proto2 {
        file.syntax = Syntax::Unspecified;
    }
    file.imports.shared_sort();
    file.imports.dedup();

    maps::expand(&mut file.body, file.syntax);
    normalizer.options(scope, "File", &mut file.body.options);
    normalizer.body(scope, &mut file.body);
    maps::collapse(
        &mut file.body,
        format!(".{}", file.package).trim_end_matches('.'),
        order == Order::ByNumber,
    );

    for service in &mut file.services {
        normalizer.options(scope, "Service", &mut service.options);
        for method in &mut service.methods {
            normalizer.options(scope, "Method", &mut method.options);
            for parameter in [&mut method.input, &mut method.output] {
                parameter.type_name = pool.qualified_name(scope, &parameter.type_name);
            }
        }
    }

    print(&file)
}

struct Normalizer<'a> {
    pool: &'a Pool,
    order: Order,
    remaining_bytes: usize,
}

impl Normalizer<'_> {
    fn body(&mut self, scope: ScopeIndex, body: &mut Message) {
        split_reserved(&mut body.reserved);
        self.fields(scope, &mut body.fields);
        for oneof in &mut body.oneofs {
            self.options(scope, "Oneof", &mut oneof.options);
            self.fields(scope, &mut oneof.fields);
        }
        if self.order == Order::ByNumber {
            body.oneofs.shared_sort_by_key(|oneof| oneof.fields.first().map(|field| field.number));
        }

        for inner in &mut body.messages {
            self.options(scope, "Message", &mut inner.options);
            for (ranges, mut options) in std::mem::take(&mut inner.extension_ranges) {
                self.options(scope, "ExtensionRange", &mut options);
                inner.extension_ranges.extend(ranges.into_iter().map(|range| (vec![range], options.clone())));
            }
            inner.extension_ranges.shared_sort();
            self.body(self.pool.child_scope(scope, &inner.name), inner);
        }
        for inner in &mut body.enums {
            self.enumeration(scope, inner);
        }

        // Blocks that extend the same message are merged into the first of them.
        let mut positions = BTreeMap::new();
        for extend in std::mem::take(&mut body.extends).into_iter().filter(|extend| !extend.fields.is_empty())
        {
            let position = *positions
                .entry(self.pool.qualified_name(scope, &extend.extendee))
                .or_insert_with_key(|extendee| {
                    body.extends.push(Extend { extendee: extendee.clone(), fields: Vec::new() });
                    body.extends.len() - 1
                });
            body.extends[position].fields.extend(extend.fields);
        }
        for extend in &mut body.extends {
            self.fields(scope, &mut extend.fields);
        }
    }

    fn fields(&mut self, scope: ScopeIndex, fields: &mut [Field]) {
        for field in fields.iter_mut() {
            let kind = self.pool.kind(scope, &field.type_name);
            if !field.is_group {
                field.type_name = self.pool.qualified_name(scope, &field.type_name);
            }
            if self.order == Order::Preserved && field.json_name() == camel_case(&field.name) {
                field.options.retain(|(name, _)| name != "json_name");
            }
            for (_, default) in field.options.iter_mut().filter(|(name, _)| name == "default") {
                if let Some(normalized) = kind.and_then(|kind| self.pool.normalized_constant(kind, default)) {
                    *default = normalized;
                }
            }
            self.options(scope, "Field", &mut field.options);
        }
        if self.order == Order::ByNumber {
            fields.shared_sort_by_key(|field| field.number);
        }
    }

    fn enumeration(&mut self, scope: ScopeIndex, enumeration: &mut Enum) {
        split_reserved(&mut enumeration.reserved);
        self.options(scope, "Enum", &mut enumeration.options);
        for value in &mut enumeration.values {
            self.options(scope, "EnumValue", &mut value.options);
        }
        if self.order == Order::ByNumber {
            // proto3 requires zero to come first, even before negative numbers.
            enumeration
                .values
                .shared_sort_by_key(|value| (value.number != 0, value.number, value.name.clone()));
        }
    }

    fn options(&mut self, scope: ScopeIndex, element: &str, options: &mut Options) {
        if options.is_empty() {
            return;
        }
        let codec = self.pool.options_codec(element, scope);
        let (bytes, unknown) = codec.encode(options);
        if let Ok(known) =
            Fields::read([&bytes[..]]).and_then(|fields| codec.decode(&fields, &mut self.remaining_bytes))
        {
            *options = [known, unknown].concat();
        }
        sort_members(options);
    }
}

fn sort_members(members: &mut Options) {
    members
        .shared_sort_by(|left, right| left.0.trim_matches(['(', ')']).cmp(right.0.trim_matches(['(', ')'])));
    for (_, value) in members {
        sort_constant(value);
    }
}

fn sort_constant(constant: &mut Constant) {
    match constant {
        Constant::Message(members) => sort_members(members),
        Constant::List(items) => items.iter_mut().for_each(sort_constant),
        Constant::Word(_) | Constant::Text(_) => {}
    }
}

fn split_reserved(reserved: &mut Vec<Reserved>) {
    let ranges = reserved.iter().flat_map(Reserved::ranges).map(|range| Reserved::Numbers(vec![*range]));
    let names = reserved.iter().flat_map(Reserved::names).map(|name| Reserved::Names(vec![name.clone()]));
    *reserved = ranges.chain(names).collect();
    reserved.shared_sort();
}
