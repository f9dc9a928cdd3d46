//! Subjects within contexts, and GUIDs as text.
//!
//! `:.sales:orders-value` is `orders-value` in the context `.sales`; without such a prefix the context is `.`.

/// The context of subjects without a prefix.
pub const DEFAULT_CONTEXT: &str = ".";
/// Its config and mode lie over all contexts.
pub const GLOBAL: &str = ":.__GLOBAL:";

/// The context, and the name within it; that is empty for the context itself.
pub fn split(subject: &str) -> (&str, &str) {
    match subject.strip_prefix(':').filter(|rest| rest.starts_with('.')) {
        Some(rest) => rest.split_once(':').unwrap_or((rest, "")),
        None => (DEFAULT_CONTEXT, subject),
    }
}

/// The context of a subject.
pub fn context_of(subject: &str) -> &str {
    split(subject).0
}

/// The one spelling of `subject`, which is in `context` unless it names its own.
pub fn qualified(context: &str, subject: &str) -> String {
    match if subject.starts_with(":.") { split(subject) } else { (context, subject) } {
        (DEFAULT_CONTEXT, name) if !name.starts_with(":.") => name.to_owned(),
        (context, name) => format!(":{context}:{name}"),
    }
}

/// As a UUID is written.
pub fn guid_text(guid: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(guid));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// The reverse.
pub fn guid_of(text: &str) -> Option<[u8; 16]> {
    let guid = u128::from_str_radix(&text.replace('-', ""), 16).ok()?.to_be_bytes();
    guid_text(guid).eq_ignore_ascii_case(text).then_some(guid)
}

/// Whether it stands for a whole context, as the empty name does for the default one.
pub fn is_context(subject: &str) -> bool {
    split(subject).1.is_empty()
}

/// The topic whose rights count for a subject.
pub fn topic_of(subject: &str) -> &str {
    let name = split(subject).1;
    name.strip_suffix("-key")
        .or(name.strip_suffix("-value"))
        .filter(|topic| !topic.is_empty())
        .unwrap_or(name)
}

/// By a `subjectPrefix`: it is of one context, or with `:*:` in front of all.
pub fn has_prefix(subject: &str, prefix: &str) -> bool {
    let (context, name) = split(subject);
    let (wanted, beginning) = prefix.strip_prefix(":*:").map_or(split(prefix), |rest| (context, rest));
    context == wanted && name.starts_with(beginning)
}

/// Whether `subject` is `scope`, or lies in that context.
pub fn is_within(subject: &str, scope: &str) -> bool {
    scope == GLOBAL || scope == subject || is_context(scope) && context_of(scope) == context_of(subject)
}
