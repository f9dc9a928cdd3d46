//! The ACL pages: list, add and delete ACLs, and find the ACL that allows or denies an operation.

use std::net::IpAddr;
use std::str::FromStr;

use klamm_client::Error;
use klamm_client::admin::{Acl, AclFilter, Operation, PatternType, Permission, ResourceType};
use klamm_protocol::error_code::ErrorCode;

use crate::page::form::Form;
use crate::page::input::{Input, Mistake};
use crate::page::model::{Block, Cell, Page, Table, Tone, cells};
use crate::web::visit::{Shown, Stop, Visit, digest, settle};
use crate::words::counted;

const COLUMNS: [&str; 7] = ["Principal", "Permission", "Operation", "Type", "Name", "Pattern", "Host"];

fn row(it: &Acl) -> Vec<Cell> {
    let permission = Cell::Badge(
        if it.permission == Permission::Allow { Tone::Good } else { Tone::Bad },
        it.permission.to_string(),
    );
    cells![
        &it.principal,
        permission,
        it.operation.to_string(),
        it.resource_type.to_string(),
        &it.name,
        it.pattern_type.to_string(),
        &it.host
    ]
}

fn fields(form: Form) -> Form {
    form.line("principal", "Principal")
        .hint("User:NAME")
        .choice("operation", "Operation", Operation::ALL)
        .value(Operation::Read)
        .choice("type", "Type", ResourceType::ALL)
        .line("name", "Name")
        .hint("The topic or group name. Leave it empty for the cluster.")
}

fn typed(input: &Input) -> Result<Acl, Mistake> {
    fn chosen<T: FromStr<Err = Error>>(input: &Input, name: &'static str, usual: T) -> Result<T, Mistake> {
        Ok(input.parsed(name, str::parse)?.unwrap_or(usual))
    }
    let principal = input.needed("principal")?;
    let resource_type = chosen(input, "type", ResourceType::Topic)?;
    Ok(Acl {
        resource_type,
        name: if resource_type == ResourceType::Cluster { "kafka-cluster" } else { input.needed("name")? }
            .to_owned(),
        pattern_type: chosen(input, "pattern", PatternType::Literal)?,
        principal: if principal.contains(':') { principal.to_owned() } else { format!("User:{principal}") },
        host: input
            .text("host")
            .map_or("*".to_owned(), |host| host.parse().map_or(host.to_owned(), java_spelling)),
        operation: chosen(input, "operation", Operation::Read)?,
        permission: chosen(input, "permission", Permission::Allow)?,
    })
}

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page) -> Shown {
    "ACLs".clone_into(&mut page.title);
    let mut all = match visit.admin.describe_acls(&AclFilter::default()).await {
        Err(error) if error.code().is_some_and(|code| code.0 == ErrorCode::SecurityDisabled.code()) => {
            page.note(
                Tone::Plain,
                "This cluster has no authorizer (authorizer.class.name), so every client that can connect \
                 is allowed to do anything.",
            );
            return Ok(());
        }
        all => all?,
    };
    let add = visit.may_change.then(|| ("Add an ACL", visit.link(&["acls", "new"])));
    page.add(Block::Actions(
        add.into_iter().chain([("Check a right", visit.link(&["acls", "check"]))]).collect(),
    ));
    page.form(Form::ask(visit.here(), "Search").line("q", "Principal or name"));
    let finds = visit.finder();
    all.retain(|it| finds(&it.principal) || finds(&it.name));
    all.sort_by(|a, b| (&a.principal, a).cmp(&(&b.principal, b)));
    let columns = Vec::from_iter(COLUMNS.into_iter().chain(visit.may_change.then_some("Change")));
    page.table(visit.paged("acls", &columns, &all, |it| {
        [row(it), cells![visit.link(&["acls", "delete"]).with("acl", digest(it)).named("Delete")]].concat()
    })?);
    page.text(counted(all.len(), "ACL"));
    Ok(())
}

/// Formats an IP address as Java does. The host of an ACL matches only in this format.
fn java_spelling(ip: IpAddr) -> String {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => ip.segments().map(|part| format!("{part:x}")).join(":"),
    }
}

/// Returns whether `acl` applies to the requested operation, by the rules of Kafka's authorizer. The ACL's
/// pattern must already cover the resource.
fn speaks_of(line: &Acl, asked: &Acl, ip: IpAddr) -> bool {
    use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
    let implies = matches!(
        (line.operation, asked.operation),
        (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
    );
    let host = java_spelling(ip);
    [&*asked.principal, "User:*"].contains(&&*line.principal)
        && (["*", &host].contains(&&*line.host)
            || line.host.parse().is_ok_and(|range: ipnet::IpNet| range.contains(&ip)))
        && ([All, asked.operation].contains(&line.operation)
            || implies && line.permission == Permission::Allow)
}

pub(super) async fn check(visit: &Visit<'_>, page: &mut Page) -> Shown {
    visit.head(page, "ACLs", None, "Check a permission");
    page.form(fields(Form::ask(visit.here(), "Check")).line("host", "Client IP address").value(visit.ip));
    if visit.input.given("principal").is_none() {
        return Ok(());
    }
    let asked = typed(visit.input)?;
    let ip = visit.input.parsed("host", IpAddr::from_str)?.unwrap_or(visit.ip);
    let filter = AclFilter {
        resource_type: Some(asked.resource_type),
        name: Some(asked.name.clone()),
        pattern_type: Some(PatternType::Match),
        ..AclFilter::default()
    };
    let covering = visit.admin.describe_acls(&filter).await?;
    let line = covering
        .iter()
        .filter(|it| speaks_of(it, &asked, ip))
        .min_by_key(|it| it.permission != Permission::Deny);
    match line {
        Some(line) if line.permission == Permission::Allow => page.note(Tone::Good, "Allowed by this ACL."),
        Some(_) => page.note(Tone::Bad, "Denied by this ACL, unless the principal is in super.users."),
        None if covering.is_empty() => page.note(
            Tone::Warn,
            "No ACL covers this resource. Access is denied, unless the principal is in super.users or \
             allow.everyone.if.no.acl.found is true.",
        ),
        None => page.note(
            Tone::Bad,
            "No ACL allows this operation. Access is denied, unless the principal is in super.users.",
        ),
    }
    page.table(Table::new("acls", &COLUMNS, line.into_iter().map(row)));
    Ok(())
}

/// Waits briefly until the ACL is present or absent. An error ends the wait, because the user may have just
/// revoked their own access.
async fn await_presence(visit: &Visit<'_>, acl: &Acl, is_there: bool) {
    settle(|| async {
        !visit.admin.describe_acls(&acl.clone().into()).await.is_ok_and(|all| all.is_empty() == is_there)
    })
    .await;
}

pub(super) async fn create(visit: &Visit<'_>, page: &mut Page) -> Shown {
    visit.head(page, "ACLs", None, "Add an ACL");
    page.text(
        "A producer needs WRITE on its topic. A consumer needs READ on its topic and on its group. Once a \
         resource has an ACL, every principal that no ACL allows is denied access to it.",
    );
    page.form(
        fields(Form::change(visit.here(), "Add the ACL"))
            .choice("pattern", "Pattern", [PatternType::Literal, PatternType::Prefixed])
            .choice("permission", "Permission", [Permission::Allow, Permission::Deny])
            .line("host", "Client IP address")
            .value("*"),
    );
    if !visit.is_sent {
        return Ok(());
    }
    let acl = typed(visit.input)?;
    if acl.host != "*" && acl.host.parse::<IpAddr>().is_err() && acl.host.parse::<ipnet::IpNet>().is_err() {
        return Err(Mistake(
            "host",
            "enter an IP address, a CIDR range, or *; a host name would never match".to_owned(),
        )
        .into());
    }
    visit.admin.create_acls([acl.clone()]).await?.one()?;
    await_presence(visit, &acl, true).await;
    Err(Stop::Done(visit.link(&["acls"]), format!("Added: {acl}.")))
}

pub(super) async fn delete(visit: &Visit<'_>, page: &mut Page) -> Shown {
    visit.head(page, "ACLs", None, "Delete this ACL?");
    let mut all = visit.admin.describe_acls(&AclFilter::default()).await?.into_iter();
    let acl = all
        .find(|it| digest(it) == visit.input.exact("acl"))
        .ok_or_else(|| Stop::not_found("There is no such ACL."))?;
    let effect = if acl.permission == Permission::Allow {
        "loses this permission immediately, unless another ACL grants it"
    } else {
        "gains the permissions that other ACLs grant"
    };
    page.note(Tone::Warn, format!("{} {effect}.", acl.principal));
    page.table(Table::new("acls", &COLUMNS, [row(&acl)].into_iter()));
    page.form(Form::destroy(visit.again(&[]), "Delete the ACL"));
    if !visit.is_sent {
        return Ok(());
    }
    visit.admin.delete_acls([acl.clone().into()]).await?.one()?;
    await_presence(visit, &acl, false).await;
    Err(Stop::Done(visit.link(&["acls"]), format!("Deleted: {acl}.")))
}
