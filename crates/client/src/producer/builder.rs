//! A producer's settings: properties, and what only code can say.

use std::sync::Arc;

use super::task::{Hooks, Shared};
use super::{Owner, Producer};
use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::producer::Settings;
use crate::core::producer::partitioner::{Own, Partitioner};
use crate::core::producer::receipt::BatchReport;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;
use crate::record::EncodedRecord;

/// Makes a [`Producer`].
#[must_use]
pub struct ProducerBuilder {
    bootstrap: Bootstrap,
    partitioner: Option<Own>,
    hooks: Hooks,
}

impl std::fmt::Debug for ProducerBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProducerBuilder").field("bootstrap", &self.bootstrap).finish_non_exhaustive()
    }
}

impl ProducerBuilder {
    pub(super) fn new(bootstrap: Bootstrap) -> Self {
        Self { bootstrap, partitioner: None, hooks: Hooks::default() }
    }

    /// Any of the [properties](crate::properties): `.set("compression.type", "zstd")`, `.set("linger.ms", 20)`.
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.bootstrap = self.bootstrap.set(key, value);
        self
    }

    /// Chooses among that many partitions, or leaves the choice with `None`. It runs under the producer's lock: keep it short.
    pub fn partitioner(
        mut self,
        choose: impl Fn(&EncodedRecord<'_>, i32) -> Option<i32> + Send + Sync + 'static,
    ) -> Self {
        self.partitioner = Some(Arc::new(choose));
        self
    }

    /// Sees each record once, on the sender's task, and may add headers to it, such as a trace's id.
    pub fn interceptor(
        mut self,
        intercept: impl Fn(&EncodedRecord<'_>, &mut Vec<(String, Vec<u8>)>) + Send + Sync + 'static,
    ) -> Self {
        self.hooks.interceptors.push(Box::new(intercept));
        self
    }

    /// Is told of each batch when it is settled, and before `flush` returns. It must not block.
    pub fn on_delivery(mut self, tell: impl Fn(&BatchReport) + Send + Sync + 'static) -> Self {
        self.hooks.on_delivery = Some(Box::new(tell));
        self
    }

    /// Asks a broker for metadata, so that a wrong address or password fails here and not at the first record.
    ///
    /// # Errors
    /// A wrong property; no broker answers, or none lets the client in.
    pub async fn connect(self) -> Result<Producer, Error> {
        self.start(false).await
    }

    pub(crate) fn start(self, is_transactional: bool) -> BoxFuture<'static, Result<Producer, Error>> {
        Box::pin(async move {
            let values = self.bootstrap.values(Role::Producer)?;
            let mut settings = Settings::of(&values)?;
            if settings.transactional_id.is_some() != is_transactional {
                return Err(values
                    .error("transactional.id", "a TransactionalProducer needs one, and no other takes one"));
            }
            settings.partitioner = self.partitioner.map_or(settings.partitioner, Partitioner::Own);
            let shared = Shared::start(self.bootstrap.connect(values).await?, settings, self.hooks);
            Ok(Producer { owner: Arc::new(Owner(shared)), known_failures: 0.into() })
        })
    }
}
