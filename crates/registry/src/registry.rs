//! A registry as a whole: its settings, its start, and its routes.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use klamm_client::Bootstrap;
use klamm_client::wire::BoxFuture;
use klamm_client::wire::Tokio;
use klamm_gate::{Door, Port};

use crate::http::Server;
use crate::store::Topic;

/// Kafka's.
const TOPIC_BYTES_MAX: usize = 249;

/// What can be set beside the address.
#[derive(Clone, Debug)]
pub struct Settings {
    topic: String,
    group: String,
    /// Whether the cluster may have an authorizer: only then it is asked for each caller's rights.
    pub has_authorizer: bool,
}

/// A registry. It ends with its last clone and the last of its routers.
#[derive(Clone)]
pub struct Registry(Arc<Server>);

/// Why a registry has not read its topic.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct NotReady {
    message: String,
    /// It needs time, not a person.
    pub can_pass: bool,
}

impl Settings {
    /// All that it reads.
    pub const KEYS: [&str; 2] = ["klamm.registry.topic", "klamm.registry.group"];

    /// Reads its keys among `given`.
    ///
    /// # Errors
    /// The key, and what is wrong with it.
    pub fn of(given: &BTreeMap<String, String>) -> Result<Self, String> {
        let [topic_key, group_key] = Self::KEYS;
        let get = |key, default| given.get(key).map_or(default, |value| value.trim()).to_owned();
        let (topic, group) = (get(topic_key, "_schemas"), get(group_key, "schema-registry"));
        let is_legal = topic.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter));
        if !is_legal || topic.len() > TOPIC_BYTES_MAX || matches!(&*topic, "" | "." | "..") {
            return Err(format!("{topic_key}: {topic:?} is no name of a topic"));
        }
        if group.is_empty() {
            return Err(format!("{group_key}: it must not be empty"));
        }
        Ok(Self { topic, group, has_authorizer: true })
    }
}

impl Registry {
    /// Keeps its topic in `cluster`, with that login; callers log in by `door`. It connects at the first need.
    ///
    /// # Panics
    /// Outside of a runtime of tokio's.
    #[must_use]
    pub fn new(settings: Settings, cluster: Bootstrap, door: Door) -> Self {
        let topic = Topic {
            name: settings.topic,
            group: settings.group,
            cluster,
            runtime: Arc::new(Tokio::current()),
        };
        Self(Arc::new(Server::new(topic, door, settings.has_authorizer)))
    }

    /// Reads the topic now rather than at the first request, and logs what it finds, another registry too.
    ///
    /// # Errors
    /// The cluster does not answer or refuses; the topic is not fit for schemas, and the text says how to mend it.
    pub async fn load(&self) -> Result<(), NotReady> {
        self.load_boxed().await
    }

    fn load_boxed(&self) -> BoxFuture<'_, Result<(), NotReady>> {
        Box::pin(async move {
            let view = self.0.reader.round().await;
            let view =
                view.map_err(|fault| NotReady { message: fault.to_string(), can_pass: fault.can_pass() })?;
            if view.topic_id.is_some()
                && let Some(why) = self.0.writer.rival().await
            {
                tracing::warn!("{why}");
            }
            Ok(())
        })
    }

    /// Its routes, under the rules of a port. Each request has a [`klamm_gate::Peer`].
    pub fn router_at(&self, port: Port) -> Router {
        self.0.clone().router(Some(port))
    }

    /// For [`Remote::within`](crate::Remote::within): logins and rights count, but the rules of a port are the caller's.
    pub fn router(&self) -> Router {
        self.0.clone().router(None)
    }
}
