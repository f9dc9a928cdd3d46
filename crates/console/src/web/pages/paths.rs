//! Maps each path under `/c/CLUSTER/` to its page handler.

use axum::http::StatusCode;
use futures_util::future::{BoxFuture, FutureExt as _, err};

use super::{
    acls, brokers, configs, connectors, groups, messages, overview, produce, reset, schemas, topic_changes,
    topics, users,
};
use crate::page::model::Page;
use crate::web::context::{EarlyExit, PageResult, RequestContext};

pub(in crate::web) fn route<'a>(
    context: &'a RequestContext<'_>,
    page: &'a mut Page,
) -> BoxFuture<'a, PageResult> {
    match *context.path {
        [] => overview::show(context, page).boxed(),
        ["topics"] => topics::list(context, page).boxed(),
        ["topics", topic] => topics::detail(context, page, topic).boxed(),
        ["topics", topic, "messages"] => messages::list(context, page, topic).boxed(),
        ["topics", topic, "messages", partition, offset] => {
            messages::detail(context, page, [topic, partition, offset]).boxed()
        }
        ["groups"] => groups::list(context, page).boxed(),
        ["groups", group] => groups::detail(context, page, group).boxed(),
        ["brokers"] => brokers::list(context, page).boxed(),
        ["brokers", id] => brokers::detail(context, page, id).boxed(),
        ["configs", kind, name] => configs::list(context, page, kind, name).boxed(),
        ["connectors"] => connectors::list(context, page).boxed(),
        ["acls"] => acls::list(context, page).boxed(),
        ["acls", "check"] => acls::check(context, page).boxed(),
        ["users"] => users::list(context, page).boxed(),
        ["schemas"] => schemas::list(context, page).boxed(),
        ["schemas", subject] => schemas::detail(context, page, subject).boxed(),
        _ => match route_change(context, page) {
            Some(change) if context.may_change => change,
            Some(_) => err(EarlyExit::Failure(
                StatusCode::FORBIDDEN,
                "The console is read-only because of klamm.console.anonymous=read.".to_owned(),
            ))
            .boxed(),
            None => err(EarlyExit::not_found("There is no such page.")).boxed(),
        },
    }
}

fn route_change<'a>(
    context: &'a RequestContext<'_>,
    page: &'a mut Page,
) -> Option<BoxFuture<'a, PageResult>> {
    Some(match *context.path {
        // This page is not under `topics/`, because any name there could be a topic's name.
        ["new-topic"] => topic_changes::create(context, page).boxed(),
        ["topics", topic, "partitions"] => topic_changes::add_partitions(context, page, topic).boxed(),
        ["topics", topic, "delete-records"] => topic_changes::delete_records(context, page, topic).boxed(),
        ["topics", topic, "delete"] => topic_changes::delete(context, page, topic).boxed(),
        ["topics", topic, "produce"] => produce::from_form(context, page, topic).boxed(),
        ["topics", topic, "messages", partition, offset, "again"] => {
            produce::resend(context, page, [topic, partition, offset]).boxed()
        }
        ["groups", group, "reset"] => reset::show(context, page, group).boxed(),
        ["groups", group, "delete"] => groups::delete(context, page, group).boxed(),
        ["configs", kind, name, key] => configs::change(context, page, kind, name, key).boxed(),
        ["acls", "new"] => acls::create(context, page).boxed(),
        ["acls", "delete"] => acls::delete(context, page).boxed(),
        ["users", "set"] => users::set(context, page).boxed(),
        ["users", "delete"] => users::delete(context, page).boxed(),
        ["new-schema"] => schemas::register(context, page).boxed(),
        ["schemas", subject, "compatibility"] => schemas::set_level(context, page, subject).boxed(),
        ["schemas", subject, "delete"] => schemas::delete(context, page, subject).boxed(),
        _ => return None,
    })
}
