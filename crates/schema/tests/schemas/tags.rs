//! Tests for tags on records and fields.

use crate::{parse, rows};
use klamm_schema::{Entity, EntityKind, SchemaType, TagChange};
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn a_tag_is_added_found_and_removed_by_its_path() {
    let table = "
        AVRO | {'type':'record','name':'R','namespace':'n','fields':[{'name':'a','type':'int'}]} | n.R | n.R.a
        AVRO | ['null',{'type':'array','items':{'type':'record','name':'R','fields':[{'name':'a','type':'int'}]}}] | R | R.a
        JSON | {'type':'object','properties':{'a':{'type':'string'}}} | object | object.a
        JSON | {'additionalProperties':{'type':'object','properties':{'a':{'type':'string'}}}} | object.additionalProperties.object | object.additionalProperties.object.a
        PROTOBUF | syntax = 'proto3'; package p; message M { message N { int32 a = 1; } } | M.N | M.N.a
    ";
    for [language, text, record, field] in rows(table) {
        let language = language.parse().unwrap();
        let schema = parse(language, text);
        for (kind, path) in [(EntityKind::Record, record), (EntityKind::Field, field)] {
            let entity = Entity { kind, path: path.to_owned() };
            let tags = vec!["PII".to_owned(), "PRIVATE".to_owned()];
            let addition = TagChange { added: tags.clone(), is_required: true, ..TagChange::default() };
            let tagged = parse(
                language,
                &schema.with_tags(&BTreeMap::from([(entity.clone(), addition.clone())])).unwrap(),
            );
            assert_eq!(tagged.tags(), Ok(vec![(entity.clone(), tags.clone())]), "{tagged:?}");

            let removal = TagChange { removed: BTreeSet::from_iter(tags), ..TagChange::default() };
            let untagged = parse(language, &tagged.with_tags(&BTreeMap::from([(entity, removal)])).unwrap());
            assert_eq!(untagged.tags(), Ok(Vec::new()));

            let missing = Entity { kind, path: format!("{path}x") };
            assert!(schema.with_tags(&BTreeMap::from([(missing, addition)])).is_err());
        }
    }
}

#[test]
fn a_short_name_that_matches_two_fields_is_rejected() {
    let address = |namespace| {
        format!("{{'type':'record','name':'{namespace}.Address','fields':[{{'name':'s','type':'int'}}]}}")
    };
    let schema = parse(SchemaType::Avro, &format!("[{},{}]", address("bill"), address("ship")));
    let change = TagChange { added: vec!["PII".to_owned()], is_required: true, ..TagChange::default() };
    let changes =
        BTreeMap::from([(Entity { kind: EntityKind::Field, path: "Address.s".to_owned() }, change)]);
    let error = schema.with_tags(&changes).unwrap_err().to_string();
    assert!(error.contains("`bill.Address.s` or `ship.Address.s`"), "{error}");
}

#[test]
fn a_descriptor_keeps_tags_when_the_text_does_not_import_their_definition() {
    let text = "syntax = 'proto3'; message M { string a = 1 [(confluent.field_meta).tags = 'PII']; }";
    let schema = parse(SchemaType::Protobuf, text);
    assert_eq!(parse(SchemaType::Protobuf, &schema.formatted("serialized").unwrap()).tags(), schema.tags());
}
