//! Maps each path under `/c/CLUSTER/` to its page handler.

use axum::http::StatusCode;
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _, err};

use super::{
    acls, brokers, clients, configs, connectors, groups, live, messages, overview, produce, reset, schemas,
    topic_changes, topics, users,
};
use crate::page::model::Page;
use crate::web::context::{Outcome, PageError, PageResult, RequestContext};

pub(in crate::web) fn route<'a>(
    context: &'a RequestContext<'_>,
    page: &'a mut Page,
) -> BoxFuture<'a, PageResult<Outcome>> {
    match *context.path {
        [] => view(overview::show(context, page)),
        ["topics"] => view(topics::list(context, page)),
        ["topics", topic] => view(topics::detail(context, page, topic)),
        ["topics", topic, "messages"] => messages::list(context, page, topic).boxed(),
        ["topics", topic, "live"] => view(live::show(context, page, topic)),
        ["topics", topic, "messages", partition, offset] => {
            messages::detail(context, page, [topic, partition, offset]).boxed()
        }
        ["groups"] => view(groups::list(context, page)),
        ["groups", group] => view(groups::detail(context, page, group)),
        ["brokers"] => view(brokers::list(context, page)),
        ["brokers", id] => view(brokers::detail(context, page, id)),
        ["clients"] => view(clients::list(context, page)),
        ["configs", kind, name] => view(configs::list(context, page, kind, name)),
        ["connectors"] => view(connectors::list(context, page)),
        ["acls"] => view(acls::list(context, page)),
        ["acls", "check"] => view(acls::check(context, page)),
        ["users"] => view(users::list(context, page)),
        ["schemas"] => view(schemas::list(context, page)),
        ["schemas", subject] => view(schemas::detail(context, page, subject)),
        _ => match route_change(context, page) {
            Some(change) if context.may_change => change,
            Some(_) => err(PageError::Failure(
                StatusCode::FORBIDDEN,
                "The console is read-only because of klamm.console.anonymous=read.".to_owned(),
            ))
            .boxed(),
            None => err(PageError::not_found("There is no such page.")).boxed(),
        },
    }
}

/// Returns the handler of a page that can change the cluster. It does nothing until it is polled, so the caller can
/// still refuse the request.
fn route_change<'a>(
    context: &'a RequestContext<'_>,
    page: &'a mut Page,
) -> Option<BoxFuture<'a, PageResult<Outcome>>> {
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

/// Adapts a handler whose only outcome is its page.
fn view<'a>(handler: impl Future<Output = PageResult> + Send + 'a) -> BoxFuture<'a, PageResult<Outcome>> {
    handler.map_ok(|()| Outcome::Page).boxed()
}
