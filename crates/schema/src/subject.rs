//! Subject names and the registry contexts that qualify them.
//!
//! `:.sales:orders-value` is the subject `orders-value` in the context `.sales`. A subject without such a
//! prefix is in the context `.`.

/// The context of subjects without a prefix.
pub const DEFAULT_CONTEXT: &str = ".";

/// Splits a subject into its context and its name within that context. The name is empty if `subject` names
/// only a context.
pub fn split(subject: &str) -> (&str, &str) {
    match subject.strip_prefix(':').filter(|rest| rest.starts_with('.')) {
        Some(rest) => rest.split_once(':').unwrap_or((rest, "")),
        None => (DEFAULT_CONTEXT, subject),
    }
}

/// Returns the context of a subject.
pub fn context_of(subject: &str) -> &str {
    split(subject).0
}

/// Returns the canonical name of `subject`. The subject is placed in `context` unless it has its own context
/// prefix.
pub fn qualified(context: &str, subject: &str) -> String {
    match if subject.starts_with(":.") { split(subject) } else { (context, subject) } {
        (DEFAULT_CONTEXT, name) if !name.starts_with(":.") => name.to_owned(),
        (context, name) => format!(":{context}:{name}"),
    }
}
