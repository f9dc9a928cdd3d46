//! One client's connections to its cluster, its metadata, and its cache of coordinator addresses.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::find_coordinator::FindCoordinatorRequest;
use klamm_protocol::messages::metadata::MetadataRequest;
use klamm_protocol::wire::{AnyResponse, WireStr};
use klamm_util::sync::Poison;

use super::calls::Signal;
use super::dialer::{Dialer, ReadyConnection, RequestLimits};
use super::runtime::{BoxFuture, Runtime, TokenSource};
use crate::config::{ConfigValues, Key};
use crate::core::api::{AnyClientRequest, ClientRequest, controllers_as_metadata, controllers_request};
use crate::core::metadata::{Address, Hints, Metadata, View};
use crate::core::timing::{Backoff, BackoffKind, Timer};
use crate::error::Error;

/// The shortest pause between two rounds over the bootstrap addresses.
const BOOTSTRAP_RETRY_MS: u64 = 50;

/// The purpose of a connection. A broker responds in order, so requests that can wait at the broker use
/// separate connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectionKind {
    /// Produce or Fetch requests.
    Records,
    /// The requests of a member to its group coordinator.
    Group,
    /// Requests that the broker forwards to the controller. Their failure says nothing about the broker.
    Forwarded,
    Other,
}

/// The destination of a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Any,
    Broker(i32),
    Address(Address),
    Coordinator(KeyType, WireStr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyType {
    Group = 0,
    Transaction = 1,
}

pub(crate) struct Cluster {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) values: ConfigValues,
    pub(crate) tokens: Option<TokenSource>,
    /// Wakes the task of the producer or consumer. It is also raised for every new metadata view.
    pub(crate) signal: Arc<Signal>,
    dialer: Dialer,
    metadata: Mutex<Metadata>,
    metadata_signal: Arc<Signal>,
    slots: Mutex<BTreeMap<(Address, ConnectionKind), Arc<ConnectionSlot>>>,
    coordinators: Mutex<BTreeMap<Target, Address>>,
}

/// The state of one connection. The caller that connects holds the lock, and callers that wait for the lock
/// share the outcome.
type ConnectionSlot = tokio::sync::Mutex<SlotState>;

struct SlotState {
    ready: Option<ReadyConnection>,
    failure: Option<(Error, klamm_protocol::time::MonoMs)>,
    has_ever_connected: bool,
    reconnect: Backoff,
    setup: Backoff,
}

impl Cluster {
    /// Tries each bootstrap address until one responds. If none does, repeats the round for up to
    /// `klamm.connect.wait.ms`.
    pub(crate) async fn connect(
        values: ConfigValues,
        runtime: Arc<dyn Runtime>,
        tokens: Option<TokenSource>,
    ) -> Result<Arc<Self>, Error> {
        let metadata = Metadata::new(&values, runtime.random() as u64)?;
        let bootstrap = metadata.bootstrap.clone();
        let this = Arc::new(Self {
            dialer: Dialer::new(&values, runtime.clone(), tokens.clone())?,
            runtime,
            values,
            tokens,
            signal: Arc::default(),
            metadata: Mutex::new(metadata),
            metadata_signal: Arc::default(),
            slots: Mutex::default(),
            coordinators: Mutex::default(),
        });

        let deadline = this.runtime.mono().plus_ms(this.values.number(Key::KlammConnectWaitMs));
        for (attempt, address) in bootstrap.iter().cycle().enumerate() {
            this.metadata.lock().ignore_poison().source = address.clone();
            let request = this.metadata.lock().ignore_poison().request();
            Box::pin(this.refresh(request)).await;
            let Some(error) = this.view().failure.clone() else { break };

            let now = this.runtime.mono();
            if !error.is_retriable() || attempt + 1 >= bootstrap.len() && now >= deadline {
                return Err(error);
            }
            if (attempt + 1) % bootstrap.len() == 0 {
                tracing::debug!(%error, "no bootstrap server has responded; trying again");
                this.runtime.sleep_until(now.plus_ms(BOOTSTRAP_RETRY_MS)).await;
            }
        }

        this.runtime.spawn(Box::pin(refresh_metadata_loop(
            Arc::downgrade(&this),
            this.runtime.clone(),
            this.metadata_signal.clone(),
        )));
        Ok(this)
    }

    /// Runs `work` with new connections to the same cluster, after this client's runtime has shut down.
    pub(crate) fn after_shutdown(
        &self,
        work: impl FnOnce(Arc<Self>) -> BoxFuture<'static, ()> + Send + 'static,
    ) {
        let values = self.values.without(Key::KlammConnectWaitMs);
        let tokens = self.tokens.clone();
        self.runtime.run_after_shutdown(Box::new(move |runtime| {
            Box::pin(async move {
                if let Ok(cluster) = Self::connect(values, runtime, tokens).await {
                    work(cluster).await;
                }
            })
        }));
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.metadata.lock().ignore_poison().view.clone()
    }

    pub(crate) fn backoff(&self, kind: BackoffKind) -> Backoff {
        Backoff::from_values(&self.values, kind, self.runtime.random() as u64)
    }

    pub(crate) fn hint(&self, hints: Hints) {
        if !hints.leaders.is_empty() {
            self.signal.raise();
        }
        if !hints.is_empty() {
            self.metadata.lock().ignore_poison().handle_hints(hints);
            self.metadata_signal.raise();
        }
    }

    async fn refresh(&self, request: MetadataRequest) {
        let address = self.source();
        let response = async {
            let ready = self.connect_to_address(&address, ConnectionKind::Other).await?;
            if self.values.addresses_controllers() {
                let response = ready.send(controllers_request(), RequestLimits::NONE).await?;
                return Ok((controllers_as_metadata(response)?, false));
            }
            let has_epochs = ready.api_versions.choose(&request, i16::MAX)? >= 9;
            Ok((ready.send(request, RequestLimits::NONE).await?, has_epochs))
        };
        let response = response.await;
        self.metadata.lock().ignore_poison().handle_response(self.runtime.mono(), response);
        self.signal.raise();
    }

    /// Sends `request` once. The caller decides whether to retry.
    pub(crate) fn send<R: ClientRequest>(
        self: &Arc<Self>,
        target: Target,
        kind: ConnectionKind,
        request: R,
    ) -> BoxFuture<'static, Result<R::Response, Error>> {
        self.send_with_limits(target, kind, request, RequestLimits::NONE)
    }

    pub(crate) fn send_with_limits<R: ClientRequest>(
        self: &Arc<Self>,
        target: Target,
        kind: ConnectionKind,
        request: R,
        limits: RequestLimits,
    ) -> BoxFuture<'static, Result<R::Response, Error>> {
        let response = self.send_any(target, kind, Box::new(request), limits);
        Box::pin(async move { response.await.map(AnyResponse::into_typed::<R>) })
    }

    pub(crate) fn send_any(
        self: &Arc<Self>,
        target: Target,
        kind: ConnectionKind,
        mut request: Box<dyn AnyClientRequest>,
        limits: RequestLimits,
    ) -> BoxFuture<'static, Result<AnyResponse, Error>> {
        let this = self.clone();
        Box::pin(async move {
            let (address, ready) = this.connect_to_target(&target, kind).await?;
            let response = ready.send_any(&mut *request, limits);
            // The request is encoded now, so its memory need not wait for the response.
            drop(request);

            let (response, status) = response.await.inspect_err(|error| {
                if kind != ConnectionKind::Forwarded {
                    this.invalidate(&address, error);
                }
            })?;
            if let Some(Code::NotCoordinator | Code::CoordinatorNotAvailable) =
                status.coordinator_code.map(Code::of)
            {
                this.coordinators.lock().ignore_poison().remove(&target);
            }
            Ok(response)
        })
    }

    pub(crate) fn connect_to_target<'a>(
        self: &'a Arc<Self>,
        target: &'a Target,
        kind: ConnectionKind,
    ) -> BoxFuture<'a, Result<(Address, ReadyConnection), Error>> {
        Box::pin(async move {
            let address = self.resolve_address(target).await?;
            let ready = self
                .connect_to_address(&address, kind)
                .await
                .inspect_err(|error| self.invalidate(&address, error))?;
            Ok((address, ready))
        })
    }

    /// Closes the connections of one kind. One that is still being opened is left to its own timeout.
    pub(crate) fn abandon_connections(&self, kind: ConnectionKind) {
        for ((_, slot_kind), slot) in &*self.slots.lock().ignore_poison() {
            if *slot_kind == kind
                && let Ok(slot) = slot.try_lock()
                && let Some(ready) = &slot.ready
            {
                ready.connection.abandon();
            }
        }
    }

    /// After a retriable error, invalidates the cached coordinators and metadata that point to `address`.
    fn invalidate(&self, address: &Address, error: &Error) {
        if error.is_retriable() && !error.is_abandoned() {
            self.avoid(address);
        }
    }

    pub(crate) fn avoid(&self, address: &Address) {
        self.coordinators.lock().ignore_poison().retain(|_, known| known != address);
        self.metadata.lock().ignore_poison().skip_source(address);
        self.hint(Hints { is_stale: true, ..Hints::default() });
    }

    /// Returns the broker that receives the requests that any broker can handle.
    pub(crate) fn source(&self) -> Address {
        self.metadata.lock().ignore_poison().source.clone()
    }

    async fn resolve_address(self: &Arc<Self>, target: &Target) -> Result<Address, Error> {
        let (key_type, key) = match target {
            Target::Any => return Ok(self.source()),
            Target::Address(address) => return Ok(address.clone()),
            Target::Broker(id) => {
                return self.view().brokers.get(id).cloned().ok_or_else(|| {
                    self.hint(Hints { is_stale: true, ..Hints::default() });
                    Error::refused(Code::BrokerNotAvailable, format_args!("broker {id}"), None)
                });
            }
            Target::Coordinator(key_type, key) => (*key_type as i8, key),
        };

        if let Some(known) = self.coordinators.lock().ignore_poison().get(target) {
            return Ok(known.clone());
        }

        let request =
            FindCoordinatorRequest { key_type, coordinator_keys: vec![key.clone()], ..Default::default() };
        let coordinator = self
            .send(Target::Any, ConnectionKind::Other, request)
            .await?
            .coordinators
            .pop()
            .ok_or_else(|| Error::missing_from_response(key))?;
        Error::check(coordinator.error_code, key, coordinator.error_message.as_deref())?;

        let address = Address::new(&coordinator.host, coordinator.port);
        tracing::debug!(%key, %address, "coordinator found");
        self.coordinators.lock().ignore_poison().insert(target.clone(), address.clone());
        Ok(address)
    }

    async fn connect_to_address(
        &self,
        address: &Address,
        kind: ConnectionKind,
    ) -> Result<ReadyConnection, Error> {
        let new_slot = || {
            let reconnect = self.backoff(BackoffKind::Reconnect);
            let setup = self.backoff(BackoffKind::ConnectionSetup);
            Arc::new(ConnectionSlot::new(SlotState {
                ready: None,
                failure: None,
                has_ever_connected: false,
                reconnect,
                setup,
            }))
        };
        let slot =
            self.slots.lock().ignore_poison().entry((address.clone(), kind)).or_insert_with(new_slot).clone();
        let requested_at = self.runtime.mono();
        let mut slot = slot.lock().await;
        match (&slot.ready, &slot.failure) {
            (Some(ready), _) if ready.is_ready(requested_at) => Ok(ready.clone()),
            (_, Some((error, failed_at))) if *failed_at > requested_at => Err(error.clone()),
            _ => Box::pin(self.dial(address, &mut slot)).await,
        }
    }

    async fn dial(&self, address: &Address, slot: &mut SlotState) -> Result<ReadyConnection, Error> {
        if slot.reconnect.until > self.runtime.mono() {
            self.runtime.sleep_until(slot.reconnect.until).await;
        }

        let deadline = slot.setup.fail(self.runtime.mono());
        let timed_out = || Error::Network {
            address: address.to_string(),
            reason: "no response within socket.connection.setup.timeout.ms".to_owned(),
        };
        let mut dialed = self
            .runtime
            .timeout_at(deadline, self.dialer.dial(address, slot.ready.take()))
            .await
            .unwrap_or_else(|| Err(timed_out()));

        let now = self.runtime.mono();
        match &mut dialed {
            Ok(ready) => {
                tracing::info!(%address, "connected");
                slot.reconnect.reset();
                slot.setup.reset();
                slot.ready = Some(ready.clone());
                slot.failure = None;
                slot.has_ever_connected = true;
            }
            Err(error) => {
                let metadata = self.metadata.lock().ignore_poison();
                if let Error::Network { reason, .. } = error
                    && !slot.has_ever_connected
                    && !metadata.bootstrap.contains(address)
                {
                    let first = &metadata.bootstrap[0];
                    reason.push_str(&format!(
                        "; the cluster at {first} advertises this address, so check its \
                         advertised.listeners"
                    ));
                }

                // The caller reports a failure of the very first connection, so that is not logged as a
                // warning.
                match slot.failure.replace((error.clone(), now)) {
                    None if metadata.view.brokers.is_empty() => tracing::info!(%error, "cannot connect"),
                    None => tracing::warn!("{error}"),
                    Some(_) => tracing::debug!(%error, "cannot connect"),
                }
            }
        }

        // Back off after a success too, so that a broker that completes the handshake and then closes the
        // connection does not cause a reconnect loop.
        slot.reconnect.fail(now);
        dialed
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("bootstrap_servers", &self.values.text(Key::BootstrapServers))
            .field("client_id", &self.values.text(Key::ClientId))
            .finish_non_exhaustive()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.metadata_signal.raise();
    }
}

/// Keeps the metadata up to date until the last reference to the cluster is dropped.
async fn refresh_metadata_loop(cluster: Weak<Cluster>, runtime: Arc<dyn Runtime>, signal: Arc<Signal>) {
    while let Some(cluster) = cluster.upgrade() {
        let mut timer = Timer::at(runtime.mono());
        let request = cluster.metadata.lock().ignore_poison().poll(&mut timer);
        match request {
            Some(request) => cluster.refresh(request).await,
            None => {
                drop(cluster);
                runtime.timeout_at(timer.next, signal.raised()).await;
            }
        }
    }
}
