//! The registry's public API: its settings, startup and routers.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use klamm_client::Bootstrap;
use klamm_client::runtime::BoxFuture;
use klamm_client::runtime::TokioRuntime;
use klamm_http::{Authenticator, Port};
use klamm_protocol::topics::check_topic_name;

use crate::http::Server;
use crate::store::Topic;

/// The registry's settings, other than its listener address.
#[derive(Clone, Debug)]
pub struct RegistrySettings {
    topic: String,
    group: String,
    /// Whether the cluster may have an authorizer. Only then does the registry query each caller's
    /// permissions.
    pub has_authorizer: bool,
}

/// A schema registry. It shuts down when its last clone and its last router are dropped.
#[derive(Clone)]
pub struct Registry(Arc<Server>);

/// The reason why a registry could not read its topic.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct NotReady {
    message: String,
    /// Whether the problem can go away without an operator's intervention.
    pub is_transient: bool,
}

/// A setting of the registry that is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistrySettingsError {
    /// Kafka does not accept this name for a topic.
    #[error("klamm.registry.topic: {0:?} is not a valid topic name")]
    InvalidTopic(String),
    /// The group has no name.
    #[error("klamm.registry.group: the value must not be empty")]
    EmptyGroup,
}

impl RegistrySettings {
    /// The configuration keys that these settings are read from.
    pub const KEYS: [&str; 2] = ["klamm.registry.topic", "klamm.registry.group"];

    /// Reads the settings from `properties`.
    ///
    /// # Errors
    /// Fails if the topic's name is invalid or the group's name is empty.
    pub fn from_properties(properties: &BTreeMap<String, String>) -> Result<Self, RegistrySettingsError> {
        let [topic_key, group_key] = Self::KEYS;
        let get = |key, default| properties.get(key).map_or(default, |value| value.trim()).to_owned();
        let topic = get(topic_key, klamm_protocol::topics::SCHEMAS_TOPIC);
        let group = get(group_key, "schema-registry");

        if check_topic_name(&topic).is_err() {
            return Err(RegistrySettingsError::InvalidTopic(topic));
        }
        if group.is_empty() {
            return Err(RegistrySettingsError::EmptyGroup);
        }
        Ok(Self { topic, group, has_authorizer: true })
    }
}

impl Registry {
    /// Creates a registry that stores its topic in `cluster`, using the credentials given there. Callers are
    /// authenticated by `authenticator`. The registry connects on first use.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn new(settings: RegistrySettings, cluster: Bootstrap, authenticator: Authenticator) -> Self {
        let topic = Topic {
            name: settings.topic,
            group: settings.group,
            cluster,
            runtime: Arc::new(TokioRuntime::current()),
        };
        Self(Arc::new(Server::new(topic, authenticator, settings.has_authorizer)))
    }

    /// Makes sure in the background that the cluster's metadata has the highest ID, even if no schema is registered any more.
    pub fn note_highest_id(&self) {
        let server = self.0.clone();
        tokio::spawn(async move {
            if let Err(error) = Box::pin(server.writer.note_first_id()).await {
                tracing::debug!(%error, "cannot note the highest schema ID; the next change of the schemas does");
            }
        });
    }

    /// Reads the topic immediately instead of at the first request. Logs what the topic contains, and warns
    /// if another registry is active.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or denies access, or if the topic is unsuitable for schemas. In
    /// the last case the message says how to fix it.
    pub async fn load(&self) -> Result<(), NotReady> {
        self.load_boxed().await
    }

    fn load_boxed(&self) -> BoxFuture<'_, Result<(), NotReady>> {
        Box::pin(async move {
            let view = self.0.reader.round().await;
            let view = view.map_err(|error| NotReady {
                message: error.to_string(),
                is_transient: error.is_transient(),
            })?;
            if view.topic_id.is_some()
                && let Some(warning) = self.0.writer.other_registry_warning().await
            {
                tracing::warn!("{warning}");
            }
            Ok(())
        })
    }

    /// Returns the routes, with the access checks of `port`. Each request must carry a [`klamm_http::Peer`]
    /// extension.
    pub fn router_at(&self, port: Port) -> Router {
        self.0.clone().router(Some(port))
    }

    /// Returns the routes for [`RegistryClient::in_process`](crate::RegistryClient::in_process).
    /// Authentication and ACLs apply, but the caller is responsible for the port's checks.
    pub fn router(&self) -> Router {
        self.0.clone().router(None)
    }
}
