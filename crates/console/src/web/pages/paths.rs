//! Maps each path under `/c/CLUSTER/` to its page handler.

use axum::http::StatusCode;
use futures_util::future::{BoxFuture, FutureExt as _, err};

use super::{
    acls, brokers, configs, groups, messages, overview, produce, reset, schemas, topic_changes, topics, users,
};
use crate::page::model::Page;
use crate::web::visit::{Shown, Stop, Visit};

pub(in crate::web) fn show<'a>(visit: &'a Visit<'_>, page: &'a mut Page) -> BoxFuture<'a, Shown> {
    match *visit.path {
        [] => overview::show(visit, page).boxed(),
        ["topics"] => topics::list(visit, page).boxed(),
        ["topics", topic] => topics::one(visit, page, topic).boxed(),
        ["topics", topic, "messages"] => messages::list(visit, page, topic).boxed(),
        ["topics", topic, "messages", partition, offset] => {
            messages::one(visit, page, [topic, partition, offset]).boxed()
        }
        ["groups"] => groups::list(visit, page).boxed(),
        ["groups", group] => groups::one(visit, page, group).boxed(),
        ["brokers"] => brokers::list(visit, page).boxed(),
        ["brokers", id] => brokers::one(visit, page, id).boxed(),
        ["configs", kind, name] => configs::list(visit, page, kind, name).boxed(),
        ["acls"] => acls::list(visit, page).boxed(),
        ["acls", "check"] => acls::check(visit, page).boxed(),
        ["users"] => users::list(visit, page).boxed(),
        ["schemas"] => schemas::list(visit, page).boxed(),
        ["schemas", subject] => schemas::one(visit, page, subject).boxed(),
        _ => match change(visit, page) {
            Some(change) if visit.may_change => change,
            Some(_) => err(Stop::Failure(
                StatusCode::FORBIDDEN,
                "The console is read-only because of klamm.console.anonymous=read.".to_owned(),
            ))
            .boxed(),
            None => err(Stop::not_found("There is no such page.")).boxed(),
        },
    }
}

fn change<'a>(visit: &'a Visit<'_>, page: &'a mut Page) -> Option<BoxFuture<'a, Shown>> {
    Some(match *visit.path {
        // This page is not under `topics/`, because any name there could be a topic's name.
        ["new-topic"] => topic_changes::create(visit, page).boxed(),
        ["topics", topic, "partitions"] => topic_changes::add_partitions(visit, page, topic).boxed(),
        ["topics", topic, "delete-records"] => topic_changes::delete_records(visit, page, topic).boxed(),
        ["topics", topic, "delete"] => topic_changes::delete(visit, page, topic).boxed(),
        ["topics", topic, "produce"] => produce::by_hand(visit, page, topic).boxed(),
        ["topics", topic, "messages", partition, offset, "again"] => {
            produce::again(visit, page, [topic, partition, offset]).boxed()
        }
        ["groups", group, "reset"] => reset::show(visit, page, group).boxed(),
        ["groups", group, "delete"] => groups::delete(visit, page, group).boxed(),
        ["configs", kind, name, key] => configs::change(visit, page, kind, name, key).boxed(),
        ["acls", "new"] => acls::create(visit, page).boxed(),
        ["acls", "delete"] => acls::delete(visit, page).boxed(),
        ["users", "set"] => users::set(visit, page).boxed(),
        ["users", "delete"] => users::delete(visit, page).boxed(),
        ["new-schema"] => schemas::register(visit, page).boxed(),
        ["schemas", subject, "compatibility"] => schemas::set_level(visit, page, subject).boxed(),
        ["schemas", subject, "delete"] => schemas::delete(visit, page, subject).boxed(),
        _ => return None,
    })
}
