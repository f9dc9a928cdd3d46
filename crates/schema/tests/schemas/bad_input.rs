//! Deep, wide and cyclic schemas and records produce a result or an error instead of a hang or a crash. Tests
//! run on threads with 2 MiB stacks, as the limits assume.

use crate::{double_quoted, from_hex, parse, parse_with, verdict};
use klamm_schema::SchemaType::{Avro, Json, Protobuf};
use klamm_schema::limits::{INCOMPATIBILITIES_MAX, NESTING_MAX};
use klamm_schema::{Policy, Schema};

/// Nests `level` inside itself `count` times. In `level`, `@` marks the inner content and `#` the level
/// number.
fn nested(level: &str, innermost: &str, count: usize) -> String {
    let (before, after) = level.rsplit_once('@').unwrap();
    format!("{}{innermost}{}", numbered(before, count, ""), after.repeat(count))
}

/// Repeats `item` `count` times. `#` is replaced by the item's number, and `%` by the next number.
fn numbered(item: &str, count: usize, separator: &str) -> String {
    let items =
        (0..count).map(|index| item.replace('#', &index.to_string()).replace('%', &(index + 1).to_string()));
    items.collect::<Vec<_>>().join(separator)
}

/// Builds a chain of `count` definitions, each of which references the next one at `@`.
fn chain(link: &str, count: usize, last: &str) -> Schema {
    let links =
        numbered(&format!("'#':{link}").replace('@', "{'$ref':'~/$defs/%'}"), count, ",").replace('~', "#");
    let draft = "'$schema':'https://json-schema.org/draft/2020-12/schema'";
    parse(Json, &format!("{{{draft},'$ref':'#/$defs/0','$defs':{{{links},'{count}':{last}}}}}"))
}

#[test]
fn nesting_is_accepted_up_to_the_limit_and_rejected_beyond_it() {
    for (language, level, old, new, deepest) in [
        (Avro, "{'type':'array','items':@}", "'int'", "'string'", NESTING_MAX),
        (
            Avro,
            "{'type':'record','name':'R#','fields':[{'name':'a','type':@}]}",
            "'int'",
            "'string'",
            NESTING_MAX / 3,
        ),
        (Json, "{'items':@}", "true", "false", NESTING_MAX),
        (Json, "{'not':@}", "true", "false", NESTING_MAX),
        (Protobuf, "message M {@}", "optional bool a = 1;", "optional bytes a = 1;", 32),
    ] {
        let [old_schema, new_schema] =
            [old, new].map(|innermost| parse(language, &nested(level, innermost, deepest)));
        assert_ne!(verdict(&new_schema, &old_schema, Policy::Strict), "fine");
        parse(language, &old_schema.formatted("serialized").unwrap_or_else(|| old_schema.normalized()));
        for count in [deepest + 1, 50_000] {
            assert!(
                parse_with(language, &nested(level, old, count), &[])
                    .unwrap_err()
                    .reason
                    .contains("nested deeper")
            );
        }
    }

    let many = ["a"; 50_000].join(".");
    for text in [
        format!("option a = {};", nested("{a:[@]}", "1", 50_000)),
        format!("option {many} = 1;"),
        format!("package {many};"),
    ] {
        assert!(parse_with(Protobuf, &text, &[]).unwrap_err().reason.contains("nested deeper"));
    }
}

#[test]
#[ignore = "slow"]
fn long_chains_of_definitions_terminate() {
    let arrays = nested("[@]", "1", NESTING_MAX);
    let objects = double_quoted(&nested("{'a':@}", "1", NESTING_MAX));
    for link in [
        "@",
        "{'allOf':[@,@]}",
        "{'anyOf':[@,@]}",
        "{'oneOf':[{'type':'null'},@]}",
        "{'not':@}",
        "{'if':@,'then':@}",
        "{'items':@}",
        "{'contains':false,'unevaluatedItems':@}",
        "{'contains':@,'maxContains':1}",
        "{'properties':{'a':@}}",
        "{'patternProperties':{'a':@}}",
        "{'additionalProperties':@}",
        "{'dependentSchemas':{'a':@}}",
        "{'allOf':[true],'unevaluatedProperties':@,'unevaluatedItems':@}",
    ] {
        let [old, new] = ["true", "false"].map(|last| chain(link, 1_000, last));
        assert_ne!(verdict(&new, &old, Policy::Strict), "fine", "{link}");
        let _ = old.encode(&arrays, None);
        let _ = old.encode(&objects, None);
    }

    // Start other recursive work at the deepest point of a walk.
    let last = format!("{{'uniqueItems':true,'pattern':'{}'}}", nested("(@)*", "a", 19));
    let pattern = format!("{{'patternProperties':{{'{}':false}}}}", nested("(@)*", "a", 19));
    let [old, new] = [&pattern, "{'properties':{'a':false}}"]
        .map(|last| chain("{'allOf':[true],'unevaluatedItems':@}", 196, last));
    assert_eq!(verdict(&new, &old, Policy::Strict), "fine");
    for value in [&arrays, "\"a\""] {
        assert!(chain("@", 395, &last).encode(value, None).is_ok());
    }
}

#[test]
fn long_chains_and_cycles_of_references_terminate() {
    let link = "{'type':'record','name':'R%','fields':[{'name':'a','type':['null','R#']}]}";
    for (count, expected) in [(100, "MISSING_UNION_BRANCH"), (2_000, "too complex")] {
        let links = numbered(link, count, "\n");
        let [old, new] = [1, 2].map(|size| {
            let first = format!("{{'type':'fixed','name':'R0','size':{size}}}");
            let references: Vec<_> = first.lines().chain(links.lines()).map(|text| ("r", text)).collect();
            parse_with(Avro, &format!("'R{count}'"), &references).unwrap()
        });
        assert_eq!(verdict(&new, &old, Policy::Strict), expected);
    }
    let deep = nested("message M {@}", "", 31);
    for count in [198, 2_000] {
        let files = numbered(&format!("#:package p#; import '%'; {deep}"), count, "\n");
        let references: Vec<_> = files.lines().filter_map(|file| file.split_once(':')).collect();
        assert_eq!(parse_with(Protobuf, "import '0';", &references).is_ok(), count < NESTING_MAX);
    }
    let cycle = parse_with(Protobuf, "import 'a';", &[("a", "import 'b';"), ("b", "import 'a';")]);
    assert!(cycle.unwrap_err().reason.contains("imports itself"));
    let cycle = parse_with(Json, "{'$ref':'a'}", &[("a", "{'$ref':'b'}"), ("b", "{'$ref':'a'}")]).unwrap();
    assert!(cycle.encode("1", None).unwrap_err().reason.contains("nested deeper"));
    assert_eq!(verdict(&parse(Json, "{'type':'null'}"), &cycle, Policy::Strict), "TYPE_CHANGED");
}

#[test]
#[ignore = "slow"]
fn checking_a_megabyte_of_branches_terminates() {
    let one_of = |first: &str, branch: &str| {
        parse(Json, &format!("{{'oneOf':[{first}{}]}}", numbered(branch, 30_000, ",")))
    };
    let old = one_of("", "{'type':'string','const':'old #'}");
    assert!(old.canonical().len() > 1 << 20);
    assert_eq!(verdict(&one_of("{'const':0},", "{'const':'old #'}"), &old, Policy::Strict), "fine");
    assert_eq!(verdict(&one_of("", "{'const':'new #'}"), &old, Policy::Strict), "too complex");
    assert!(old.encode("\"old 7\"", None).is_ok());
}

#[test]
#[ignore = "slow"]
fn a_megabyte_of_messages_is_compared_and_incompatibilities_are_capped() {
    let messages = numbered(
        "message M# { optional M% next = 1 [deprecated = true]; optional bool value = 2; }",
        12_000,
        "",
    );
    let [old, new] = ["bool", "bytes"]
        .map(|name| parse(Protobuf, &(messages.replace("bool", name) + "message M12000 {}")));
    assert_eq!(new.check_can_read(&old, Policy::Strict).unwrap().len(), INCOMPATIBILITIES_MAX);
}

#[test]
#[ignore = "slow"]
fn an_exponential_search_is_aborted() {
    assert_eq!(
        chain("{'allOf':[@,@]}", 60, "true").encode("1", None).unwrap_err().reason,
        "too complex to check"
    );
    let twins = numbered("{'type':'record','name':'R#','fields':[{'name':'a','type':['R0','R1']}]}", 2, ",");
    let error = parse(Avro, &format!("[{twins}]"))
        .encode(&double_quoted(&nested("{'a':@}", "1", 60)), None)
        .unwrap_err();
    assert_eq!(error.reason, "too complex to check");
}

#[test]
fn counts_and_lengths_in_a_record_are_not_trusted() {
    let huge = from_hex("feffffffffffffff7f");
    for (schema, expected) in [
        ("{'type':'array','items':'null'}", "exceeds the limit"),
        ("{'type':'map','values':'null'}", "unexpected end of input"),
        ("'string'", "bytes, but only"),
        ("{'type':'fixed','name':'F','size':2147483647}", "bytes, but only"),
        ("{'type':'record','name':'R','fields':[{'name':'a','type':'R'}]}", "nested deeper"),
    ] {
        assert!(parse(Avro, schema).decode(&huge).unwrap_err().reason.contains(expected), "{schema}");
    }
    assert!(parse(Protobuf, "message M {}").decode(&huge).is_err());
    assert!(parse(Json, "true").decode(&[b'['; 100_000]).unwrap_err().reason.contains("nested deeper"));
}

#[test]
fn deep_records_round_trip_or_are_rejected() {
    let list = parse(Avro, "{'type':'record','name':'R','fields':[{'name':'a','type':['null','R']}]}");
    let deepest = [vec![2; 99], vec![0]].concat();
    assert_eq!(list.encode(&list.decode(&deepest).unwrap(), None), Ok(deepest));
    assert!(list.decode(&[2; 100_000]).unwrap_err().reason.contains("nested deeper"));

    let tree = parse(
        Protobuf,
        "import 'google/protobuf/any.proto'; message M { map<bool, M> a = 1; optional google.protobuf.Any b = 2; }",
    );
    let anys = |count| {
        format!("{{'a':{{}},'b':{}}}", nested("{'@type':'google.protobuf.Any','value':@}", "{}", count))
    };
    for text in [nested("{'a':{'true':@}}", "{'a':{}}", 99), anys(98)].map(|text| double_quoted(&text)) {
        assert_eq!(tree.decode(&tree.encode(&text, None).unwrap()), Ok(text));
    }
    assert!(tree.encode(&double_quoted(&anys(99)), None).unwrap_err().reason.contains("nested deeper"));
    let groups = [vec![0], vec![0x0b; 5_000], vec![0x0c; 5_000]].concat();
    assert!(
        parse(Protobuf, "message M { optional M a = 1; }")
            .decode(&groups)
            .unwrap_err()
            .reason
            .contains("nested deeper")
    );
}
