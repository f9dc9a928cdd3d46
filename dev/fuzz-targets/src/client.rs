//! Fuzzes the parsers of the client and its commands: properties, format strings and their input, offset ranges,
//! the parallel consumer's commit metadata, a mirror's links and notes, text files, and searches.

use klamm_admin::format::csv::RowReader;
use klamm_admin::records::{Decoded, Exact, parse_json};
use klamm_client::{Bootstrap, CommittedOffset, Properties, wire};
use klamm_commands::format::Format;
use klamm_commands::spec::OffsetRange;
use klamm_mirror::Note;
use klamm_protocol::mirror_link::MirrorLink;
use klamm_util::text::{TextDecoder, UTF_8, decode_text};

/// Runs one input, and panics if it violates an invariant.
pub fn run(data: &[u8]) {
    let Some((parser, data)) = data.split_first() else { return };
    let text = String::from_utf8_lossy(data);

    match parser % 8 {
        0 => drop(Properties::parse("fuzz", data).and_then(|properties| Bootstrap::from(properties).check())),
        1 => {
            let (format, input) = text.split_once('\n').unwrap_or((&text, ""));
            if let Ok(Some((cells, count))) = RowReader::new(b',').read(input.as_bytes(), true) {
                assert!((1..=input.len()).contains(&count));
                drop(Format::lines(Some(","), false).read_cells(cells));
            }
            let formats = [Format::lines(Some(format), false), Format::lines(None, true)];
            for format in formats.into_iter().chain(format.parse()) {
                for (record, count) in
                    [false, true].iter().filter_map(|is_all| format.read(input.as_bytes(), *is_all).ok()?)
                {
                    // A record must consume at least one byte. Otherwise `klamm produce` would send it
                    // forever.
                    assert!((1..=input.len()).contains(&count));
                    format.write(&record, &mut Vec::new());
                }
            }
        }
        2 => drop(text.parse::<OffsetRange>()),
        4 => assert!(
            MirrorLink::parse(&text).is_none_or(|link| MirrorLink::parse(&link.to_string()) == Some(link))
        ),
        5 => assert!(Note::parse(&text).is_none_or(|note| Note::parse(&note.to_string()) == Some(note))),
        6 => assert_eq!(decode_bytewise(data), decode_text(data).ok()),
        7 => {
            drop(parse_json(&text));
            assert!(Exact::new(&text).matches(&Decoded::plain(text.as_bytes())));
            let _ = Exact::new(&text).matches(&Decoded::plain(data));
        }
        _ => {
            let runs =
                wire::parallel_progress(&CommittedOffset { metadata: text.into_owned(), ..300.into() });
            assert!(
                [300]
                    .into_iter()
                    .chain(runs.iter().flatten().flat_map(|run| [run.start, run.end]))
                    .is_sorted()
            );
        }
    }
}

fn decode_bytewise(data: &[u8]) -> Option<String> {
    let mut decoder = TextDecoder::new(UTF_8);
    let mut text = String::new();
    data.chunks(1).try_for_each(|chunk| decoder.decode(chunk, false, &mut text)).ok()?;
    decoder.decode(&[], true, &mut text).ok().map(|()| text)
}

/// Returns valid inputs for each parser. The first byte selects the parser.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 16] = [
        b"\0bootstrap.servers=a:9092,\\\n  [::1]:9093\r\n# note\nacks : all\nlinger.ms 5\nclient.id=\\u00e4\\t\n",
        b"\0bootstrap.servers=a\nsecurity.protocol=SASL_SSL\nsasl.mechanism=PLAIN\nsasl.jaas.config=M required username=\"a\" password=\"b\";\n",
        b"\x01:\nkey:value\nno key\n",
        b"\x01%k\\t%s\\n\nkey\tvalue\nnext\t\n",
        b"\x01%t %p %k{hex} %s{base64}\\n\norders 3 6b6579 dmFsdWU=\n",
        b"\x01\n{\"key\":\"a\",\"value\":\"\\u00e4\",\"partition\":1,\"headers\":[{\"key\":\"h\",\"value\":\"v\"}]}\n",
        b"\x01%K %S %k%s %h\\n\n3 5 keyvalue a=b,c=d\n",
        b"\x02beginning..end",
        b"\x02-5..100",
        b"\x02@2026-01-02T03:04:05Z..@1h30m",
        b"\x03k1.rAIBBQKAAQ",
        b"\x04promoted/7/12:-1/AAAAAAAAAAAAAAAAAAAAAQ/source",
        b"\x05gap:1:10:20",
        b"\x01,\n\"a,\"\"b\",c,,\n",
        b"\x06a\0\r\0\n\0",
        b"\x07{\"a\": NaN, \"b\": \"\\ud83d\"}",
    ];
    seeds.map(<[u8]>::to_vec).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_are_valid_inputs() {
        for seed in seeds() {
            let text = std::str::from_utf8(&seed[1..]).unwrap();
            let is_valid = match seed[0] {
                0 => Properties::parse("seed", &seed[1..])
                    .and_then(|properties| Bootstrap::from(properties).check())
                    .is_ok(),
                1 if text.starts_with('%') => {
                    let (format, input) = text.split_once('\n').unwrap();
                    matches!(format.parse::<Format>().unwrap().read(input.as_bytes(), true), Ok(Some(_)))
                }
                1 | 6 => continue,
                7 => parse_json(text).is_some(),
                2 => text.parse::<OffsetRange>().is_ok(),
                4 => MirrorLink::parse(text).is_some(),
                5 => Note::parse(text).is_some(),
                _ => wire::parallel_progress(&CommittedOffset { metadata: text.to_owned(), ..300.into() })
                    .is_some(),
            };
            assert!(is_valid, "{text}");
        }
    }
}
