//! Reads a file. It reports the first fault of every entry, and leaves the values of settings for the brokers to judge.
//! This module is pure.

mod acls;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use klamm_admin::sizes::expand_size;
use klamm_admin::toml_file::{Document, Node, Problem, Problems};
use klamm_admin::units::expand_units;
use klamm_client::admin::{ConfigKind, ConfigResource, QuotaEntity, ScramMechanism};
use klamm_protocol::topics::check_topic_name;
use klamm_util::ordered::CollectOrdered;

use crate::model::{
    DEFAULT_ITERATIONS, Declaration, PasswordSource, QUOTA_PARTS, Subject, Topic, User, all_brokers,
    topic_resource, user_entity,
};
use crate::settings::{is_operation_state, is_secret};

const SECTIONS: [&str; 6] = ["topics", "groups", "brokers", "users", "quotas", "acls"];
/// Kafka's limit for SCRAM.
const ITERATIONS_MAX: i32 = 16_384;

type EntryReader = fn(&mut Declaration, Node<'_>) -> Result<(), Problem>;

impl std::str::FromStr for Declaration {
    type Err = Problems;

    fn from_str(text: &str) -> Result<Self, Problems> {
        let document = Document::parse(text).map_err(|problem| Problems(vec![problem]))?;

        let mut declaration = Self::default();
        let mut problems = Vec::new();
        for section in document.sections() {
            match entries_of(section) {
                Ok((entries, read)) => problems
                    .extend(entries.into_iter().filter_map(|entry| read(&mut declaration, entry).err())),
                Err(problem) => problems.push(problem),
            }
        }
        Problems::check(problems).map(|()| declaration)
    }
}

fn entries_of(section: Node<'_>) -> Result<(Vec<Node<'_>>, EntryReader), Problem> {
    let named = || {
        section.entries().map_err(|_| section.problem(format_args!("write each as [{}.NAME]", section.key)))
    };
    Ok(match section.key {
        "topics" => (named()?, Declaration::read_topic),
        "groups" => (named()?, Declaration::read_group),
        "brokers" => (vec![section], Declaration::read_brokers),
        "users" => (named()?, Declaration::read_user),
        "quotas" => (section.items(), Declaration::read_quota),
        "acls" => (section.items(), Declaration::read_acls),
        _ => return Err(section.unknown(&SECTIONS)),
    })
}

impl Declaration {
    fn read_topic(&mut self, entry: Node<'_>) -> Result<(), Problem> {
        check_topic_name(entry.key).map_err(|error| entry.problem(error))?;
        let fields = entry.fields(&["partitions", "replication-factor", "config"])?;
        let topic = Topic {
            partitions: fields.number("partitions", 1..=i32::MAX)?,
            replication_factor: fields
                .number("replication-factor", 1..=i16::MAX.into())?
                .map(|count| count as i16),
        };

        for field in ["partitions", "replication-factor"].into_iter().filter_map(|key| fields.get(key)) {
            self.record_line(Subject::topic(entry.key), field.key, field);
        }
        self.topics.insert(entry.key.to_owned(), topic);
        self.read_settings(topic_resource(entry.key), entry, fields.get("config"))
    }

    fn read_group(&mut self, entry: Node<'_>) -> Result<(), Problem> {
        let resource = ConfigResource::new(ConfigKind::Group, name_of(entry)?);
        self.read_settings(resource, entry, entry.fields(&["config"])?.get("config"))
    }

    fn read_brokers(&mut self, entry: Node<'_>) -> Result<(), Problem> {
        self.read_settings(all_brokers(), entry, entry.fields(&["config"])?.get("config"))
    }

    fn read_settings(
        &mut self,
        resource: ConfigResource,
        entry: Node<'_>,
        config: Option<Node<'_>>,
    ) -> Result<(), Problem> {
        let subject = Subject::Resource(resource.clone());
        self.record_line(subject.clone(), "", entry);

        let mut settings = BTreeMap::new();
        for (key, leaf) in config.map_or(Ok(Vec::new()), Node::leaves)? {
            let leaf = leaf.named(&key)?;
            if is_secret(&key) {
                return Err(leaf.problem("a secret cannot be declared; set it with `klamm config set`"));
            }
            if is_operation_state(&key) {
                return Err(leaf.problem(
                    "a reassignment, mirror or restore sets this while it runs; remove it from the file",
                ));
            }

            let value = expand_units(&key, &leaf.texts()?.join(",")).map_err(|error| leaf.problem(error))?;
            leaf.check_length(&value)?;
            if settings.insert(key.clone(), value).is_some() {
                return Err(leaf.problem("it is set twice"));
            }
            self.record_line(subject.clone(), &key, leaf);
        }
        self.settings.insert(resource, settings);
        Ok(())
    }

    fn read_user(&mut self, entry: Node<'_>) -> Result<(), Problem> {
        let name = name_of(entry)?;
        if let Some(inline) = entry.entries()?.iter().find(|field| field.key == "password") {
            return Err(inline.problem("the file must hold no secret; use password-file or password-env"));
        }

        let fields = entry.fields(&["password-file", "password-env", "mechanisms", "iterations", "quota"])?;
        let password = match (fields.get("password-file"), fields.get("password-env")) {
            (Some(_), Some(second)) => return Err(second.problem("the user already has a password-file")),
            (Some(file), None) => Some((file, PasswordSource::File(file.text()?.into()))),
            (None, Some(variable)) => Some((variable, PasswordSource::Variable(variable.text()?))),
            (None, None) => None,
        };
        let mechanisms = fields
            .get("mechanisms")
            .map_or(Ok(Vec::new()), Node::words::<ScramMechanism>)?
            .into_iter()
            .collect_ordered();
        let iterations = fields.number("iterations", DEFAULT_ITERATIONS..=ITERATIONS_MAX)?;

        self.record_line(Subject::User(name.to_owned()), "", entry);
        let (field, password) = password.unzip();
        self.record_line(Subject::User(name.to_owned()), "password", field.unwrap_or(entry));
        self.users.insert(name.to_owned(), User { password, mechanisms, iterations });
        fields.get("quota").map_or(Ok(()), |quota| self.read_quota_values(user_entity(name), quota))
    }

    fn read_quota(&mut self, entry: Node<'_>) -> Result<(), Problem> {
        let fields = entry.fields(&["user", "client", "ip", "quota"])?;
        let mut entity = QuotaEntity::default();
        for (key, kind) in QUOTA_PARTS {
            let Some(part) = fields.get(key) else { continue };
            let name = if part.is_table() {
                Some(
                    part.fields(&["name"])?
                        .get("name")
                        .ok_or_else(|| part.problem("the table needs a name"))?
                        .text()?,
                )
            } else {
                Some(part.text()?).filter(|name| name != "default" && name != "<default>")
            };
            entity.0.insert(kind.to_owned(), name);
        }

        match fields.get("quota") {
            Some(quota) if !entity.0.is_empty() => self.read_quota_values(entity, quota),
            _ => Err(entry.problem("an entry needs an entity (user, client, ip) and a quota")),
        }
    }

    fn read_quota_values(&mut self, entity: QuotaEntity, quota: Node<'_>) -> Result<(), Problem> {
        self.record_line(Subject::Quota(entity.clone()), "", quota);
        let mut values = self.quotas.remove(&entity).unwrap_or_default();
        for field in quota.entries()? {
            let number = expand_size(field.key, &field.text()?).trim().parse::<f64>().ok();
            let number = number.filter(|number| number.is_finite()).ok_or_else(|| {
                field.problem("expected a number or, for a byte rate, a size such as \"1MiB\"")
            })?;

            if values.insert(name_of(field)?.to_owned(), number).is_some() {
                return Err(field.problem(format_args!("it is set twice for {entity}")));
            }
            self.record_line(Subject::Quota(entity.clone()), field.key, field);
        }
        self.quotas.insert(entity, values);
        Ok(())
    }

    fn read_acls(&mut self, entry: Node<'_>) -> Result<(), Problem> {
        for acl in acls::expand(entry)? {
            self.record_line(Subject::Acl(acl.clone()), "", entry);
            self.acls.insert(acl);
        }
        Ok(())
    }

    fn record_line(&mut self, subject: Subject, key: &str, node: Node<'_>) {
        self.lines.entry(subject).or_default().insert(key.to_owned(), node.line);
    }
}

fn name_of(entry: Node<'_>) -> Result<&str, Problem> {
    entry.named(entry.key).map(|entry| entry.key)
}
