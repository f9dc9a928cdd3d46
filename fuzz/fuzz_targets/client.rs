//! What the client and its commands parse: properties, format strings with their input, places, and what a commit's
//! metadata says is done.
#![no_main]

use klamm_client::{Bootstrap, CommittedOffset, Properties, wire};
use klamm_commands::format::Format;
use klamm_commands::spec::Range;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((parser, data)) = data.split_first() else { return };
    let text = String::from_utf8_lossy(data);
    match parser % 4 {
        0 => drop(Properties::parse("fuzz", data).and_then(|all| Bootstrap::from(all).check())),
        1 => {
            let (format, input) = text.split_once('\n').unwrap_or((&text, ""));
            let formats = [Format::lines(Some(format), false), Format::lines(None, true)];
            for format in formats.into_iter().chain(format.parse()) {
                for (record, count) in [false, true].iter().filter_map(|is_all| format.read(input.as_bytes(), *is_all).ok()?) {
                    // Or `klamm produce` would send it for ever.
                    assert!((1..=input.len()).contains(&count));
                    format.write(&record, &mut Vec::new());
                }
            }
        }
        2 => drop(text.parse::<Range>()),
        _ => {
            let runs = wire::parallel_progress(&CommittedOffset { metadata: text.into_owned(), ..300.into() });
            assert!([300].into_iter().chain(runs.iter().flatten().flat_map(|run| [run.start, run.end])).is_sorted());
        }
    }
});
