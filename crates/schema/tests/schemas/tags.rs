//! Tags on records and fields.

use crate::{parse, rows};
use klamm_schema::{Entity, EntityKind, TagChange};
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn a_tag_is_added_found_and_removed_by_its_path() {
    let table = "
        AVRO | {'type':'record','name':'R','namespace':'n','fields':[{'name':'a','type':'int'}]} | n.R | n.R.a
        AVRO | ['null',{'type':'array','items':{'type':'record','name':'R','fields':[{'name':'a','type':'int'}]}}] | R | R.a
        JSON | {'type':'object','properties':{'a':{'type':'string'}}} | object | object.a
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
