//! Turns a connector's configuration into the objects that run it. Validation takes the same path, so a
//! configuration that is valid can be run.

use std::collections::BTreeMap;

use futures_util::FutureExt as _;

use super::settings::task_memory_bytes;
use super::shared::Shared;
use crate::connectors::Class;
use crate::settings::{Config, Definition, Problem, Secrets, Settings};
use crate::task::{Connector, Environment, Findings, Pipeline, Sink, SinkSettings, Source, SourceSettings};

const TASKS_MAX: i64 = 256;
const CHECK_MS_MAX: u64 = 20_000;

pub struct Plan {
    pub role: Role,
    pub pipeline: Pipeline,
}

pub enum Role {
    Source(Box<dyn Source>, SourceSettings),
    Sink(Box<dyn Sink>, SinkSettings),
}

/// The result of reading a configuration.
#[derive(Default)]
pub struct Validation {
    /// `None` if there are problems.
    pub plan: Option<Plan>,
    pub problems: Vec<Problem>,
    pub warnings: Vec<String>,
    pub definitions: BTreeMap<String, Definition>,
    pub ignored_keys: Vec<String>,
    pub secrets: Secrets,
}

/// Returns how many tasks a connector has while it is not stopped.
pub fn task_count(config: &Config) -> u32 {
    match Class::of(config) {
        Some(class) if !class.is_source => Settings::new(config).number("tasks.max", 1, 1..=TASKS_MAX) as u32,
        _ => 1,
    }
}

impl Validation {
    /// Reads a configuration without connecting to anything.
    pub fn offline(worker: &Shared, name: &str, config: &Config) -> Self {
        let mut secrets = worker.settings.secrets.clone();
        secrets.add_from(config);
        let resolved = worker.settings.providers.resolve(config, &mut secrets);
        let class = Class::of(config).ok_or_else(|| Class::unknown(config));
        let mut validation = match class.and_then(|class| Ok((class, resolved?))) {
            Ok((class, resolved)) => Self::read(worker, name, class, resolved, &secrets),
            Err(problem) => Self { problems: vec![problem], ..Self::default() },
        };
        validation.secrets = secrets;
        validation.finish()
    }

    /// Also lets the connector examine its external system.
    pub async fn online(worker: &Shared, name: &str, config: &Config) -> Self {
        let mut validation = Self::offline(worker, name, config);
        let checking = match validation.plan.as_ref().map(|plan| &plan.role) {
            Some(Role::Source(source, _)) => check_source(worker, name, &**source).boxed(),
            Some(Role::Sink(sink, _)) => sink.check().map(Findings::from).boxed(),
            None => return validation,
        };
        let runtime = &worker.cluster.runtime;
        let findings = runtime.timeout_at(runtime.mono().plus_ms(CHECK_MS_MAX), checking).await;
        let timed_out = || {
            vec![Problem::new(
                "connector.class",
                format!("the checks did not finish within {CHECK_MS_MAX} ms"),
            )]
        };
        let findings = findings.unwrap_or_else(|| timed_out().into());
        validation.problems = findings.problems;
        validation.warnings.extend(findings.warnings);
        validation.finish()
    }

    pub fn into_source(self) -> Option<Box<dyn Source>> {
        match self.plan?.role {
            Role::Source(source, _) => Some(source),
            Role::Sink(..) => None,
        }
    }

    fn read(worker: &Shared, name: &str, class: &Class, mut config: Config, secrets: &Secrets) -> Self {
        let own_keys: Vec<String> = config.keys().cloned().collect();
        for (key, value) in &worker.settings.defaults {
            // A connector that names a converter does not inherit the settings of the worker's converter.
            let has_own_converter = ["key.converter", "value.converter", "header.converter"]
                .iter()
                .any(|converter| key.starts_with(converter) && own_keys.iter().any(|own| own == converter));
            if !has_own_converter {
                config.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }

        let problems = check_tls_files(worker, own_keys.iter().map(|key| (key, &config[key])));
        if !problems.is_empty() {
            return Self { problems, ..Self::default() };
        }

        let settings = Settings::new(&config);
        settings.optional("name");
        settings.required("connector.class");
        settings.number("tasks.max", 1, 1..=TASKS_MAX);

        let environment = Environment {
            name: name.to_owned(),
            runtime: worker.connector_runtime.clone(),
            cluster: worker.cluster.clone(),
            configs: worker.configs.clone(),
            providers: worker.settings.providers.clone(),
            secrets: secrets.clone(),
            memory_bytes: task_memory_bytes(&settings),
            store_paths: worker.settings.store_paths.clone(),
        };
        let pipeline = Pipeline::from_settings(&settings, &environment, class.is_source);
        let role = match (class.build)(&settings, environment) {
            Connector::Source(source) => Role::Source(source, SourceSettings::from_settings(&settings)),
            Connector::Sink(sink) => {
                Role::Sink(sink, SinkSettings::from_settings(&settings, name, worker.configs.topic()))
            }
        };

        let mut warnings = Vec::new();
        for key in settings.unread_keys().into_iter().filter(|key| own_keys.iter().any(|own| own == key)) {
            match settings.is_foreign(key) {
                true => warnings.push(format!(
                    "{key} has no effect, because this class has no such setting in Java either"
                )),
                false => settings.reject_unknown(key),
            }
        }

        Self {
            plan: Some(Plan { role, pipeline }),
            problems: settings.problems(),
            warnings,
            definitions: settings.definitions(),
            ignored_keys: settings.ignored_keys(),
            secrets: Secrets::default(),
        }
    }

    fn finish(mut self) -> Self {
        for problem in &mut self.problems {
            problem.message = self.secrets.redact(&problem.message);
        }
        self.warnings.iter_mut().for_each(|warning| *warning = self.secrets.redact(warning));
        self.plan = self.plan.filter(|_| self.problems.is_empty());
        self
    }
}

/// Also rejects the slot of another connector. Each would take the other's changes while that is not connected.
async fn check_source(worker: &Shared, name: &str, source: &dyn Source) -> Findings {
    let mut findings = source.check().await;
    let configs = worker.configs.subscribe().borrow().clone();
    let slot = source.slot();
    // A configuration that is validated without a name may be that of any connector.
    let others = configs.connectors.iter().filter(|(other, _)| *other != name && !name.is_empty());
    let rivals: Vec<_> = others
        .filter_map(|(other, stored)| {
            Some((
                other,
                Validation::offline(worker, other, &stored.config)
                    .into_source()
                    .filter(|rival| rival.slot() == slot)?,
            ))
        })
        .collect();
    if rivals.is_empty() {
        return findings;
    }

    let Ok(own_server) = source.server().await else { return findings };
    let servers =
        futures_util::future::join_all(Vec::from_iter(rivals.iter().map(|(_, rival)| rival.server()))).await;
    for ((other, rival), server) in rivals.iter().zip(servers) {
        if server.map_or(rival.address() == source.address(), |server| server == own_server) {
            findings.problems.push(Problem::new(
                "slot.name",
                format!("the connector {other} has the slot {slot}; choose another name"),
            ));
        }
    }
    findings
}

/// Checks a connector's TLS settings before any of their files is opened. The client would resolve a reference with its
/// own providers, and a key store must be among the files that the worker allows.
fn check_tls_files<'a>(
    worker: &Shared,
    entries: impl Iterator<Item = (&'a String, &'a String)>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (key, value) in entries.filter(|(key, _)| key.contains(".ssl.")) {
        let is_key_file = key.ends_with(".location") && !key.contains("truststore");
        if value.contains("${") {
            problems.push(Problem::new(key, "must not contain ${"));
        } else if is_key_file && let Err(error) = worker.settings.providers.check_key_file(value.trim()) {
            problems.push(Problem::new(key, error));
        }
    }
    problems
}
