//! The configuration pages: settings and their sources.
//!
//! A change is validated by the broker and shown as a diff before it is applied.

use std::collections::BTreeMap;

use klamm_admin::deletions::count_endangered;
use klamm_admin::risks::{self, Risk};
use klamm_admin::units::{describe_value, expand_units};
use klamm_client::Error;
use klamm_client::admin::{ConfigChange, ConfigEntry, ConfigKind, ConfigResource, ConfigSource};
use klamm_util::ordered::singleton;

use super::components::show_concern;
use crate::display::{pluralize, truncate};
use crate::page::form::Form;
use crate::page::input::ValidationError;
use crate::page::model::{Block, Cell, Page, Tone, cells, labels};
use crate::web::context::{Outcome, PageError, PageResult, RequestContext, digest, wait_until_visible};

const SECRET: &str = "(secret)";

fn parse_resource(kind: &str, name: &str) -> Result<ConfigResource, ValidationError> {
    Ok(ConfigResource::new(
        kind.parse().map_err(|error: Error| ValidationError("type", error.to_string()))?,
        name,
    ))
}

fn display_name(resource: &ConfigResource) -> String {
    if resource.name.is_empty() {
        "all brokers".to_owned()
    } else {
        format!("{} {}", resource.kind.to_string().to_lowercase(), resource.name)
    }
}

async fn fetch_entries(
    context: &RequestContext<'_>,
    resource: &ConfigResource,
) -> Result<BTreeMap<String, ConfigEntry>, PageError> {
    let brokers = context.admin.describe_cluster().await?.brokers;
    if matches!(resource.own_source(), ConfigSource::Broker | ConfigSource::BrokerLogger)
        && !brokers.iter().any(|broker| broker.id.to_string() == resource.name)
    {
        return Err(PageError::not_found("No broker with this id is online."));
    }

    let mut entries = context.admin.describe_configs([resource.clone()]).await?.one()?;

    // The cluster-wide defaults list only the keys that are set. Get the other keys that could be set from
    // one of the brokers.
    if resource.own_source() == ConfigSource::AllBrokers
        && let Some(broker) = brokers.first()
    {
        for (key, mut entry) in
            context.admin.describe_configs([ConfigResource::new(resource.kind, broker.id)]).await?.one()?
        {
            entry.synonyms.retain(|(source, _, _)| *source != ConfigSource::Broker);
            if entry.source == ConfigSource::Broker {
                (entry.source, entry.value) = entry
                    .synonyms
                    .first()
                    .map_or((ConfigSource::Default, None), |(source, _, value)| (*source, value.clone()));
            }
            if !entry.is_read_only {
                entries.insert(key, entry);
            }
        }
    }
    Ok(entries)
}

fn format_value(key: &str, value: Option<&str>) -> String {
    value.map_or("(none)".to_owned(), |value| describe_value(key, value))
}

/// Returns the value that applies if the resource's own value is removed.
fn fallback(resource: &ConfigResource, key: &str, entry: &ConfigEntry) -> String {
    let unit = |key: &str| key.rsplit('.').next().map(str::to_owned);
    match entry.synonyms.iter().find(|(source, _, _)| *source != resource.own_source()) {
        _ if entry.is_sensitive => SECRET.to_owned(),
        Some((_, name, value)) if unit(name) == unit(key) => format_value(key, value.as_deref()),
        Some((_, name, value)) => format!("from {name}={}", format_value(name, value.as_deref())),
        None => "(the broker's default)".to_owned(),
    }
}

fn source(resource: &ConfigResource, entry: &ConfigEntry) -> Cell {
    Cell::from(match entry.source {
        source if source == resource.own_source() => "dynamic config",
        ConfigSource::Broker => "dynamic broker config",
        ConfigSource::AllBrokers => "dynamic cluster-wide config",
        ConfigSource::File => "static config",
        _ => "default",
    })
}

pub(super) async fn list(
    context: &RequestContext<'_>,
    page: &mut Page,
    kind: &str,
    name: &str,
) -> PageResult {
    let resource = parse_resource(kind, name)?;
    match resource.kind {
        ConfigKind::Topic => context.set_topic_header(page, name),
        _ => page.title = format!("Configuration of {}", display_name(&resource)),
    }
    page.form(Form::query(context.self_link(), "Search").text("q", "Name"));

    let entries = fetch_entries(context, &resource).await?;
    let matches = context.search_filter();
    let (unchanged, mut rows): (Vec<_>, Vec<_>) = entries
        .iter()
        .filter(|(key, _)| matches(key))
        .partition(|(_, entry)| entry.source == ConfigSource::Default);
    rows.extend(unchanged);

    page.table(context.paginate(
        "settings",
        &labels!["Name", "Value", "Source", "Default"],
        &rows,
        |&(key, entry)| {
            let default = entry
                .synonyms
                .iter()
                .find(|(source, _, _)| *source == ConfigSource::Default && entry.source != *source);
            let default = default.map_or(String::new(), |(_, name, value)| {
                let setting = format!("{name}={}", format_value(name, value.as_deref()));
                setting.trim_start_matches(&format!("{key}=")).to_owned()
            });

            cells![
                if context.may_change && !entry.is_read_only {
                    context.link(&["configs", kind, name, key]).named(key)
                } else {
                    key.into()
                },
                Cell::Code(if entry.is_sensitive {
                    SECRET.to_owned()
                } else {
                    truncate(&format_value(key, entry.value.as_deref()), 400)
                }),
                source(&resource, entry),
                default,
            ]
        },
    )?);
    page.text(pluralize(rows.len(), "setting") + ", with changed settings first");
    Ok(())
}

pub(super) async fn change(
    context: &RequestContext<'_>,
    page: &mut Page,
    kind: &str,
    name: &str,
    key: &str,
) -> PageResult<Outcome> {
    let resource = parse_resource(kind, name)?;
    let list = context.link(&["configs", kind, name]);
    page.title = key.to_owned();
    page.breadcrumbs = cells![list.clone().named(format!("Configuration of {}", display_name(&resource)))];

    let entry = fetch_entries(context, &resource)
        .await?
        .remove(key)
        .ok_or_else(|| PageError::not_found("There is no such setting."))?;
    let display = |value| if entry.is_sensitive { SECRET.to_owned() } else { format_value(key, value) };
    let old = display(entry.value.as_deref());
    let state = digest(&entry);

    let form = Form::change(context.self_link(), "Preview");
    page.facts(labels!["Value", "Source"], cells![Cell::Code(old.clone()), source(&resource, &entry)]);
    let form =
        match entry.is_sensitive {
            // A secret has no preview. There is no diff to show, and it must not be sent back in a second form.
            true => Form::destroy(context.self_link(), "Replace the secret")
                .hidden("shown", &state)
                .password("value", "New value", "new-password"),
            false => form.text("value", "New value").value(entry.value.as_deref().unwrap_or_default()),
        };
    let is_reset = context.input.is_set("unset");
    page.form(if is_reset || entry.source == resource.own_source() {
        form.checkbox("unset", "Reset to the default")
    } else {
        form
    });
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    let value = expand_units(key, context.input.raw_or_empty("value").trim());
    let value = &value.map_err(|error| ValidationError("value", error.to_string()))?;
    let (change, new) = if is_reset {
        (ConfigChange::Delete, fallback(&resource, key, &entry))
    } else {
        (ConfigChange::Set(value.to_owned()), display(Some(value)))
    };
    let changes: BTreeMap<_, _> = singleton((resource.clone(), singleton((key.to_owned(), change))));
    context
        .admin
        .dry_run()
        .alter_configs(changes.clone())
        .await?
        .one()
        .map_err(|error| PageError::for_field("value", error))?;

    let is_confirmed = if entry.is_sensitive {
        context.is_confirmed(&state)?
    } else {
        page.heading("The cluster has validated this change");
        page.add(Block::Diff(format!("{key}={old}"), format!("{key}={new}")));
        show_concerns(context, page, &resource, &changes[&resource]).await;
        context.confirm(page, "Apply the change", &state, None)?
    };
    if !is_confirmed {
        return Ok(Outcome::Page);
    }

    context.admin.alter_configs(changes).await?.one()?;
    wait_until_visible(|| async {
        old == new
            || fetch_entries(context, &resource)
                .await
                .is_ok_and(|entries| digest(&entries.get(key)) != digest(&Some(&entry)))
    })
    .await;
    Ok(Outcome::Changed(list, format!("Changed {key} of {} from {old} to {new}.", display_name(&resource))))
}

async fn show_concerns(
    context: &RequestContext<'_>,
    page: &mut Page,
    resource: &ConfigResource,
    changes: &BTreeMap<String, ConfigChange>,
) {
    for concern in risks::of_settings(context.admin, resource, changes).await {
        if concern.risk != Risk::DeletesRecords {
            show_concern(page, Tone::Warn, concern);
            continue;
        }

        let (tone, records) = match Box::pin(count_endangered(context.admin, resource, changes)).await {
            Ok(0) => (Tone::Plain, "none of the existing records".to_owned()),
            Ok(count) => (Tone::Bad, format!("up to {}", pluralize(count, "existing record"))),
            Err(error) => (Tone::Bad, format!("an unknown number of existing records ({error})")),
        };
        show_concern(page, tone, format!("{concern}. It deletes {records} now"));
    }
}
