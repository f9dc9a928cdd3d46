//! The ACL pages: list, add and delete ACLs, and find the ACL that allows or denies an operation.

use std::net::IpAddr;
use std::str::FromStr;

use axum::http::StatusCode;
use klamm_admin::acls;
use klamm_client::Error;
use klamm_client::admin::{Acl, AclFilter, Operation, PatternType, Permission, ResourceType};
use klamm_protocol::error_code::ErrorCode;
use klamm_security::acl::host_covers;
use klamm_util::sort::SharedSort;

use crate::display::pluralize;
use crate::page::form::Form;
use crate::page::input::{Input, ValidationError};
use crate::page::model::{Block, Cell, Label, Page, Table, Tone, cells, labels};
use crate::web::context::{Outcome, PageError, PageResult, RequestContext, digest, wait_until_visible};

const COLUMNS: [Label; 7] = labels![
    "Principal",
    "Permission",
    "Operation",
    "Resource type",
    "Resource name",
    "Pattern type",
    "Host",
];

fn row(acl: &Acl) -> Vec<Cell> {
    let permission = Cell::Badge(
        if acl.permission == Permission::Allow { Tone::Good } else { Tone::Bad },
        acl.permission.to_string(),
    );
    cells![
        &acl.principal,
        permission,
        acl.operation.to_string(),
        acl.resource_type.to_string(),
        &acl.name,
        acl.pattern_type.to_string(),
        &acl.host
    ]
}

fn fields(form: Form) -> Form {
    form.text("principal", "Principal")
        .hint("User:NAME")
        .select("operation", "Operation", Operation::ALL)
        .value(Operation::Read)
        .select("type", "Resource type", ResourceType::ALL)
        .text("name", "Resource name")
        .hint("The topic or group name. Leave it empty for the cluster.")
}

fn acl_from_input(input: &Input) -> Result<Acl, ValidationError> {
    fn parse_or<T: FromStr<Err = Error>>(
        input: &Input,
        name: &'static str,
        default: T,
    ) -> Result<T, ValidationError> {
        Ok(input.parsed(name, str::parse)?.unwrap_or(default))
    }

    let principal = input.required("principal")?;
    let resource_type = parse_or(input, "type", ResourceType::Topic)?;
    Ok(Acl {
        resource_type,
        name: if resource_type == ResourceType::Cluster {
            "kafka-cluster"
        } else {
            input.required("name")?
        }
        .to_owned(),
        pattern_type: parse_or(input, "pattern", PatternType::Literal)?,
        principal: acls::principal(principal),
        host: input
            .text("host")
            .map_or("*".to_owned(), |host| host.parse().map_or(host.to_owned(), java_address_format)),
        operation: parse_or(input, "operation", Operation::Read)?,
        permission: parse_or(input, "permission", Permission::Allow)?,
    })
}

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    "ACLs".clone_into(&mut page.title);
    let mut acls = match context.admin.describe_acls(&AclFilter::default()).await {
        Err(error) if error.code().is_some_and(|code| code.0 == ErrorCode::SecurityDisabled.code()) => {
            page.note(
                Tone::Plain,
                "This cluster has no authorizer (authorizer.class.name), so every client that can connect \
                 is allowed to do anything.",
            );
            return Ok(());
        }
        acls => acls?,
    };

    let add = context.may_change.then(|| (Label::new("Add an ACL"), context.link(&["acls", "new"])));
    let check = (Label::new("Check a permission"), context.link(&["acls", "check"]));
    page.add(Block::Actions(add.into_iter().chain([check]).collect()));
    page.form(Form::query(context.self_link(), "Search").text("q", "Principal or resource name"));

    let matches = context.search_filter();
    acls.retain(|acl| matches(&acl.principal) || matches(&acl.name));
    if let Some(user) = context.input.raw("user") {
        page.text(format!("These ACLs apply to the user {user}."));
        acls.retain(|acl| {
            acl.principal.strip_prefix("User:").is_some_and(|name| name == user || name == "*")
        });
    }
    acls.shared_sort_by(|a, b| (&a.principal, a).cmp(&(&b.principal, b)));

    let actions = context.may_change.then_some(Label::new("Actions"));
    let columns = Vec::from_iter(COLUMNS.into_iter().chain(actions));
    page.table(context.paginate("acls", &columns, &acls, |acl| {
        [row(acl), cells![context.link(&["acls", "delete"]).with("acl", digest(acl)).named("Delete")]]
            .concat()
    })?);
    page.text(pluralize(acls.len(), "ACL"));
    Ok(())
}

/// Formats an IP address as Java does. Before Kafka 4.4.1, the host of an ACL matches only in this format.
fn java_address_format(ip: IpAddr) -> String {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => ip.segments().map(|part| format!("{part:x}")).join(":"),
    }
}

/// Returns whether `acl` applies to the requested operation, by the rules of Kafka's authorizer. The ACL's
/// pattern must already cover the resource.
fn applies_to(acl: &Acl, requested: &Acl, ip: IpAddr) -> bool {
    use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
    let implies = matches!(
        (acl.operation, requested.operation),
        (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
    );
    [&*requested.principal, "User:*"].contains(&&*acl.principal)
        && host_covers(&acl.host, ip)
        && ([All, requested.operation].contains(&acl.operation)
            || implies && acl.permission == Permission::Allow)
}

pub(super) async fn check(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    context.set_header(page, "ACLs", None, "Check a permission");
    page.form(
        fields(Form::query(context.self_link(), "Check")).text("host", "Client IP address").value(context.ip),
    );
    if context.input.raw("principal").is_none() {
        return Ok(());
    }

    let requested = acl_from_input(context.input)?;
    let ip = context.input.parsed("host", IpAddr::from_str)?.unwrap_or(context.ip);
    let filter = AclFilter {
        resource_type: Some(requested.resource_type),
        name: Some(requested.name.clone()),
        pattern_type: Some(PatternType::Match),
        ..AclFilter::default()
    };
    let covering = context.admin.describe_acls(&filter).await?;

    let deciding = covering
        .iter()
        .filter(|acl| applies_to(acl, &requested, ip))
        .min_by_key(|acl| acl.permission != Permission::Deny);
    match deciding {
        Some(deciding) if deciding.permission == Permission::Allow => {
            page.note(Tone::Good, "Allowed by this ACL.")
        }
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
    page.table(Table::new("acls", &COLUMNS, deciding.into_iter().map(row)));
    Ok(())
}

/// Waits briefly until the ACL is present or absent. An error ends the wait, because the user may have just
/// revoked their own access.
async fn await_presence(context: &RequestContext<'_>, acl: &Acl, is_present: bool) {
    wait_until_visible(|| async {
        !context
            .admin
            .describe_acls(&acl.clone().into())
            .await
            .is_ok_and(|acls| acls.is_empty() == is_present)
    })
    .await;
}

pub(super) async fn create(context: &RequestContext<'_>, page: &mut Page) -> PageResult<Outcome> {
    context.set_header(page, "ACLs", None, "Add an ACL");
    page.text(
        "A producer needs WRITE on its topic. A consumer needs READ on its topic and on its group. Once a \
         resource has an ACL, every principal that no ACL allows is denied access to it.",
    );
    page.form(
        fields(Form::change(context.self_link(), "Add the ACL"))
            .select("pattern", "Pattern type", [PatternType::Literal, PatternType::Prefixed])
            .select("permission", "Permission", [Permission::Allow, Permission::Deny])
            .text("host", "Client IP address")
            .value("*"),
    );
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    let acl = acl_from_input(context.input)?;
    if let Some(mistake) = acls::mistake_in(&acl) {
        return Err(PageError::Failure(
            StatusCode::BAD_REQUEST,
            format!("No ACL was added, because {mistake}."),
        ));
    }

    context.admin.create_acls([acl.clone()]).await?.one()?;
    await_presence(context, &acl, true).await;
    Ok(Outcome::Changed(context.link(&["acls"]), format!("Added: {acl}.")))
}

pub(super) async fn delete(context: &RequestContext<'_>, page: &mut Page) -> PageResult<Outcome> {
    context.set_header(page, "ACLs", None, "Delete this ACL?");
    let mut acls = context.admin.describe_acls(&AclFilter::default()).await?.into_iter();
    let acl = acls
        .find(|acl| digest(acl) == context.input.raw_or_empty("acl"))
        .ok_or_else(|| PageError::not_found("There is no such ACL."))?;
    let effect = if acl.permission == Permission::Allow {
        "loses this permission immediately, unless another ACL grants it"
    } else {
        "gains the permissions that other ACLs grant"
    };
    page.note(Tone::Warn, format!("{} {effect}.", acl.principal));
    page.table(Table::new("acls", &COLUMNS, [row(&acl)].into_iter()));
    page.form(Form::destroy(context.self_link_with_params(&[]), "Delete the ACL"));
    if !context.is_post {
        return Ok(Outcome::Page);
    }
    context.admin.delete_acls([acl.clone().into()]).await?.one()?;
    await_presence(context, &acl, false).await;
    Ok(Outcome::Changed(context.link(&["acls"]), format!("Deleted: {acl}.")))
}
