//! The users of SCRAM.

use klamm_client::admin::{ScramChange, ScramMechanism};
use klamm_protocol::ordered::singleton;

use super::pieces::joined;
use crate::page::form::Form;
use crate::page::input::Mistake;
use crate::page::model::{Page, Tone, cells};
use crate::web::visit::{Shown, Stop, Visit, settle};
use crate::words::counted;

/// Kafka's default.
const ITERATIONS: i32 = 4_096;

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page) -> Shown {
    "Users".clone_into(&mut page.title);
    let (users, finds) = (visit.admin.list_users().await?, visit.finder());
    visit.offer(page, vec![("Add a user", visit.link(&["users", "set"]))]);
    page.form(Form::ask(visit.here(), "Search").line("q", "Name"));
    let (all, columns) =
        (Vec::from_iter(users.iter().filter(|it| finds(it.0))), ["User", "Mechanisms", "Rights", "Change"]);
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
        counted(all.len(), "user")
            + " of SCRAM. Those of PLAIN, OAuth and certificates are not kept in the cluster.",
    );
    Ok(())
}

pub(super) async fn set(visit: &Visit<'_>, page: &mut Page) -> Shown {
    visit.head(page, "Users", None, "Add a user, or set a password");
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
            .hint("If the user is there already, the old password ends for all mechanisms")
            .password("password", "Password", "new-password")
            .password("repeated", "The password again", "new-password")
            .choice("mechanism", "Mechanism", ScramMechanism::ALL)
            .value(usual),
    );
    if !visit.is_sent {
        return Ok(());
    }
    let (input, password) = (visit.input, visit.input.exact("password"));
    let name = input.needed("name")?;
    if input.needed("password").map(|_| password)? != input.exact("repeated") {
        return Err(Mistake("repeated", "it is not the same".to_owned()).into());
    }
    let mut mechanisms = visit.admin.list_users().await?.remove(name).unwrap_or_default();
    mechanisms.entry(input.parsed("mechanism", str::parse)?.unwrap_or(usual)).or_insert(ITERATIONS);
    // A request names a user once.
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
    Err(Stop::Done(visit.link(&["users"]), format!("The password of {name} is set.")))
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
    page.note(Tone::Bad, format!("{who} will not be able to log in any more. The ACLs stay, and count for whoever gets this name next."));
    page.form(Form::destroy(visit.again(&[]), "Delete the user"));
    if !visit.is_sent {
        return Ok(());
    }
    for mechanism in mechanisms.into_keys() {
        visit.admin.alter_users(singleton((name.to_owned(), ScramChange::Delete(mechanism)))).await?.one()?;
    }
    settle(|| async { !visit.admin.list_users().await.is_ok_and(|all| all.contains_key(name)) }).await;
    Err(Stop::Done(visit.link(&["users"]), format!("The user {name} is deleted.")))
}
