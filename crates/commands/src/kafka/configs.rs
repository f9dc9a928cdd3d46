//! `kafka-configs`, which manages configuration, quotas and SCRAM credentials.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use klamm_client::admin::{
    ConfigChange, ConfigKind, ConfigResource, QuotaEntity, ScramChange, ScramMechanism,
};
use klamm_client::{Admin, Error, ErrorCode, Properties};
use klamm_util::ordered::TryCollectOrdered as _;
use klamm_util::ordered::{CollectOrdered, singleton};

use super::exception::Exception;
use super::options::{Options, Syntax};
use super::print::{display_or, joined, out};
use super::{Tool, groups, java};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-configs",
    syntax: Syntax { reaches_controllers: true, ..Syntax::new("klamm config", GRAMMAR) },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --describe: print the dynamic configuration
    --all: with --describe, also print the defaults
    --alter: change the configuration
    --add-config K=V,K=[V,V]: set these keys
    --add-config-file FILE: set the keys in this properties file
    --delete-config K,K...: reset these keys to their defaults
    --entity-type TYPE...: topics, brokers, broker-loggers, groups, client-metrics, users, clients or ips
    --entity-name NAME...: the name of the entity
    --entity-default: select the default entity of that type
    --topic NAME: select a topic, instead of using --entity-type and --entity-name
    --broker ID: select a broker
    --broker-logger ID: select a broker's log levels
    --group ID: select a group
    --client-metrics NAME: select a client metrics subscription
    --user NAME: select a user's quotas and credentials
    --client ID: select a client's quotas
    --ip ADDRESS: select an IP address's quota
    --broker-defaults: select the defaults for all brokers
    --user-defaults: select the defaults for all users
    --client-defaults: select the defaults for all clients
    --ip-defaults: select the defaults for all IP addresses";

/// Kafka's default iteration count, which is also its minimum.
const SCRAM_ITERATIONS: i32 = 4096;

#[derive(Clone, Copy)]
struct Entity<'a> {
    /// `topics`, `users` and so on.
    entity_type: &'a str,
    /// `None` selects every entity of the type, and an empty name selects the default entity.
    name: Option<&'a str>,
}

/// The new value of each key. `None` deletes the key.
type Changes = BTreeMap<String, Option<String>>;

impl Entity<'_> {
    fn singular(&self) -> &str {
        self.entity_type.strip_suffix('s').unwrap_or_default()
    }

    fn config_kind(&self) -> Option<ConfigKind> {
        Some(match self.entity_type {
            "topics" => ConfigKind::Topic,
            "brokers" => ConfigKind::Broker,
            "broker-loggers" => ConfigKind::BrokerLogger,
            "groups" => ConfigKind::Group,
            "client-metrics" => ConfigKind::ClientMetrics,
            _ => return None,
        })
    }

    fn quota_type(&self) -> &str {
        if self.entity_type == "clients" { "client-id" } else { self.singular() }
    }

    fn check(&self, is_alter: bool) -> Result<()> {
        match (self.entity_type, self.name) {
            (other, _) if self.config_kind().is_none() && !["users", "clients", "ips"].contains(&other) => {
                bail!("Invalid entity type {other}; --help lists them")
            }
            (entity_type, None) if is_alter || entity_type == "broker-loggers" => {
                bail!("An entity name must be specified for {entity_type}")
            }
            ("users" | "clients" | "ips", _) | ("brokers", Some("")) => Ok(()),
            (entity_type, Some("")) => bail!("--entity-default must not be specified for {entity_type}"),
            (entity_type @ ("brokers" | "broker-loggers"), Some(id)) if id.parse::<i32>().is_err() => {
                bail!("The entity name for {entity_type} must be a valid integer broker id, but it is: {id}")
            }
            _ => Ok(()),
        }
    }
}

async fn run(options: &Options) -> Result<()> {
    options.exactly_one(&["describe", "alter"])?;
    options.only_with("alter", &["add-config", "add-config-file", "delete-config"])?;
    let entities = entities(options)?;
    let changes = changes(options)?;
    let first = *entities.first().context("At least one entity type must be specified")?;

    let admin = options.admin().await?;
    let name = first.name.unwrap_or_default();
    match (options.has("alter"), first.config_kind()) {
        (false, Some(kind)) => return describe(&admin, first, kind, options.has("all")).await,
        (false, None) => return describe_quotas(&admin, &entities).await,
        (true, Some(kind)) => {
            let changes = changes
                .into_iter()
                .map(|(key, value)| (key, value.map_or(ConfigChange::Delete, ConfigChange::Set)));
            admin
                .alter_configs(singleton((ConfigResource::new(kind, name), changes.collect_ordered())))
                .await?
                .one()?;
        }
        (true, None) if changes.keys().any(|key| key.starts_with("SCRAM-")) => {
            alter_user(&admin, &entities, changes).await?
        }
        (true, None) => alter_quotas(&admin, quota_entity(&entities), changes).await?,
    }

    match name {
        "" => out!("Completed updating default config for {} in the cluster.", first.entity_type),
        _ => out!("Completed updating config for {} {name}.", first.singular()),
    }
    Ok(())
}

fn entities(options: &Options) -> Result<Vec<Entity<'_>>> {
    // Types and names are paired in order, regardless of their position on the command line.
    let mut names = options
        .given
        .iter()
        .filter(|(option, _)| ["entity-name", "entity-default"].contains(option))
        .map(|(_, name)| &**name);
    let mut entities: Vec<_> = options
        .all("entity-type")
        .into_iter()
        .map(|entity_type| Entity { entity_type, name: names.next() })
        .collect();
    ensure!(names.next().is_none(), "More entity names specified than entity types");

    for suffix in ["", "-defaults"] {
        for entity_type in
            ["topics", "clients", "users", "brokers", "broker-loggers", "ips", "client-metrics", "groups"]
        {
            let stem =
                if entity_type == "client-metrics" { entity_type } else { entity_type.trim_end_matches('s') };
            let option = format!("{stem}{suffix}");
            options.excludes("entity-type", &[&option])?;
            entities.extend(options.get(&option).map(|name| Entity { entity_type, name: Some(name) }));
        }
    }

    let types: Vec<_> = entities.iter().map(|entity| entity.entity_type).collect();
    ensure!(
        matches!(types[..], [] | [_] | ["users", "clients"] | ["clients", "users"]),
        "Only 'users' and 'clients' entity types may be specified together"
    );
    for entity in &entities {
        entity.check(options.has("alter"))?;
    }
    Ok(entities)
}

fn changes(options: &Options) -> Result<Changes> {
    options.excludes("add-config", &["add-config-file"])?;
    let mut changes = parse_config_pairs(options.get("add-config").unwrap_or_default())?;
    let file_properties =
        options.get("add-config-file").map(Properties::from_file).transpose()?.unwrap_or_default();
    changes.extend(file_properties.iter().map(|(key, value)| (key.to_owned(), Some(value.to_owned()))));
    for key in options.list::<String>("delete-config")? {
        ensure!(changes.insert(key.clone(), None).flatten().is_none(), "{key} is both added and deleted");
    }
    ensure!(
        !(changes.is_empty() && options.has("alter")),
        "At least one of --add-config, --add-config-file, or --delete-config must be specified with --alter"
    );
    Ok(changes)
}

/// Parses a list such as `a=1,b=[2,3]`. The error does not repeat the text, which may contain a password.
fn parse_config_pairs(text: &str) -> Result<Changes> {
    let mut is_in_brackets = false;
    let parts = text.split_terminator(|letter| {
        is_in_brackets = letter == '[' || is_in_brackets && letter != ']';
        letter == ',' && !is_in_brackets
    });
    let pair = |part: &str| {
        let (key, value) = part.split_once('=')?;
        Some((key.trim().to_owned(), Some(value.replace(['[', ']'], "").trim().to_owned())))
    };
    parts
        .map(|part| pair(part).context("Invalid entity config: expected key=val or key=[val1,val2]"))
        .try_collect_ordered()
}

async fn names(admin: &Admin, kind: ConfigKind) -> Result<Vec<String>> {
    let mut names: BTreeSet<_> = match admin.list_config_resources(kind).await {
        Err(
            Error::Unsupported { .. } | Error::Refused { code: ErrorCode::CLUSTER_AUTHORIZATION_FAILED, .. },
        ) if kind == ConfigKind::Group => BTreeSet::new(),
        listed => listed?.into_iter().map(|resource| resource.name).collect_ordered(),
    };
    if kind == ConfigKind::Group {
        names.extend(groups::list(admin).await?.into_iter().map(|group| group.group_id));
    }
    let mut names = java::hash_order(names, |name| java::hash(name));
    names.extend((kind == ConfigKind::Broker).then(String::new));
    Ok(names)
}

async fn describe(admin: &Admin, entity: Entity<'_>, kind: ConfigKind, shows_all: bool) -> Result<()> {
    let names = match entity.name {
        Some(name) if !shows_all && !names(admin, kind).await?.iter().any(|known| known == name) => {
            out!("The {} '{name}' doesn't exist and doesn't have dynamic config.", entity.singular());
            return Ok(());
        }
        Some(name) => vec![name.to_owned()],
        None => names(admin, kind).await?,
    };

    let resources: Vec<_> = names.iter().map(|name| ConfigResource::new(kind, name)).collect();
    let configs = admin.describe_configs(resources.clone()).await?;
    for resource in resources {
        match &*resource.name {
            "" => out!("Default configs for {} in the cluster are:", entity.entity_type),
            name => out!(
                "{} configs for {} {name} are:",
                if shows_all { "All" } else { "Dynamic" },
                entity.singular()
            ),
        }

        for (key, entry) in configs[&resource]
            .clone()?
            .iter()
            .filter(|(_, entry)| shows_all || entry.source == resource.own_source())
        {
            let synonyms = entry
                .synonyms
                .iter()
                .map(|(source, key, value)| format!("{source}:{key}={}", display_or(value.as_ref(), "null")));
            let value = display_or(entry.value.as_ref(), "null");
            let synonyms = joined(synonyms, ", ");
            out!("  {key}={value} sensitive={} synonyms={{{synonyms}}}", entry.is_sensitive);
        }
    }
    Ok(())
}

/// Builds a quota entity from those `entities` that have a name.
fn quota_entity(entities: &[Entity<'_>]) -> QuotaEntity {
    let part = |entity: &Entity<'_>| {
        Some((entity.quota_type().to_owned(), Some(entity.name?.to_owned()).filter(|name| !name.is_empty())))
    };
    QuotaEntity(entities.iter().filter_map(part).collect_ordered())
}

async fn describe_quotas(admin: &Admin, entities: &[Entity<'_>]) -> Result<()> {
    let types: BTreeSet<_> = entities.iter().map(Entity::quota_type).collect_ordered();
    let quotas_by_entity = admin.describe_quotas(&quota_entity(entities)).await?;
    for (entity, quotas) in quotas_by_entity.into_iter().filter(|(entity, _)| entity.0.keys().eq(&types)) {
        let parts = entity.0.iter().rev().map(|(kind, name)| {
            let kind = kind.replace("user", "user-principal");
            name.as_ref().map_or_else(|| format!("the default {kind}"), |name| format!("{kind} '{name}'"))
        });

        // In Kafka, the quotas pass through the broker's hash map and then the client's. Both affect the
        // order.
        let quotas = java::hash_order(quotas, |(key, _)| java::hash(key));
        let quotas = java::sized_hash_order(quotas.len(), quotas, |(key, _)| java::hash(key));
        let quotas = quotas.iter().map(|(key, value)| format!("{key}={}", java::double(*value)));
        out!("Quota configs for {} are {}", joined(parts, ", "), joined(quotas, ", "));
    }

    if let [Entity { entity_type: "users", name }] = *entities
        && name != Some("")
    {
        for (user, credentials) in
            admin.list_users().await?.iter().filter(|(user, _)| name.is_none_or(|name| name == *user))
        {
            let credentials =
                credentials.iter().map(|(mechanism, count)| format!("{mechanism}=iterations={count}"));
            out!("SCRAM credential configs for user-principal '{user}' are {}", joined(credentials, ", "));
        }
    }
    Ok(())
}

async fn alter_quotas(admin: &Admin, entity: QuotaEntity, changes: Changes) -> Result<()> {
    let current = admin.describe_quotas(&entity).await?.remove(&entity).unwrap_or_default();
    let mut updates = BTreeMap::new();
    for (key, value) in changes {
        ensure!(
            value.is_some() || current.contains_key(&key),
            Exception::new("common.errors.InvalidConfiguration", format!("Invalid config(s): {key}"))
        );
        let number = value.map(|text| {
            text.parse().with_context(|| format!("Cannot parse quota configuration value for {key}"))
        });
        updates.insert(key, number.transpose()?);
    }
    Ok(admin.alter_quotas(singleton((entity, updates))).await?.one()?)
}

async fn alter_user(admin: &Admin, entities: &[Entity<'_>], changes: Changes) -> Result<()> {
    let [Entity { entity_type: "users", name: Some(user) }] = *entities else {
        bail!("SCRAM credentials can only be set on a user")
    };
    let changes: Result<Vec<_>> =
        changes.iter().map(|(key, value)| credential(key, value.as_deref())).collect();
    for change in changes? {
        admin.alter_users(singleton((user.to_owned(), change))).await?.one()?;
    }
    Ok(())
}

fn credential(key: &str, value: Option<&str>) -> Result<ScramChange> {
    let mechanism: ScramMechanism = key
        .parse()
        .ok()
        .with_context(|| format!("{key} is not a SCRAM mechanism; change quotas in a separate command"))?;
    let Some(value) = value else { return Ok(ScramChange::Delete(mechanism)) };
    let (count, rest) =
        value.strip_prefix("iterations=").and_then(|rest| rest.split_once(',')).unwrap_or(("-1", value));
    let (count, password) = (count
        .parse()
        .ok()
        .zip(rest.strip_prefix("password=").filter(|password| !password.is_empty())))
    .with_context(|| format!("Invalid credential property: expected {key}=[iterations=N,password=P]"))?;
    Ok(ScramChange::Set(mechanism, password.to_owned(), if count == -1 { SCRAM_ITERATIONS } else { count }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_inside_brackets_do_not_split_values() {
        assert_eq!(
            format!("{:?}", parse_config_pairs("a = 1,b=[x=2,y],c=,").unwrap()),
            r#"{"a": Some("1"), "b": Some("x=2,y"), "c": Some("")}"#
        );
        assert!(parse_config_pairs("a=1,2").is_err());
        let read = |value| credential("SCRAM-SHA-256", Some(value));
        assert!(
            matches!(read("iterations=8192,password=a,b"), Ok(ScramChange::Set(_, password, 8192)) if password == "a,b")
        );
        assert!(read("secret").is_err_and(|error| !error.to_string().contains("secret")));
    }
}
