//! Compares results on generated schemas with other implementations. Those have to be downloaded, so these
//! are interop tests: `cargo xtask test --interop -p schema --nocapture`.

use crate::generate::{Rng, json_value, schema_and_record};
use crate::protobuf::EVERYTHING;
use crate::{parse, verdict};
use base64::prelude::{BASE64_STANDARD, Engine};
use klamm_schema::Policy;
use klamm_schema::SchemaType::{Avro, Json, Protobuf};
use serde_json::Value;
use std::collections::BTreeMap;

/// Returns `full` with `--long`, and otherwise a tenth of it.
fn seed_count(full: u64) -> u64 {
    if klamm_long_runs::is_long() { full } else { full / 10 }
}

/// A temporary directory in which an oracle is installed and run.
struct OracleDir(tempfile::TempDir);

impl OracleDir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    fn run(&self, command: &str) -> Vec<u8> {
        let output =
            std::process::Command::new("sh").args(["-c", command]).current_dir(&self.0).output().unwrap();
        assert!(
            output.status.success(),
            "{command}: {:.3000}",
            String::from_utf8_lossy(&[output.stderr, output.stdout].concat())
        );
        output.stdout
    }

    fn lines(&self, command: &str) -> Vec<String> {
        String::from_utf8(self.run(command)).unwrap().lines().map(str::to_owned).collect()
    }

    fn with_buf() -> Self {
        let dir = Self::new();
        dir.run(
            "npm install --prefix . @bufbuild/buf@1.76.0 && ln -s node_modules/@bufbuild/buf-*/bin/buf buf",
        );
        dir
    }
}

#[test]
#[ignore = "interop: needs Java and Maven"]
fn avro_agrees_with_java() {
    let pair_count = seed_count(10_000);
    let dir = OracleDir::new();
    dir.write(
        "pom.xml",
        "<project><modelVersion>4.0.0</modelVersion><groupId>test</groupId><artifactId>oracle</artifactId>\
         <version>1</version><dependencies><dependency><groupId>org.apache.avro</groupId>\
         <artifactId>avro</artifactId><version>1.12.1</version></dependency></dependencies></project>",
    );
    dir.run("mvn -q -B dependency:copy-dependencies -DoutputDirectory=libs");

    let mut cases = Vec::new();
    let mut ours = Vec::new();
    for seed in 0..pair_count {
        let [(new, _), (old, record)] = [0, 1].map(|variant| schema_and_record(Avro, seed, variant));
        let reader = parse(Avro, &new);
        let writer = parse(Avro, &old);
        let bytes = writer.encode(&record, None).unwrap();
        let verdict =
            if verdict(&reader, &writer, Policy::Strict) == "fine" { "COMPATIBLE" } else { "INCOMPATIBLE" };
        cases.push(format!(
            "{new}\t{old}\t{}",
            bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        ));
        ours.push(format!("{}\t{verdict}\t{}", reader.canonical(), writer.decode(&bytes).unwrap()));
    }

    dir.write("questions", cases.join("\n"));
    dir.write("AvroOracle.java", include_str!("AvroOracle.java"));
    let theirs = dir.lines("java -cp 'libs/*' AvroOracle.java questions");
    (0..ours.len()).for_each(|index| assert_eq!(ours[index], theirs[index], "{}", cases[index]));

    let incompatible_count = ours.iter().filter(|result| result.contains("INCOMPATIBLE")).count();
    println!(
        "Avro: canonical text, verdict and record match Java's for {pair_count} pairs, of which \
         {incompatible_count} are incompatible"
    );
}

#[test]
#[ignore = "interop: needs npm"]
fn descriptors_and_records_agree_with_buf() {
    let schema_count = seed_count(200);
    let dir = OracleDir::with_buf();
    let meta = include_str!("../../src/protobuf/builtin/confluent.txt").split("\n\n").next().unwrap();
    dir.write("module/confluent/meta.proto", meta);

    // A descriptor set is an ordinary message, so a schema for it is the simplest way to read and write one.
    let set = parse(Protobuf, "message Set { repeated bytes file = 1; }");
    let files =
        |bytes: &[u8]| serde_json::from_str::<Value>(&set.decode(&[&[0], bytes].concat()).unwrap()).unwrap();

    let generated =
        (0..schema_count).map(|seed| (schema_and_record(Protobuf, seed, 0), format!("p{seed}.M")));
    let everything =
        (EVERYTHING.to_owned(), r#"{"id":1,"lines":{"a":{"part":[{"state":"LOST"}]}}}"#.to_owned());
    for ((text, record), message) in generated.chain([(everything, "shop.orders.Order".to_owned())]) {
        let schema = parse(Protobuf, &text);
        dir.write("module/a.proto", schema.canonical());
        let mut built = files(&dir.run("./buf build module --path module/a.proto --as-file-descriptor-set --exclude-source-info -o - | tee theirs.binpb"));
        let own_file = built["file"].as_array_mut().unwrap().last_mut().unwrap();
        assert!(parse(Protobuf, own_file.as_str().unwrap()).is_same_as(&schema), "{text}");

        let renamed = [
            &BASE64_STANDARD.decode(schema.formatted("serialized").unwrap()).unwrap()[..],
            b"\x0a\x07a.proto",
        ]
        .concat();
        *own_file = BASE64_STANDARD.encode(renamed).into();
        dir.write("ours.binpb", &set.encode(&built.to_string(), None).unwrap()[1..]);
        let as_json =
            |name| {
                serde_json::from_slice::<Value>(&dir.run(&format!(
                    "./buf build {name}.binpb --path a.proto --exclude-imports -o -#format=json"
                )))
                .unwrap()
            };
        assert_eq!(without_json_names(as_json("ours")), without_json_names(as_json("theirs")), "{text}");

        let bytes = schema.encode(&record, None).unwrap();
        let convert = |name: &str, content: &[u8], format: &str| {
            dir.write(name, content);
            dir.run(&format!(
                "./buf convert theirs.binpb --type {message} --from {name} --to -#format={format}"
            ))
        };
        let their_bytes = convert("record.json", record.as_bytes(), "binpb");
        let printed = schema.decode(&[&[0], &their_bytes[..]].concat()).unwrap();
        let expected = convert("record.json", record.as_bytes(), "json");
        assert_eq!(convert("record.json", printed.as_bytes(), "json"), expected, "{text} {record}");
        // Field order is unspecified, so compare lengths instead of bytes. buf cannot read an empty file.
        assert_eq!(bytes.len() - 1, their_bytes.len(), "{text} {record}");
        assert!(
            their_bytes.is_empty() || convert("record.binpb", &bytes[1..], "json") == expected,
            "{text} {record}"
        );
    }

    println!(
        "Protobuf: descriptors and records match buf's in both directions for {} schemas",
        schema_count + 1
    );
}

#[test]
#[ignore = "interop: needs npm"]
fn compatibility_differs_from_buf_only_in_known_cases() {
    let pair_count = seed_count(2_000);
    let dir = OracleDir::with_buf();

    let mut ours = Vec::new();
    for seed in 0..pair_count {
        let [old, new] = [(0, "old"), (1, "new")].map(|(variant, side)| {
            let text = schema_and_record(Protobuf, seed, variant).0;
            dir.write(&format!("{side}/{seed}.proto"), &text);
            parse(Protobuf, &text)
        });
        ours.push(verdict(&new, &old, Policy::Strict));
    }

    // A registry allows a field to be deleted without reserving its number.
    dir.write(
        "new/buf.yaml",
        "{version: v2, breaking: {use: [WIRE], except: [FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED]}}",
    );
    let mut theirs: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for line in dir.lines("./buf breaking new --against old --error-format json; test $? = 100") {
        let finding: Value = serde_json::from_str(&line).unwrap();
        let seed = finding["path"].as_str().unwrap().trim_matches(|letter: char| !letter.is_ascii_digit());
        theirs.entry(seed.parse().unwrap()).or_default().push(format!(
            "{} {}",
            finding["type"],
            finding["message"].as_str().unwrap()
        ));
    }

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (seed, ours) in ours.into_iter().enumerate() {
        let outcome = match (ours, theirs.get(&seed)) {
            ("fine", None) => "both compatible",
            ("fine", Some(findings)) => {
                findings.iter().map(|finding| allowed_by_registries(finding)).min().unwrap()
            }
            (_, Some(_)) => "both breaking",
            ("ONEOF_FIELD_REMOVED", None) => "only Klamm: field deleted from a oneof",
            (rule, None) => panic!("only Klamm reports {rule} for seed {seed}"),
        };
        *counts.entry(outcome).or_default() += 1;
    }
    println!("Protobuf: {pair_count} pairs compared with buf breaking: {counts:#?}");
}

fn allowed_by_registries(finding: &str) -> &'static str {
    let known = [
        ("FIELD_SAME_ONEOF", "only buf: field into or out of a oneof"),
        ("FIELD_WIRE_COMPATIBLE_CARDINALITY", "only buf: label of a string or message"),
        ("MESSAGE_SAME_REQUIRED_FIELDS", "only buf: label of a string or message"),
        ("\"enum\"", "only buf: enum and integer"),
        ("\"bytes\" to \"string\"", "only buf: bytes to string"),
        ("Entry\" to \"", "only buf: map renamed"),
    ];
    known
        .iter()
        .find(|known| finding.contains(known.0))
        .unwrap_or_else(|| panic!("only buf reports {finding}"))
        .1
}

#[test]
#[ignore = "interop: needs Python"]
fn json_schema_agrees_with_python() {
    let pair_count = seed_count(3_000);
    const VALUE_COUNT: u64 = 80;
    let dir = OracleDir::new();
    dir.run("python3 -m venv python && python/bin/pip -q install jsonschema==4.26.0");
    dir.write(
        "oracle.py",
        "import json, jsonschema\nfor schema, values in map(json.loads, open('questions')):\n    \
         print(*map(int, map(jsonschema.Draft202012Validator(schema).is_valid, values)), sep='')",
    );

    let mut cases = Vec::new();
    let mut ours = Vec::new();
    let mut compatible = Vec::new();
    for seed in 0..pair_count {
        let values: Vec<String> =
            (0..VALUE_COUNT).map(|index| json_value(Rng::new(seed + index, 0), 2)).collect();
        let [old, new] = [0, 1].map(|variant| parse(Json, &schema_and_record(Json, seed, variant).0));
        if !new.is_same_as(&old) && verdict(&new, &old, Policy::Strict) == "fine" {
            compatible.push(ours.len());
        }
        for schema in [old, new] {
            cases.push(format!("[{},[{}]]", schema.canonical(), values.join(",")));
            ours.push(
                values
                    .iter()
                    .map(|value| if schema.encode(value, None).is_ok() { '1' } else { '0' })
                    .collect::<String>(),
            );
        }
    }

    dir.write("questions", cases.join("\n"));
    let theirs = dir.lines("python/bin/python oracle.py");
    (0..ours.len()).for_each(|index| assert_eq!(ours[index], theirs[index], "{}", cases[index]));

    let mut still_valid_count = 0;
    for &old in &compatible {
        assert!(
            theirs[old].bytes().zip(theirs[old + 1].bytes()).all(|(was, is)| was <= is),
            "{:?}",
            &cases[old..old + 2]
        );
        still_valid_count += theirs[old].matches('1').count();
    }

    println!(
        "JSON Schema: {} validations match Python's; across {} compatible changes, all {still_valid_count} \
         valid values stayed valid",
        2 * pair_count * VALUE_COUNT,
        compatible.len()
    );
}

/// Removes `jsonName`. buf writes the default JSON name of each field, but Confluent's registry omits it.
fn without_json_names(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(without_json_names).collect(),
        Value::Object(members) => {
            let kept = members.into_iter().filter(|(name, _)| name != "jsonName");
            kept.map(|(name, value)| (name, without_json_names(value))).collect()
        }
        other => other,
    }
}
