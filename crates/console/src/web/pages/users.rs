//! The pages that list and manage SCRAM users.

use klamm_client::admin::{ScramChange, ScramMechanism};
use klamm_util::ordered::singleton;

use super::components::joined;
use crate::display::pluralize;
use crate::page::form::Form;
use crate::page::input::ValidationError;
use crate::page::model::{Page, Tone, cells, labels};
use crate::web::context::{Outcome, PageError, PageResult, RequestContext, wait_until_visible};

/// Kafka's default number of SCRAM iterations.
const ITERATIONS: i32 = 4_096;

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    "Users".clone_into(&mut page.title);
    let users = context.admin.list_users().await?;
    let matches = context.search_filter();
    context.add_change_actions(page, vec![("Add a user", context.link(&["users", "set"]))]);
    page.form(Form::query(context.self_link(), "Search").text("q", "Name"));

    let rows = Vec::from_iter(users.iter().filter(|(name, _)| matches(name)));
    let columns = labels!["User", "Mechanisms", "ACLs", "Actions"];
    page.table(context.paginate(
        "users",
        &columns[..3 + usize::from(context.may_change)],
        &rows,
        |&(name, mechanisms)| {
            let link_to = |path| context.link(&["users", path]).with("name", name);
            let set_password = link_to("set").named("Change the password");
            cells![
                name,
                joined(mechanisms.keys(), ", "),
                context.link(&["acls"]).with("user", name).named("ACLs"),
                cells![set_password, "·", link_to("delete").named("Delete")]
            ]
        },
    )?);
    page.text(
        pluralize(rows.len(), "SCRAM user")
            + ". PLAIN, OAuth and certificate users are not stored in the cluster.",
    );
    Ok(())
}

pub(super) async fn set(context: &RequestContext<'_>, page: &mut Page) -> PageResult<Outcome> {
    context.set_header(page, "Users", None, "Add a user or set a password");
    let default_mechanism = context
        .cluster
        .authenticator
        .requirements()
        .mechanisms
        .iter()
        .find_map(|name| name.parse().ok())
        .unwrap_or(ScramMechanism::Sha512);
    page.form(
        Form::change(context.self_link(), "Set the password")
            .text("name", "Name")
            .hint("If the user already exists, the password is replaced for all mechanisms")
            .password("password", "Password", "new-password")
            .password("repeated", "Confirm the password", "new-password")
            .select("mechanism", "Mechanism", ScramMechanism::ALL)
            .value(default_mechanism),
    );
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    let input = context.input;
    let password = context.input.raw_or_empty("password");
    let name = input.required("name")?;
    input.required("password")?;
    if password != input.raw_or_empty("repeated") {
        return Err(ValidationError("repeated", "the passwords do not match".to_owned()).into());
    }

    let mut mechanisms = context.admin.list_users().await?.remove(name).unwrap_or_default();
    mechanisms
        .entry(input.parsed("mechanism", str::parse)?.unwrap_or(default_mechanism))
        .or_insert(ITERATIONS);
    // A request can name each user only once, so send one request per mechanism.
    for (mechanism, iterations) in mechanisms {
        let change = ScramChange::Set(mechanism, password.to_owned(), iterations);
        context
            .admin
            .alter_users(singleton((name.to_owned(), change)))
            .await?
            .one()
            .map_err(|error| PageError::for_field("name", error))?;
    }

    wait_until_visible(|| async {
        context.admin.list_users().await.is_ok_and(|users| users.contains_key(name))
    })
    .await;
    context.cluster.authenticator.forget_name(name);
    Ok(Outcome::Changed(context.link(&["users"]), format!("The password of {name} was set.")))
}

pub(super) async fn delete(context: &RequestContext<'_>, page: &mut Page) -> PageResult<Outcome> {
    let name = context.input.raw_or_empty("name");
    context.set_header(page, "Users", None, format!("Delete {name}?"));
    let mechanisms = context
        .admin
        .list_users()
        .await?
        .remove(name)
        .ok_or_else(|| PageError::not_found("There is no such user."))?;

    let subject = if name == context.user { "You" } else { name };
    page.note(
        Tone::Bad,
        format!(
            "{subject} will no longer be able to authenticate. The user's ACLs remain, and will apply to any \
         future user with this name."
        ),
    );
    page.form(Form::destroy(context.self_link_with_params(&[]), "Delete the user"));
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    for mechanism in mechanisms.into_keys() {
        context
            .admin
            .alter_users(singleton((name.to_owned(), ScramChange::Delete(mechanism))))
            .await?
            .one()?;
    }
    wait_until_visible(|| async {
        !context.admin.list_users().await.is_ok_and(|users| users.contains_key(name))
    })
    .await;
    context.cluster.authenticator.forget_name(name);
    Ok(Outcome::Changed(context.link(&["users"]), format!("Deleted user {name}.")))
}
