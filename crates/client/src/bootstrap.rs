//! The way to a cluster, which every client is made from.

use std::sync::Arc;

use crate::config::{Properties, Role, Values};
use crate::driver::cluster::Cluster;
use crate::driver::provide;
use crate::driver::runtime::{BoxFuture, Runtime, TokenSource, Tokio};
use crate::error::Error;

/// Where a cluster is and how to log in. Every `connect` and `builder` takes what turns into one:
///
/// - addresses: `"127.0.0.1:9092"`, `"a:9092,b:9092"`;
/// - [`Properties`] with `bootstrap.servers`, such as `Properties::from_file("client.properties")?`;
/// - another client, as `&producer`, whose addresses, timeouts and credentials it then has.
#[derive(Clone)]
#[must_use]
pub struct Bootstrap {
    properties: Properties,
    tokens: Option<TokenSource>,
    runtime: Option<Arc<dyn Runtime>>,
}

impl Bootstrap {
    /// With one more property.
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.properties = self.properties.set(key, value);
        self
    }

    /// With `properties` on top.
    pub fn and(mut self, properties: &Properties) -> Self {
        self.properties = self.properties.and(properties);
        self
    }

    /// Logs in by OAUTHBEARER with the tokens that `source` gives; it is asked for each login, and keeps them itself.
    pub fn tokens<F>(mut self, source: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        self.tokens = Some(Arc::new(move || Box::pin(source())));
        self.set("sasl.mechanism", "OAUTHBEARER")
    }

    /// Checks names and values of the properties, for all kinds of clients; connects to nobody and opens no file.
    /// Gives the keys from files that no client knows.
    ///
    /// # Errors
    /// [`Error::Config`].
    pub fn check(&self) -> Result<Vec<String>, Error> {
        let values = |role| Values::check(&self.properties, role, &|_, _| None);
        crate::core::producer::Settings::of(&values(Role::Producer)?)?;
        crate::core::consumer::Settings::of(&values(Role::Consumer)?)?;
        Ok(values(Role::Any)?.unknown.into_keys().collect())
    }

    /// How to reach the cluster and to log in: in Java's spelling, with what `${…}` stands for.
    ///
    /// # Errors
    /// [`Error::Config`].
    #[cfg(feature = "wire")]
    pub fn common(&self) -> Result<Properties, Error> {
        Ok(Values::check(&self.properties, Role::Any, &provide)?.common())
    }

    /// In another world than tokio's.
    #[cfg(feature = "wire")]
    pub fn runtime(mut self, runtime: Arc<dyn Runtime>) -> Self {
        self.runtime = Some(runtime);
        self
    }

    pub(crate) fn of(cluster: &Cluster) -> Self {
        Self {
            properties: cluster.values.common(),
            tokens: cluster.tokens.clone(),
            runtime: Some(cluster.runtime.clone()),
        }
    }

    pub(crate) fn values(&self, role: Role) -> Result<Values, Error> {
        let values = Values::check(&self.properties, role, &provide)?;
        values.unknown.values().for_each(|warning| tracing::warn!("{warning}"));
        Ok(values)
    }

    pub(crate) fn into_world(self) -> (Arc<dyn Runtime>, Option<TokenSource>) {
        (self.runtime.unwrap_or_else(|| Arc::new(Tokio::current())), self.tokens)
    }

    pub(crate) fn connect(self, values: Values) -> BoxFuture<'static, Result<Arc<Cluster>, Error>> {
        Box::pin(async move {
            let (runtime, tokens) = self.into_world();
            Cluster::connect(values, runtime, tokens).await
        })
    }
}

impl std::fmt::Debug for Bootstrap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bootstrap")
            .field("servers", &self.properties.get("bootstrap.servers"))
            .field("properties", &self.properties)
            .finish_non_exhaustive()
    }
}

impl From<Properties> for Bootstrap {
    fn from(properties: Properties) -> Self {
        Self { properties, tokens: None, runtime: None }
    }
}

impl From<&Properties> for Bootstrap {
    fn from(properties: &Properties) -> Self {
        properties.clone().into()
    }
}

impl From<&Bootstrap> for Bootstrap {
    fn from(other: &Bootstrap) -> Self {
        other.clone()
    }
}

macro_rules! from_addresses {
    ($($type:ty),*) => {$(
        impl From<$type> for Bootstrap {
            fn from(addresses: $type) -> Self {
                Properties::new().set("bootstrap.servers", addresses).into()
            }
        }
    )*};
}
from_addresses!(&str, &String, String, std::net::SocketAddr);
