//! The configuration pages: settings and their sources.
//!
//! A change is validated by the broker and shown as a diff before it is applied.

use std::collections::BTreeMap;

use klamm_client::Error;
use klamm_client::admin::{ConfigChange, ConfigEntry, ConfigKind, ConfigResource, ConfigSource};
use klamm_protocol::ordered::singleton;

use crate::page::form::Form;
use crate::page::input::Mistake;
use crate::page::model::{Block, Cell, Page, Tone, cells};
use crate::web::visit::{Shown, Stop, Visit, digest, settle};
use crate::words::{beginning, counted, size, span};

const SECRET: &str = "(secret)";

fn resource(kind: &str, name: &str) -> Result<ConfigResource, Mistake> {
    Ok(ConfigResource::new(kind.parse().map_err(|error: Error| Mistake("type", error.to_string()))?, name))
}

fn title(it: &ConfigResource) -> String {
    if it.name.is_empty() {
        "all brokers".to_owned()
    } else {
        format!("{} {}", it.kind.to_string().to_lowercase(), it.name)
    }
}

async fn entries(visit: &Visit<'_>, of: &ConfigResource) -> Result<BTreeMap<String, ConfigEntry>, Stop> {
    let brokers = visit.admin.describe_cluster().await?.brokers;
    if matches!(of.own_source(), ConfigSource::Broker | ConfigSource::BrokerLogger)
        && !brokers.iter().any(|it| it.id.to_string() == of.name)
    {
        return Err(Stop::not_found("No broker with this id is online."));
    }
    let mut all = visit.admin.describe_configs([of.clone()]).await?.one()?;
    // The cluster-wide defaults list only the keys that are set. Get the other keys that could be set from
    // one of the brokers.
    if of.own_source() == ConfigSource::AllBrokers
        && let Some(one) = brokers.first()
    {
        for (key, mut entry) in
            visit.admin.describe_configs([ConfigResource::new(of.kind, one.id)]).await?.one()?
        {
            entry.synonyms.retain(|it| it.0 != ConfigSource::Broker);
            if entry.source == ConfigSource::Broker {
                (entry.source, entry.value) =
                    entry.synonyms.first().map_or((ConfigSource::Default, None), |it| (it.0, it.2.clone()));
            }
            all.extend((!entry.is_read_only).then_some((key, entry)));
        }
    }
    Ok(all)
}

/// Formats a value. A number of milliseconds or bytes is followed by its human-readable form.
fn told(key: &str, value: Option<&str>) -> String {
    match value.and_then(|it| it.parse().ok()).filter(|it| *it < i64::MAX) {
        Some(ms @ 1_000..) if key.ends_with(".ms") => format!("{ms} ({})", span(ms)),
        Some(bytes @ 1_024..) if key.ends_with(".bytes") => format!("{bytes} ({})", size(bytes)),
        _ => value.unwrap_or("(none)").to_owned(),
    }
}

/// Returns the value that applies if the resource's own value is removed.
fn fallback(of: &ConfigResource, key: &str, entry: &ConfigEntry) -> String {
    let unit = |key: &str| key.rsplit('.').next().map(str::to_owned);
    match entry.synonyms.iter().find(|it| it.0 != of.own_source()) {
        _ if entry.is_sensitive => SECRET.to_owned(),
        Some((_, name, value)) if unit(name) == unit(key) => told(key, value.as_deref()),
        Some((_, name, value)) => format!("from {name}={}", told(name, value.as_deref())),
        None => "(the broker's default)".to_owned(),
    }
}

fn source(of: &ConfigResource, entry: &ConfigEntry) -> &'static str {
    match entry.source {
        own if own == of.own_source() => "set here",
        ConfigSource::Broker => "set for the broker",
        ConfigSource::AllBrokers => "set for all brokers",
        ConfigSource::File => "set at the start",
        _ => "default",
    }
}

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page, kind: &str, name: &str) -> Shown {
    let of = resource(kind, name)?;
    match of.kind {
        ConfigKind::Topic => visit.topic_head(page, name),
        _ => page.title = format!("Configuration of {}", title(&of)),
    }
    page.form(Form::ask(visit.here(), "Search").line("q", "Name"));
    let entries = entries(visit, &of).await?;
    let finds = visit.finder();
    let (unchanged, mut all): (Vec<_>, Vec<_>) =
        entries.iter().filter(|it| finds(it.0)).partition(|it| it.1.source == ConfigSource::Default);
    all.extend(unchanged);
    page.table(visit.paged("settings", &["Name", "Value", "Source", "Default"], &all, |&(key, entry)| {
        let default = entry.synonyms.iter().find(|it| it.0 == ConfigSource::Default && entry.source != it.0);
        cells![
            if visit.may_change && !entry.is_read_only {
                visit.link(&["configs", kind, name, key]).named(key)
            } else {
                key.into()
            },
            Cell::Code(if entry.is_sensitive {
                SECRET.to_owned()
            } else {
                beginning(&told(key, entry.value.as_deref()), 400)
            }),
            source(&of, entry),
            default.map_or(String::new(), |(_, name, value)| format!(
                "{name}={}",
                told(name, value.as_deref())
            )
            .trim_start_matches(&format!("{key}="))
            .to_owned()),
        ]
    })?);
    page.text(counted(all.len(), "setting") + ", with changed settings first");
    Ok(())
}

pub(super) async fn change(visit: &Visit<'_>, page: &mut Page, kind: &str, name: &str, key: &str) -> Shown {
    let of = resource(kind, name)?;
    let list = visit.link(&["configs", kind, name]);
    page.title = key.to_owned();
    page.trail = cells![list.clone().named(format!("Configuration of {}", title(&of)))];
    let entry =
        entries(visit, &of).await?.remove(key).ok_or_else(|| Stop::not_found("There is no such setting."))?;
    let shown = |value| if entry.is_sensitive { SECRET.to_owned() } else { told(key, value) };
    let old = shown(entry.value.as_deref());
    let state = digest(&entry);
    let form = Form::change(visit.here(), "Preview");
    page.facts(["Value", "Source"], cells![Cell::Code(old.clone()), source(&of, &entry)]);
    let form = match entry.is_sensitive {
        // A secret has no preview. There is no diff to show, and it must not be sent back in a second form.
        true => Form::destroy(visit.here(), "Replace the secret").hidden("shown", &state).password(
            "value",
            "New value",
            "new-password",
        ),
        false => form.line("value", "New value").value(entry.value.as_deref().unwrap_or_default()),
    };
    page.form(if entry.source == of.own_source() {
        form.check("unset", "Reset to the default")
    } else {
        form
    });
    if !visit.is_sent {
        return Ok(());
    }
    let value = visit.input.exact("value").trim();
    let unsets = visit.input.is_set("unset");
    let (change, new) = if unsets {
        (ConfigChange::Delete, fallback(&of, key, &entry))
    } else {
        (ConfigChange::Set(value.to_owned()), shown(Some(value)))
    };
    let changes = BTreeMap::from([(of.clone(), singleton((key.to_owned(), change)))]);
    visit
        .admin
        .dry_run()
        .alter_configs(changes.clone())
        .await?
        .one()
        .map_err(|error| Stop::blame("value", error))?;
    if !entry.is_sensitive {
        page.heading("The cluster has validated this change");
        page.add(Block::Difference(format!("{key}={old}"), format!("{key}={new}")));
        if key.contains("retention") || key.ends_with("cleanup.policy") {
            page.note(
                Tone::Warn,
                "Records that the new value does not retain will be deleted. Restoring the old value does \
             not bring them back.",
            );
        }
        page.form(
            Form::destroy(visit.here(), "Apply the change")
                .hidden("shown", &state)
                .hidden("value", value)
                .hidden("unset", unsets),
        );
    }
    if !visit.confirms(&state)? {
        return Ok(());
    }
    visit.admin.alter_configs(changes).await?.one()?;
    settle(|| async {
        old == new
            || entries(visit, &of).await.is_ok_and(|all| digest(&all.get(key)) != digest(&Some(&entry)))
    })
    .await;
    Err(Stop::Done(list, format!("Changed {key} of {} from {old} to {new}.", title(&of))))
}
