//! Tests of the series that a file produces. The expected names are those of the exporter's versions 0.20.0 and 1.0.1.

use crate::{Attribute, Config, Exporter, Generation, Value};

const SIZE: &str = "kafka.log type=Log name=Size topic=a.b partition=0 Value 7";
const IN: &str = "kafka.server type=Topics name=BytesInPerSec Count 3";
const IN_RATE: &str = "kafka.server type=Topics name=BytesInPerSec OneMinuteRate 2";

/// Each attribute is given as its domain, properties, name and value.
fn scrape(exporter: &mut Exporter, attributes: &[&str]) -> Vec<String> {
    for line in attributes {
        let words = Vec::from_iter(line.split(' '));
        let [domain, properties @ .., name, value] = &words[..] else { panic!("{line}") };
        let properties = &Vec::from_iter(properties.iter().map(|pair| pair.split_once('=').unwrap()));
        exporter.add(&Attribute {
            domain,
            properties,
            name,
            value: value.parse().map_or(Value::Text(value), Value::Integer),
        });
    }
    exporter.finish(&|_| true).lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

fn exporter(file: &str) -> Exporter {
    Exporter::new(Config::parse(file).unwrap(), Generation::V1)
}

#[test]
fn without_rules_every_number_has_its_default_name() {
    for file in ["", "---\n", "{}", "# nothing\r\n", "rules:\n- pattern: '.*'"] {
        let lines = scrape(&mut exporter(file), &[SIZE, "kafka.server type=raft current-state leader"]);
        assert_eq!(lines, [r#"kafka_log_Log_Value{name="Size",partition="0",topic="a.b"} 7.0"#], "{file}");
    }
}

#[test]
fn patterns_and_replacements_have_javas_meaning() {
    for (rule, expected) in [
        (r"{pattern: 'kafka.(\w+)\<type=(\w+)', name: '$1_x-$20'}", "log_x_Log0 7.0"),
        (r"{pattern: '(\w+)<type', name: $1}", "g 7.0"),
        (r"{pattern: 'topic=(?<t>\Qa.b\E)', name: '1${t}'}", "_1a_b 7.0"),
        (
            r"{pattern: 'topic=(?!__)([\w-.]+),', name: a, labels: {t: $1, q: 0.50, e: ''}}",
            r#"a{q="0.50",t="a.b"} 7.0"#,
        ),
        ("{pattern: '<>(.+)', name: a$1, cache: true, valueFactor: 0.5}", "aValue:_cache_ 3.5"),
        ("{pattern: '<>(value)', name: $1, attrNameSnakeCase: yes}", "value 7.0"),
        ("{<<: {name: a, value: 1}, pattern: Size, value: 2}", "a 2.0"),
    ] {
        assert_eq!(scrape(&mut exporter(&format!("rules: [{rule}, {{}}]")), &[SIZE]), [expected], "{rule}");
    }
}

#[test]
fn suffixes_and_duplicates_depend_on_the_exporters_version() {
    let file =
        "rules: [{pattern: Size, name: a_total, type: GAUGE}, {pattern: Bytes, name: b, type: COUNTER}]";
    let lines = |generation| {
        scrape(&mut Exporter::new(Config::parse(file).unwrap(), generation), &[SIZE, IN, IN_RATE])
    };

    assert_eq!(lines(Generation::V0), ["a_total 7.0", "b 3.0"]);
    assert_eq!(
        lines(Generation::V1),
        [
            "a 7.0",
            r#"b_total{_objectname="kafka.server<type=Topics, name=BytesInPerSec><>Count"} 3.0"#,
            r#"b_total{_objectname="kafka.server<type=Topics, name=BytesInPerSec><>OneMinuteRate"} 2.0"#,
        ]
    );
}

#[test]
fn lists_of_mbeans_select_what_is_exported() {
    for (file, count) in [
        ("whitelistObjectNames: ['kafka.*:name=Si?e,*']", 1),
        ("whitelistObjectNames: [\n'kafka.log:*',\n'other:*'\n]\nssl: false", 1),
        ("includeObjectNames: ['kafka.log:name=Size,type=Log']", 0),
        ("includeObjectNames: ['*:*']\nblacklistObjectNames: ['kafka.log:*']", 2),
        ("excludeObjectNameAttributes: {'kafka.server:name=BytesInPerSec,type=Topics': [Count]}", 2),
    ] {
        assert_eq!(scrape(&mut exporter(file), &[SIZE, IN, IN_RATE]).len(), count, "{file}");
    }
}

#[test]
fn errors_name_their_line() {
    for (file, expected) in [
        ("rules:\n- pattern: a\n- name: b\n  pattern: '('", "line 4: invalid pattern"),
        ("rules:\n- pattern: \"\\w\"", "line 2: "),
        ("rules:\n- name: a", "line 2: this rule has name, so it also needs pattern"),
        ("\nlowercaseOutputName: maybe", "line 2: expected true or false"),
        ("httpServer:\n  ssl:\n    mutualTLS: true", "line 3: Klamm does not support mutualTLS"),
        (
            "httpServer:\n  authentication:\n    basic: {username: a, passwordHash: b}",
            "line 3: Klamm does not support",
        ),
        ("httpServer:\n  authentication:", "line 2: basic authentication needs"),
        (&"- ".repeat(100_000), "line 1: "),
    ] {
        let error = Config::parse(file).err().unwrap().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

proptest::proptest! {
    #[test]
    #[ignore = "slow"]
    fn earlier_scrapes_do_not_change_the_result(
        scrapes in proptest::collection::vec(proptest::collection::vec("k type=[ab] [xyz] (-1|0|1|2|up|down)", 0..4), 1..5)
    ) {
        let file = r"rules: [{pattern: 'x: (.+)', name: x, value: 1, labels: {v: $1}}, {pattern: 'y: \d', name: y}, {}]";
        let mut used = exporter(file);
        for attributes in &scrapes {
            let attributes = Vec::from_iter(attributes.iter().map(String::as_str));
            assert_eq!(scrape(&mut used, &attributes), scrape(&mut exporter(file), &attributes));
        }
    }
}
