//! The pages that list and manage SCRAM users.

use klamm_client::admin::{ScramChange, ScramMechanism};
use klamm_protocol::ordered::singleton;

use super::pieces::joined;
use crate::page::form::Form;
use crate::page::input::Mistake;
use crate::page::model::{Page, Tone, cells};
use crate::web::visit::{Shown, Stop, Visit, settle};
use crate::words::counted;

/// Kafka's default number of SCRAM iterations.
const ITERATIONS: i32 = 4_096;

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page) -> Shown {
    "Users".clone_into(&mut page.title);
    let users = visit.admin.list_users().await?;
    let finds = visit.finder();
    visit.offer(page, vec![("Add a user", visit.link(&["users", "set"]))]);
    page.form(Form::ask(visit.here(), "Search").line("q", "Name"));
    let all = Vec::from_iter(users.iter().filter(|it| finds(it.0)));
    let columns = ["User", "Mechanisms", "Rights", "Change"];
    page.table(visit.paged(
        "users",
        &columns[..3 + usize::from(visit.may_change)],
        &all,
        |&(name, mechanisms)| {
            let to = |path| visit.link(&["users", path]).with("name", name);
            cells![
                name,
                joined(mechanisms.keys(), ", "),
                visit.link(&["acls"]).with("q", format!("User:{name}")).named("ACLs"),
                cells![to("set").named("Password"), "·", to("delete").named("Delete")]
            ]
        },
    )?);
    page.text(
        counted(all.len(), "SCRAM user")
            + ". PLAIN, OAuth and certificate users are not stored in the cluster.",
    );
    Ok(())
}

pub(super) async fn set(visit: &Visit<'_>, page: &mut Page) -> Shown {
    visit.head(page, "Users", None, "Add a user or set a password");
    let usual = visit
        .cluster
        .door
        .wants()
        .mechanisms
        .iter()
        .find_map(|it| it.parse().ok())
        .unwrap_or(ScramMechanism::Sha512);
    page.form(
        Form::change(visit.here(), "Set the password")
            .line("name", "Name")
            .hint("If the user already exists, the password is replaced for all mechanisms")
            .password("password", "Password", "new-password")
            .password("repeated", "Confirm the password", "new-password")
            .choice("mechanism", "Mechanism", ScramMechanism::ALL)
            .value(usual),
    );
    if !visit.is_sent {
        return Ok(());
    }
    let input = visit.input;
    let password = visit.input.exact("password");
    let name = input.needed("name")?;
    if input.needed("password").map(|_| password)? != input.exact("repeated") {
        return Err(Mistake("repeated", "the passwords do not match".to_owned()).into());
    }
    let mut mechanisms = visit.admin.list_users().await?.remove(name).unwrap_or_default();
    mechanisms.entry(input.parsed("mechanism", str::parse)?.unwrap_or(usual)).or_insert(ITERATIONS);
    // A request can name each user only once, so send one request per mechanism.
    for (mechanism, iterations) in mechanisms {
        let change = ScramChange::Set(mechanism, password.to_owned(), iterations);
        visit
            .admin
            .alter_users(singleton((name.to_owned(), change)))
            .await?
            .one()
            .map_err(|error| Stop::blame("name", error))?;
    }
    settle(|| async { visit.admin.list_users().await.is_ok_and(|all| all.contains_key(name)) }).await;
    Err(Stop::Done(visit.link(&["users"]), format!("Set the password of {name}.")))
}

pub(super) async fn delete(visit: &Visit<'_>, page: &mut Page) -> Shown {
    let name = visit.input.exact("name");
    visit.head(page, "Users", None, format!("Delete {name}?"));
    let mechanisms = visit
        .admin
        .list_users()
        .await?
        .remove(name)
        .ok_or_else(|| Stop::not_found("There is no such user."))?;
    let who = if name == visit.user { "You" } else { name };
    page.note(
        Tone::Bad,
        format!(
            "{who} will no longer be able to authenticate. The user's ACLs remain, and will apply to any \
         future user with this name."
        ),
    );
    page.form(Form::destroy(visit.again(&[]), "Delete the user"));
    if !visit.is_sent {
        return Ok(());
    }
    for mechanism in mechanisms.into_keys() {
        visit.admin.alter_users(singleton((name.to_owned(), ScramChange::Delete(mechanism)))).await?.one()?;
    }
    settle(|| async { !visit.admin.list_users().await.is_ok_and(|all| all.contains_key(name)) }).await;
    Err(Stop::Done(visit.link(&["users"]), format!("Deleted user {name}.")))
}
