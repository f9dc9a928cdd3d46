//! The regular expressions of one schema, compiled when they are first needed and matched in linear time.
//!
//! One that looks around or refers back cannot be matched so. It is still a part of a valid schema, and equal to itself.

use crate::limits::BYTES_PER_STEP;
use regex::{Regex, RegexBuilder};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Tried in turn, since the size of a program is not told: most fit the first, `\p{L}{1,100}` needs the last.
const PROGRAM_SIZES_BYTES: [usize; 3] = [32 << 10, 512 << 10, 8 << 20];
/// All tries of one schema together, which bounds their time as well.
const PROGRAMS_BYTES_MAX: usize = 64 << 20;
/// Classes are looked up before any size is checked, at kilobytes for each `\pL`.
const SOURCE_BYTES_MAX: usize = 10_000;

/// Programs that are kept for all schemas of the process, since the versions of a schema mostly have the same patterns.
const RECENT_BYTES_MAX: usize = 32 << 20;

/// By their source, the latest first. It saves time only: no outcome depends on it.
static RECENT: Mutex<VecDeque<(String, Program)>> = Mutex::new(VecDeque::new());

/// With the size that it fits.
type Program = (Arc<Regex>, usize);

#[derive(Default)]
pub(super) struct Patterns(Mutex<Programs>);

#[derive(Default)]
struct Programs {
    /// `None` for a pattern that cannot be compiled.
    by_source: BTreeMap<String, Option<Program>>,
    spent_bytes: usize,
}

impl Patterns {
    /// Frees the compiled programs, which can be a hundred thousand times the size of their source.
    pub(super) fn release(&self) {
        *lock(&self.0) = Programs::default();
    }

    #[cfg(test)]
    pub(super) fn spent_bytes(&self) -> usize {
        lock(&self.0).spent_bytes
    }

    /// `None` if it cannot be told. `spend` is asked for the steps beforehand.
    pub(super) fn matches<Spent>(
        &self,
        source: &str,
        text: &str,
        spend: impl FnOnce(usize) -> Result<(), Spent>,
    ) -> Result<Option<bool>, Spent> {
        let program = lock(&self.0).get(source);
        let weight = program.as_ref().map_or(0, |(_, size_bytes)| size_bytes / PROGRAM_SIZES_BYTES[0]);
        spend(1 + source.len() / BYTES_PER_STEP + text.len().saturating_mul(weight) / 2)?;
        Ok(program.map(|(regex, _)| regex.is_match(text)))
    }
}

impl Programs {
    fn get(&mut self, source: &str) -> Option<Program> {
        if let Some(program) = self.by_source.get(source) {
            return program.clone();
        }
        let program = self.compile(source);
        program.iter().for_each(|program| keep_recent(source, program));
        self.by_source.insert(source.to_owned(), program.clone());
        program
    }

    fn compile(&mut self, source: &str) -> Option<Program> {
        let translated = (source.len() <= SOURCE_BYTES_MAX).then(|| translate(source))?;
        let parsing_bytes = parsing_bytes(&translated);
        let recent =
            lock(&RECENT).iter().find(|(known, _)| known == source).map(|(_, program)| program.clone());
        for size_bytes in PROGRAM_SIZES_BYTES {
            self.spent_bytes = Some(self.spent_bytes + parsing_bytes + size_bytes)
                .filter(|sum| *sum <= PROGRAMS_BYTES_MAX)?;
            match &recent {
                Some((_, needed_bytes)) if *needed_bytes > size_bytes => continue,
                Some(_) => return recent,
                None => {}
            }
            // The compiler recurses, and may be called from deep in a walk.
            match RegexBuilder::new(&translated)
                .nest_limit(40)
                .size_limit(size_bytes)
                .dfa_size_limit(size_bytes)
                .build()
            {
                Err(regex::Error::CompiledTooBig(_)) => {}
                outcome => return Some((Arc::new(outcome.ok()?), size_bytes)),
            }
        }
        None
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn keep_recent(source: &str, program: &Program) {
    let mut recent = lock(&RECENT);
    recent.retain(|(known, _)| known != source);
    recent.push_front((source.to_owned(), program.clone()));
    let mut total_bytes = 0;
    recent.retain(|(_, (_, size_bytes))| {
        total_bytes += size_bytes;
        total_bytes <= RECENT_BYTES_MAX
    });
}

/// The work of reading a pattern, as the size of a program that takes as long to build. No size limit bounds this work.
fn parsing_bytes(pattern: &str) -> usize {
    const PROPERTY_BYTES: usize = 16 << 10;
    /// Ignoring case visits every character of a class, which takes ten milliseconds for all of Unicode.
    const WIDE_FOLD_BYTES: usize = 1 << 20;
    let is_flag = |c: char| c.is_ascii_alphabetic() || c == '-';
    let ignores_case =
        pattern.split("(?").skip(1).any(|rest| rest.chars().take_while(|c| is_flag(*c)).any(|c| c == 'i'));
    let count = |parts: &[&str]| parts.iter().map(|part| pattern.matches(part).count()).sum::<usize>();
    let property_count = count(&[r"\p", r"\P"]);
    // Whatever may be a wide class: a negation, an escaped code point, or a character beyond ASCII beside a hyphen.
    let wide_ends =
        pattern.split('-').skip(1).filter(|rest| rest.trim_start().starts_with(|c: char| !c.is_ascii()));
    let wide_count = property_count + count(&["[^", "[:^", r"\x", r"\u{", r"\U"]) + wide_ends.count();
    property_count * PROPERTY_BYTES + if ignores_case { wide_count * WIDE_FOLD_BYTES } else { 0 }
}

/// From the syntax of ECMAScript, where digits and words are ASCII and fewer characters are special.
fn translate(source: &str) -> String {
    let mut out = String::new();
    let mut is_in_class = false;
    let mut rest = source.chars();
    while let Some(character) = rest.next() {
        let is_literal = match character {
            '[' | '&' | '~' => is_in_class,
            '{' => !rest.as_str().starts_with(|next: char| next.is_ascii_digit()),
            _ => false,
        };
        match character {
            '\\' => out.push_str(&translate_escape(&mut rest, is_in_class)),
            _ if is_literal => out.extend(['\\', character]),
            _ => {
                is_in_class = character == '[' || (is_in_class && character != ']');
                out.push(character);
            }
        }
    }
    out
}

fn translate_escape(rest: &mut std::str::Chars<'_>, is_in_class: bool) -> String {
    match rest.next() {
        Some('d') => "[0-9]".to_owned(),
        Some('D') => "[^0-9]".to_owned(),
        Some('w') => "[0-9A-Za-z_]".to_owned(),
        Some('W') => "[^0-9A-Za-z_]".to_owned(),
        Some('s') => r"[\s\uFEFF]".to_owned(),
        Some('S') => r"[^\s\uFEFF]".to_owned(),
        Some('b') => if is_in_class { r"\x08" } else { r"(?-u:\b)" }.to_owned(),
        Some('0') => r"\x00".to_owned(),
        Some('c') => format!(r"\x{:02x}", rest.next().map_or(0, u32::from) % 32),
        Some(plain @ ('<' | '>')) => plain.to_string(),
        Some(letter @ ('p' | 'P' | 'u')) => ['\\', letter].into_iter().chain(rest.next()).collect(),
        other => ['\\'].into_iter().chain(other).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_compiled_once_for_many_schemas_and_charged_to_each() {
        let [first, second] = [(); 2].map(|()| {
            let mut programs = Programs::default();
            (programs.get(r"^\p{L}{1,3}shared$").unwrap().0, programs.spent_bytes)
        });
        assert!(Arc::ptr_eq(&first.0, &second.0));
        assert_eq!(first.1, second.1);
    }

    #[test]
    fn a_pattern_that_is_slow_to_read_is_not_compiled() {
        let matches = |source: &str| Patterns::default().matches(source, "É", |_| Ok::<(), ()>(())).unwrap();
        assert_eq!(matches("(?i)^[é-ü]$"), Some(true));
        for class in ["[ -\u{10ffff}]?", r"[\W]?", r"\p{Any}?", r"[ -\u{10ffff}]?"] {
            assert_eq!(matches(&format!("(?i){}", class.repeat(100))), None, "{class}");
        }
    }
}
