//! Server-side resolution of the regular expressions that members subscribe to.
//!
//! A heartbeat only detects that resolution is needed, so that it never has to scan all topics. A timer that
//! fires immediately then resolves all of the group's expressions. They are resolved again after topics have
//! been created, and periodically.
//!
//! An expression only matches topics that the member whose heartbeat triggered the resolution is authorized
//! to describe.

use std::sync::Arc;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_util::ordered::CollectOrdered;
use regex::Regex;

use super::super::{Group, GroupCoordinator, GroupCtx, GroupOutcome, GroupTimer};
use super::group::{ConsumerGroup, ResolvedRegex};
use super::heartbeat::RequestContext;
use super::member::Member;
use super::topics::image_version;
use super::{ConsumerTimer, Rejection, records};
use crate::re2::compile_anchored;

/// The minimum time between two resolutions of a group's expressions. This is Kafka's
/// `REGEX_BATCH_REFRESH_MIN_INTERVAL_MS`.
const REFRESH_INTERVAL_MS_MIN: i64 = 10_000;

/// How a heartbeat changed a member's regular expression.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RegexChange {
    /// Whether the expression changed.
    pub is_updated: bool,
    /// Whether it changed and its matching topics are already known.
    pub is_resolved: bool,
}

impl RequestContext<'_, '_> {
    /// Handles a change to a member's regular expression, and schedules the resolution of the group's
    /// expressions if that is due.
    pub fn update_regex(
        &mut self,
        group: &ConsumerGroup,
        old: &Member,
        updated: &Member,
    ) -> Result<RegexChange, Rejection> {
        let mut change = RegexChange::default();
        let mut must_refresh = false;
        if old.regex != updated.regex {
            change.is_updated = true;
            if let Some(regex) = old.regex()
                && group.regexes().count(regex) == 1
            {
                self.out.write(records::regex_tombstone(self.id, regex));
            }
            match updated.regex() {
                Some(regex) if group.regexes().count(regex) == 0 => {
                    compile(regex)?;
                    must_refresh = true;
                }
                Some(regex) => change.is_resolved = group.resolved().contains_key(regex),
                None => change.is_resolved = old.regex().is_some(),
            }
        }

        if !must_refresh && group.regexes().is_empty() {
            return Ok(change);
        }
        let last = group.resolved().values().next();
        let since_last = last.and_then(|last| self.cx.ms_since(last.timestamp));
        if since_last.is_some_and(|ms| ms <= REFRESH_INTERVAL_MS_MIN) {
            return Ok(change);
        }

        let mut regexes = group.regexes().clone();
        if let Some(regex) = old.regex() {
            regexes.remove(regex);
        }
        if let Some(regex) = updated.regex() {
            regexes.add(regex);
        }

        let refresh_ms =
            i64::try_from(self.cx.settings.consumer.regex_refresh_interval_ms).unwrap_or(i64::MAX);
        must_refresh |= regexes.len() != group.resolved().len()
            || last.map_or(0, |last| last.version) < self.topics.last_creation_version(self.cx.image)
            || since_last.is_none_or(|ms| ms > refresh_ms);
        if must_refresh && !regexes.is_empty() {
            let timer = GroupTimer::Consumer(self.id.clone(), ConsumerTimer::Regex);
            self.out.set_timer(timer, self.cx.mono);
        }
        Ok(change)
    }
}

impl GroupCoordinator {
    /// Resolves all regular expressions of a group.
    pub(super) fn resolve_regexes(&mut self, cx: &GroupCtx<'_>, id: &Arc<str>, out: &mut GroupOutcome) {
        let Some(Group::Consumer(group)) = self.groups.get_mut(id) else { return };
        if group.soft.topic_authorizer.is_none() && !cx.image.acls().is_empty() {
            // The group is new or was just loaded, so it is unknown which topics the ACLs hide. The next
            // heartbeat triggers the resolution.
            return;
        }

        let mut names = group.topic_names().clone();
        let mut must_bump = false;
        for regex in group.regexes().keys() {
            let mut resolved = resolve(cx.image, regex, cx.wall.0);
            resolved.topics.retain(|name| {
                group.soft.topic_authorizer.as_ref().is_none_or(|authorizer| authorizer.0(name))
            });

            // The first resolution bumps the epoch even if nothing matches. The change of the subscription has not
            // done that, and other members must take over what the member was assigned before (KAFKA-21409).
            if group.resolved().get(regex).is_none_or(|previous| previous.topics != resolved.topics) {
                must_bump = true;
                group.remove_resolved_topics(&mut names, regex);
                for name in &resolved.topics {
                    names.add(name);
                }
            }
            out.write(records::resolved_regex(id, regex, &resolved));
        }

        let hash = self.topics.hash(cx.image, names.keys());
        if must_bump || hash != group.metadata_hash {
            out.write(records::epoch(id, group.epoch + 1, hash));
            group.soft.checked_topics = Some(self.topics.version());
        }
    }
}

/// Returns the topics whose entire name matches. An expression that another implementation accepted but this
/// one cannot compile matches nothing.
fn resolve(image: &MetadataImage, regex: &str, now: i64) -> ResolvedRegex {
    let topics = match compile(regex) {
        Ok(regex) => image.topic_ids().keys().filter(|name| regex.is_match(name)).cloned().collect_ordered(),
        Err(_) => std::collections::BTreeSet::new(),
    };
    ResolvedRegex { topics, version: image_version(image), timestamp: now }
}

/// Compiles the expression so that it must match an entire name.
fn compile(regex: &str) -> Result<Regex, Rejection> {
    compile_anchored(regex).map_err(|reason| {
        let message = format!("SubscribedTopicRegex `{regex}` is not a valid regular expression: {reason}.");
        Rejection::new(ErrorCode::InvalidRegularExpression, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regex_must_match_the_entire_name() {
        let matches = |regex: &str, name: &str| compile(regex).unwrap().is_match(name);
        assert!(matches("foo.*", "foobar"));
        assert!(!matches("foo.*", "afoo"));
        assert!(!matches("foo|bar", "foobar"));
        assert!(matches("foo|bar", "bar"));
    }

    #[test]
    fn invalid_regex_is_rejected_with_kafkas_message() {
        for (regex, reason) in [
            ("[", "missing closing ]"),
            ("[b-a]", "invalid character class range"),
            ("(foo", "missing closing )"),
            ("foo)|(bar", "unexpected )"),
            ("*", "missing argument to repetition operator"),
            ("a{2,1}", "invalid repeat count"),
            ("(?<x", "invalid named capture"),
            ("a\\", "trailing backslash at end of expression"),
            ("\\y", "invalid escape sequence"),
            ("(?z)a", "invalid or unsupported Perl syntax"),
            ("(?=x)", "invalid or unsupported Perl syntax"),
        ] {
            let rejection = compile(regex).unwrap_err();
            assert_eq!(rejection.error, ErrorCode::InvalidRegularExpression, "{regex}");
            let message =
                format!("SubscribedTopicRegex `{regex}` is not a valid regular expression: {reason}.");
            assert_eq!(rejection.message, message);
        }
    }
}
