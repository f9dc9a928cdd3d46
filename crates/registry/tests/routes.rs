//! Tests of routes and error codes, driven by the transcripts in `routes.txt`.

use klamm_registry::InMemoryRegistry;
use serde_json::{Value, json};

pub fn schema(name: &str) -> String {
    let record = |name, fields: &str| format!(r#"{{"type":"record","name":"{name}","fields":[{fields}]}}"#);
    match name {
        "A" => record("R", r#"{"name":"a","type":"int"}"#),
        "A_SORTED" => {
            r#"{"fields": [{"name": "a", "type": "int"}], "name": "R", "type": "record"}"#.to_owned()
        }
        "B" => record("R", r#"{"name":"a","type":"int"},{"name":"b","type":"int","default":0}"#),
        "C" => record("R", r#"{"name":"a","type":"int"},{"name":"b","type":"int"}"#),
        "D" => record("R", ""),
        "WRONG_DEFAULT" => record("R", r#"{"name":"a","type":"int","default":null}"#),
        "WRONG_NAMESPACE" => {
            r#"{"type":"record","name":"R","namespace":"shop-db.public","fields":[]}"#.to_owned()
        }
        "A_TAGGED" | "B_TAGGED" => {
            schema(&name[..1]).replacen(r#""int""#, r#""int","confluent:tags":["PII"]"#, 1)
        }
        "UNSORTED_PROTO" => {
            "syntax = \"proto3\";\n\nmessage Order {\n  string note = 2;\n  int64 id = 1;\n}\n".to_owned()
        }
        "SORTED_PROTO" => "syntax = \"proto3\"; message Order { int64 id = 1; string note = 2; }".to_owned(),
        "USER" => record("U", r#"{"name":"r","type":"R"}"#),
        "RESOLVED" => record("U", &format!(r#"{{"name":"r","type":{}}}"#, schema("A"))),
        "OPEN" => r#"{"type":"object","properties":{"a":{"type":"string"}}}"#.to_owned(),
        _ => panic!("unknown test schema {name}"),
    }
}

/// Replaces each `<NAME>` with the test schema of that name.
pub fn expand_schemas(text: &str) -> String {
    let part = |(index, part): (usize, &str)| {
        if index % 2 == 0 { part.to_owned() } else { json!(schema(part)).to_string() }
    };
    text.split(['<', '>']).enumerate().map(part).collect()
}

pub struct Line<'a> {
    pub method: &'a str,
    pub target: &'a str,
    pub body: Option<Value>,
    expected: &'a str,
}

impl Line<'_> {
    pub fn all(script: &str) -> impl Iterator<Item = Line<'_>> {
        script.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
            let (request, expected) = line.split_once(" => ").unwrap();
            let mut words = request.splitn(3, ' ');
            let method = words.next().unwrap();
            let target = words.next().unwrap();
            Line {
                method,
                target,
                body: words.next().map(|body| expand_schemas(body).parse().unwrap()),
                expected,
            }
        })
    }

    pub fn check(&self, response: &Value) {
        let Self { method, target, body, expected } = self;
        let is_match =
            match expected.strip_prefix('!').map(|error| error.split_once(' ').unwrap_or((error, ""))) {
                Some((code, fragment)) => {
                    response["error_code"].as_u64() == code.parse().ok()
                        && response["message"].as_str().unwrap().contains(fragment)
                }
                None => *response == expand_schemas(expected).parse::<Value>().unwrap(),
            };
        assert!(is_match, "{method} {target} {}: expected {expected}, got {response}", json!(body));
    }

    pub fn run_on(&self, registry: &mut InMemoryRegistry) {
        let method = self.method.trim_start_matches('+');
        let accepts_unknown_properties = self.method.starts_with('+');
        self.check(&registry.call(method, self.target, json!(self.body), accepts_unknown_properties));
    }
}

#[test]
fn transcripts_pass_with_and_without_compaction_and_restart_before_each_request() {
    for script in include_str!("routes.txt").split("\n\n") {
        let mut steady = InMemoryRegistry::default();
        let mut restarted = InMemoryRegistry::default();
        for line in Line::all(script) {
            line.run_on(&mut steady);
            line.run_on(&mut restarted);
            restarted = restarted.compacted();
        }
    }
}

#[test]
fn references_that_are_too_deep_or_circular_are_rejected() {
    let body = |number: i32, to: i32| {
        let references = json!([{ "name": format!("F{to}"), "subject": format!("s{to}"), "version": 1 }]);
        json!({ "schema": format!(r#"{{"type":"fixed","name":"F{number}","size":1}}"#), "references": (to > 0).then_some(references) })
    };
    let mut registry = InMemoryRegistry::default();
    for (number, to) in (1..=101).map(|number| (number, number - 1)).chain([(201, 202), (202, 201)]) {
        let key = json!({ "keytype": "SCHEMA", "subject": format!("s{number}"), "version": 1 });
        let mut value = body(number, to);
        value["id"] = number.into();
        registry.append(key.to_string().as_bytes(), Some(value.to_string().as_bytes()));
    }
    for (to, fragment) in [(101, "100 levels"), (201, "is circular"), (100, r#"{"id":203}"#)] {
        let response = registry.call("POST", "/subjects/new/versions", body(0, to), false).to_string();
        assert!(response.contains(fragment), "{response}");
    }
}

#[test]
#[ignore = "slow"]
fn a_schema_list_has_a_size_limit_and_the_error_suggests_a_limit_that_fits() {
    let mut registry = InMemoryRegistry::default();
    let mut call = |method, target: &str, body| registry.call(method, target, body, false);
    let large = json!({ "type": "record", "name": "R", "doc": "x".repeat(900_000), "fields": [] });
    call("POST", "/subjects/large/versions", json!({ "schema": large.to_string() }));
    for index in 0..40 {
        let references = json!([{ "name": "R", "subject": "large", "version": 1 }]);
        let body = json!({ "schema": schema("USER"), "references": references });
        assert!(call("POST", &format!("/subjects/s{index}/versions"), body)["id"].is_number());
    }
    let error = call("GET", "/schemas?format=resolved", Value::Null);
    assert!(
        error["message"].as_str().is_some_and(|message| message.contains("limit=37")),
        "{:.200}",
        error.to_string()
    );
    assert_eq!(call("GET", "/schemas?format=resolved&limit=37", Value::Null).as_array().unwrap().len(), 37);
}
