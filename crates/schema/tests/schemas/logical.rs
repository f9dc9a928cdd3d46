//! Tests for reading and writing decimals, dates, times and UUIDs as text.

use crate::{double_quoted, from_hex, parse, rows};
use klamm_schema::JsonForm::{Readable, Standard};
use klamm_schema::Schema;
use klamm_schema::SchemaType::{Avro, Protobuf};

fn avro(name: &str) -> Schema {
    let logical = |base: &str, name: &str| format!("{{'type':'{base}','logicalType':'{name}'}}");
    let field = match name {
        "price" => logical("bytes", "decimal','precision':9,'scale':2,'doc':'"),
        "wide price" => logical("bytes", "decimal','precision':18,'scale':2,'doc':'"),
        "fixed price" => logical("fixed", "decimal','precision':9,'scale':2,'size':4,'name':'F"),
        "large scale" => logical("bytes", "decimal','precision':1,'scale':2,'doc':'"),
        "no precision" => logical("bytes", "decimal','scale':2,'doc':'"),
        "uuid" => logical("fixed", "uuid','size':16,'name':'F"),
        "optional date" => format!("['null',{}]", logical("int", "date")),
        "float" => "'float'".to_owned(),
        "date" | "time-millis" => logical("int", name),
        _ => logical("long", name),
    };
    parse(Avro, &format!("{{'type':'record','name':'R','fields':[{{'name':'a','type':{field}}}]}}"))
}

fn record(value: &str) -> String {
    double_quoted(&format!("{{'a':{value}}}"))
}

#[test]
fn avro_logical_types_are_encoded_from_text_in_both_forms_and_decoded_to_text_in_the_readable_form() {
    let table = "
        price | '19.99' | 04 07cf | '19.99'
        price | 19.9 | 04 07c6 | '19.90'
        price | -0.01 | 02 ff | '-0.01'
        large scale | 0.05 | 02 05 | '0.05'
        no precision | 19.99 | 04 07cf | '19.99'
        price | 32230.93 | 06 312e35 | '32230.93'
        price | '12' | 04 04b0 | '12.00'
        price | 125.94 | 04 3132 | '125.94'
        wide price | '19.99' | 04 07cf | '19.99'
        fixed price | '-1.00' | ffffff9c | '-1.00'
        uuid | '00112233-4455-6677-8899-AABBCCDDEEFF' | 00112233445566778899aabbccddeeff | '00112233-4455-6677-8899-aabbccddeeff'
        date | '1969-12-31' | 01 | '1969-12-31'
        date | 2147483647 | feffffff0f | 2147483647
        optional date | '1970-01-02' | 02 02 | '1970-01-02'
        optional date | {'int':1} | 02 02 | '1970-01-02'
        time-millis | '00:00:01' | d00f | '00:00:01'
        time-micros | '00:00:00.001' | d00f | '00:00:00.001'
        timestamp-millis | '1970-01-01T01:00:01+01:00' | d00f | '1970-01-01T00:00:01Z'
        timestamp-nanos | '1970-01-01T00:00:00.000001Z' | d00f | '1970-01-01T00:00:00.000001Z'
        local-timestamp-micros | '1970-01-01 00:00:00.001' | d00f | '1970-01-01T00:00:00.001'
    ";

    for [name, input, hex, readable] in rows(table) {
        let schema = avro(name);
        for form in [Standard, Readable] {
            assert_eq!(schema.encode_as(&record(input), None, form), Ok(from_hex(hex)), "{name} {input}");
            let text = schema.decode_as(&from_hex(hex), form).unwrap();
            assert_eq!(schema.encode_as(&text, None, form), Ok(from_hex(hex)), "{name} {text}");
        }
        assert_eq!(schema.decode_as(&from_hex(hex), Readable), Ok(record(readable)));
    }

    assert_eq!(avro("price").decode(&from_hex("04 07cf")), Ok(record("'\\u0007Ï'")));
}

proptest::proptest! {
    #[test]
    fn a_decimal_keeps_its_bytes_through_any_json_tool(bytes in "[\\x00\\x01\\n12.a£\\xff]{1,4}") {
        let bytes = Vec::from_iter(bytes.chars().map(|character| character as u8));
        let mut cases = vec![("wide price", [&[2 * bytes.len() as u8], &bytes[..]].concat())];
        cases.extend((bytes.len() == 4).then_some(("fixed price", bytes)));
        for (name, payload) in cases {
            let json: serde_json::Value = serde_json::from_str(&avro(name).decode(&payload).unwrap()).unwrap();
            assert_eq!(avro(name).encode(&json.to_string(), None), Ok(payload));
        }
    }
}

#[test]
fn a_value_that_cannot_be_stored_faithfully_is_rejected() {
    let table = "
        price | 19.999 | more than 2 digits after
        price | 12345678.9 | precision 9
        price | '19,99' | not a decimal number
        price | '1,5' | not a decimal number
        wide price | '12 EUR' | not a decimal number
        wide price | '£12' | not a decimal number
        price | '' | not a decimal number
        float | 1e60 | too large for a float
        date | '2026-01-31T12:00:00' | a date such as
        optional date | '31.01.2026' | a date such as
        time-millis | '12:00:00+01:00' | a time such as
        timestamp-millis | '2026-01-31T12:00:00' | with a zone
        local-timestamp-millis | '2026-01-31T12:00:00Z' | without a zone
        uuid | '0011' | not a UUID
    ";
    for [name, input, expected] in rows(table) {
        let error = avro(name).encode(&record(input), None).expect_err(input).to_string();
        assert!(error.contains(expected), "{name} {input}: {error}");
    }
}

#[test]
fn built_in_protobuf_messages_are_text_in_the_readable_form() {
    let table = "
        confluent/type/decimal | confluent.type.Decimal | '19.99' | 0a06 0a0207cf 1802
        google/type/decimal | google.type.Decimal | '1.5' | 0a05 0a03312e35
        google/type/date | google.type.Date | '2026-01-31' | 0a07 08ea0f 1001 181f
        google/type/date | google.type.Date | {'year':0,'month':1,'day':31} | 0a04 1001 181f
        google/type/timeofday | google.type.TimeOfDay | '12:30:00' | 0a04 080c 101e
    ";
    for [file, name, text, hex] in rows(table) {
        let schema = parse(
            Protobuf,
            &format!("syntax = 'proto3'; import '{file}.proto'; message M {{ {name} a = 1; }}"),
        );
        let payload = from_hex(&format!("00 {hex}"));
        assert_eq!(schema.encode(&record(text), None).as_ref(), Ok(&payload), "{text}");
        assert_eq!(schema.decode_as(&payload, Readable), Ok(record(text)));
        assert!(schema.decode(&payload).unwrap().starts_with("{\"a\":{"));
    }
}

#[test]
fn a_branch_that_needs_no_conversion_is_preferred() {
    let table = "
        {'type':'long','logicalType':'timestamp-millis'},'string' | '2026-01-31T12:30:00Z' | string
        {'type':'bytes','logicalType':'decimal','precision':9,'scale':2},'double' | 1.5 | double
        'bytes',{'type':'array','items':'int'} | [1,2] | array
        'float','double' | 0.1 | float
        'float','double' | 1234567.891 | double
        'double','long' | 9007199254740993 | long
    ";
    for [branches, value, expected] in rows(table) {
        let schema = parse(Avro, &format!("['null',{branches}]"));
        let payload = schema.encode_as(&double_quoted(value), None, Readable).unwrap();
        assert_eq!(schema.decode(&payload), Ok(double_quoted(&format!("{{'{expected}':{value}}}"))));
    }
}
