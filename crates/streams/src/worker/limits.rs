//! Looks up the limits that the brokers enforce on a worker: those of its internal topics, and a streams group's session.
//!
//! A changelog record cannot be skipped once its row is in the store, so rows are checked before they are stored. A
//! time is also checked before it is sent to a repartition topic, because it would advance the sender's watermark. The
//! topics' settings are only read, which works for topics that Java or an earlier release has created.
//!
//! A broker can still refuse a row, if the clocks differ or the settings cannot be read. The limit is then lowered to
//! exclude that row, and the work is repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use klamm_client::Admin;
use klamm_client::admin::{ConfigEntry, ConfigKind, ConfigResource};
use klamm_client::runtime::BoxFuture;
use klamm_client::streams::Session;
use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::records::Codec;
use tokio::sync::oneshot;

use super::instance::Instance;
use super::interrupt::is_temporary;
use super::ledger::Refusal;
use crate::graph::{Application, OutputRecord, TopicId, TopicLimits};
use crate::state::StoreId;

const REFRESH_INTERVAL_MS: u64 = 60_000;
/// How often the first lookup is tried. A topic that was just created may not have reached every broker.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_DELAY_MS: u64 = 250;
/// How far below a refused time the new limit is. The clock moves on before the record is processed again.
const MARGIN_MS: i64 = 60_000;

const TIMESTAMP_TYPE: &str = "message.timestamp.type";
const AFTER: &str = "message.timestamp.after.max.ms";
const BEFORE: &str = "message.timestamp.before.max.ms";
/// The limit in both directions before Kafka 3.6.
const DIFFERENCE: &str = "message.timestamp.difference.max.ms";
const MESSAGE_BYTES: &str = "max.message.bytes";
const SESSION_TIMEOUT: &str = "streams.session.timeout.ms";

type Configs = BTreeMap<String, ConfigEntry>;

struct Described {
    configs: BTreeMap<ConfigResource, Configs>,
    is_final: bool,
}

/// The limits of one topic.
#[derive(Clone, Copy)]
struct Topic {
    configured: TopicLimits,
    /// Includes what refusals have shown since the settings last changed.
    effective: TopicLimits,
}

pub(super) struct BrokerLimits {
    instance: Arc<Instance>,
    /// One entry for each of the [`names`]. Only the internal topics are looked up.
    topics: Vec<Topic>,
    refresh_at_ms: u64,
    refresh: Option<oneshot::Receiver<Described>>,
}

impl BrokerLimits {
    pub(super) async fn load(instance: Arc<Instance>, session: &Session) -> Self {
        let none = TopicLimits { codec: instance.settings.clients.codec, ..TopicLimits::NONE };
        let unknown = Topic { configured: none, effective: none };
        let topics = vec![unknown; names(&instance.app).count()];
        let mut limits = Self { instance, topics, refresh_at_ms: 0, refresh: None };

        for _ in 0..ATTEMPTS_MAX {
            let described = limits.describe().await;
            limits.apply(&described, session);
            if described.is_final {
                break;
            }
            limits.instance.sleep_ms(RETRY_DELAY_MS).await;
        }
        limits
    }

    /// Keeps what `previous` has learned about the topics whose settings are still the same.
    pub(super) fn inherit(&mut self, previous: &Self) {
        for (topic, previous) in self.topics.iter_mut().zip(&previous.topics) {
            if topic.configured == previous.configured {
                *topic = *previous;
            }
        }
    }

    pub(super) fn of_changelog(&self, store: StoreId) -> &TopicLimits {
        &self.topics[store].effective
    }

    pub(super) fn of_sink(&self, topic: TopicId) -> &TopicLimits {
        &self.topics[self.instance.app.changelogs.len() + topic].effective
    }

    /// Looks the settings up again from time to time, without waiting for them.
    pub(super) fn refresh(&mut self, session: &Session) {
        if let Some(receiver) = &mut self.refresh {
            let Ok(described) = receiver.try_recv() else { return };
            self.refresh = None;
            self.apply(&described, session);
        } else if self.instance.runtime.mono().0 >= self.refresh_at_ms {
            let (sender, receiver) = oneshot::channel();
            self.refresh = Some(receiver);
            self.instance
                .runtime
                .spawn(Box::pin(self.describe().map(|described| drop(sender.send(described)))));
        }
    }

    /// Lowers a limit so that a refused row is not stored again. Returns false if no limit explains the refusal.
    pub(super) fn learn(&mut self, refusal: &Refusal) -> bool {
        let Some(index) = names(&self.instance.app).position(|name| **name == refusal.output.topic) else {
            return false;
        };
        let record = &refusal.output.record;
        let limits = &mut self.topics[index].effective;
        let ahead_ms = record.timestamp - self.instance.runtime.wall().0;

        match refusal.error.code().map(|code| Code::of(code.0)) {
            // A limit near the present would exclude good records, and suggests that this machine's clock is wrong.
            Some(Code::InvalidTimestamp) if ahead_ms.abs() > 2 * MARGIN_MS => {
                let limit_ms =
                    if ahead_ms > 0 { &mut limits.after_ms_max } else { &mut limits.before_ms_max };
                *limit_ms = (ahead_ms.abs() - MARGIN_MS).min(*limit_ms);
            }
            Some(Code::MessageTooLarge | Code::RecordListTooLarge) => {
                limits.exclude(OutputRecord::of("", record));
            }
            _ => return false,
        }
        true
    }

    fn describe(&self) -> BoxFuture<'static, Described> {
        let Instance { app, settings, admin, .. } = &*self.instance;
        let logged =
            app.changelogs.iter().zip(&app.graph.stores).filter(|(_, store)| store.writes_changelog());
        let repartitioned = app.topics.iter().filter(|name| app.is_repartition_topic(name));
        let topics = logged.map(|(name, _)| name).chain(repartitioned);
        let topics = topics.map(|name| ConfigResource::new(ConfigKind::Topic, name));
        let group = settings.group.is_streams_group.then(|| ConfigResource::new(ConfigKind::Group, &app.id));
        Box::pin(describe(admin.clone(), topics.chain(group).collect()))
    }

    fn apply(&mut self, described: &Described, session: &Session) {
        let Instance { app, settings, runtime, .. } = &*self.instance;
        let configs_of = |kind, name: &str| described.configs.get(&ConfigResource::new(kind, name));
        self.refresh_at_ms = runtime.mono().0 + REFRESH_INTERVAL_MS;

        for (topic, name) in self.topics.iter_mut().zip(names(app)) {
            let Some(configs) = configs_of(ConfigKind::Topic, name) else { continue };
            let configured = topic_limits(configs, settings.clients.codec);
            if configured != topic.configured {
                *topic = Topic { configured, effective: configured };
            }
        }

        let group = configs_of(ConfigKind::Group, &app.id);
        if let Some(timeout_ms) = group.and_then(|configs| value(configs, SESSION_TIMEOUT)) {
            session.set_group_timeout_ms(timeout_ms);
        }
    }
}

/// Returns the changelog of each store, and then each topic of the graph.
fn names(app: &Application) -> impl Iterator<Item = &Arc<str>> {
    app.changelogs.iter().chain(&app.topics)
}

/// Returns the settings that the application may read.
async fn describe(admin: Admin, resources: Vec<ConfigResource>) -> Described {
    const KEYS: [&str; 6] = [TIMESTAMP_TYPE, AFTER, BEFORE, DIFFERENCE, MESSAGE_BYTES, SESSION_TIMEOUT];
    let mut described = Described { configs: BTreeMap::new(), is_final: true };
    if resources.is_empty() {
        return described;
    }

    for (resource, configs) in admin.describe_config_keys(resources, &KEYS).await.into_iter().flatten() {
        match configs {
            Ok(configs) => _ = described.configs.insert(resource, configs),
            Err(error) => described.is_final &= !(error.code().is_some() && is_temporary(&error)),
        }
    }
    described
}

fn topic_limits(configs: &Configs, codec: Codec) -> TopicLimits {
    let checks_time = value::<String>(configs, TIMESTAMP_TYPE).is_none_or(|kind| kind != "LogAppendTime");
    let limit_ms = |key| {
        let own = value(configs, key).filter(|limit_ms| *limit_ms < i64::MAX);
        own.or_else(|| value(configs, DIFFERENCE)).filter(|_| checks_time).unwrap_or(i64::MAX)
    };

    let bytes_max = value(configs, MESSAGE_BYTES).unwrap_or(usize::MAX);
    TopicLimits {
        after_ms_max: limit_ms(AFTER),
        before_ms_max: limit_ms(BEFORE),
        // The setting applies to compressed bytes, which are only worth measuring once a row has been refused.
        record_bytes_max: if codec == Codec::None { bytes_max } else { usize::MAX },
        compressed_bytes_max: bytes_max,
        codec,
    }
}

fn value<T: std::str::FromStr>(configs: &Configs, key: &str) -> Option<T> {
    configs.get(key)?.value.as_deref()?.parse().ok()
}
