//! The context that a handler receives together with its request.
//!
//! **Invariant:** nothing in the context is a slice of a network buffer. A request may wait for a long time,
//! and a slice would keep its whole frame in memory.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::controller::requests::TypedRequest;
use klamm_cluster::image::MetadataImage;
use klamm_config::BrokerConfig;
use klamm_protocol::wire::WireStr;
use klamm_security::acl::ClientIdentity;
use tokio::sync::OwnedSemaphorePermit;

use crate::broker::Broker;
use crate::broker::account::QuotaAccount;
use crate::broker::share_partitions::ShareSessionGuard;
use crate::kraft::client::ControllerClient;
use crate::request::limits::fair::Holding;
use crate::request::limits::{EVICT_AFTER_MS, RETRY_MS};
use crate::request::{CloseReason, Frame};
use crate::security::{Access, ClientSession, NodeSecurity};
use klamm_host::Host;

/// The state that all requests on one connection share.
#[derive(Clone)]
pub(crate) struct ConnectionContext {
    pub(crate) broker: Arc<Broker>,
    pub(crate) listener_name: Arc<str>,
    pub(crate) session: ClientSession,
    /// The peer's address in Java's format, such as `/127.0.0.1`.
    pub(crate) client_host: WireStr,
    /// The client ID of the latest request, or empty if it had none.
    pub(crate) client_id: WireStr,
    pub(crate) account: Arc<QuotaAccount>,
    pub(crate) client_port: u16,
    /// The client software name and version (KIP-511), which the client sends before it authenticates.
    pub(crate) client_software: Arc<OnceLock<[String; 2]>>,
    pub(crate) share_sessions: Arc<ShareSessionGuard>,
}

impl ConnectionContext {
    pub(crate) fn new(broker: Arc<Broker>, listener_name: Arc<str>, session: ClientSession) -> Self {
        let client_host = format!("/{}", session.identity.host()).into();
        Self {
            broker,
            listener_name,
            client_host,
            session,
            client_id: WireStr::default(),
            account: Arc::default(),
            client_port: 0,
            client_software: Arc::default(),
            share_sessions: Arc::default(),
        }
    }

    /// Updates the context with the client ID of `frame` and the quotas in `image`.
    pub(crate) fn refresh(self: &mut Arc<Self>, frame: &Frame, image: &MetadataImage) {
        let client_id = frame.header.client_id.as_deref().unwrap_or_default();
        // This usually happens only once, because clients keep their ID.
        if *self.client_id != *client_id || !self.account.is_current(image) {
            let this = Arc::make_mut(self);
            let broker = &this.broker;
            let identity = &this.session.identity;
            let now = this.broker.host.mono();
            let user = identity.principal.strip_prefix("User:").unwrap_or(&identity.principal);
            let counts = broker.activity.for_client(user, client_id, now);
            this.account =
                Arc::new(QuotaAccount::open(&broker.quotas, image, identity, client_id, counts, now));
            this.client_id = client_id.to_owned().into();
        }
    }
}

/// The context of one request.
pub(crate) struct RequestContext {
    connection: Arc<ConnectionContext>,
    /// `None` if authorization is disabled.
    pub(crate) access: Option<Access>,
    /// The API version of the request and its response.
    pub(crate) version: i16,
}

impl RequestContext {
    /// Creates the context for `frame`, which arrived on `connection`.
    pub(crate) fn new(connection: &Arc<ConnectionContext>, frame: &Frame) -> Self {
        let ConnectionContext { broker, session, .. } = &**connection;
        let access = broker
            .authorizer
            .as_ref()
            .map(|authorizer| authorizer.access(session.identity.clone(), broker.image.load_full(), frame));
        Self { connection: connection.clone(), access, version: frame.header.api_version }
    }

    /// Waits until a response may be built from the broker's state. The request first takes one of its
    /// owner's permits, which limits how many such responses one owner builds at once. It then waits for as
    /// long as the owner's unread responses exceed the budget.
    pub(super) async fn acquire_response_permit(&self) -> OwnedSemaphorePermit {
        let permit = self.broker.turns.acquire(self.session.owner()).await;
        self.reserve_response_memory(0).await;
        permit
    }

    /// Waits until `bytes` of the response memory can be reserved.
    pub(super) async fn reserve_response_memory(&self, bytes: usize) -> Holding {
        let host = &self.broker.host;
        let since = host.mono();
        let mut reservation = self.broker.response_memory.holding(self.session.owner());
        while !reservation.try_grow(bytes, host.mono(), host.mono().since_ms(since) >= EVICT_AFTER_MS) {
            host.sleep_until(host.mono().plus_ms(RETRY_MS)).await;
        }
        reservation
    }
}

impl Deref for RequestContext {
    type Target = ConnectionContext;

    fn deref(&self) -> &Self::Target {
        &self.connection
    }
}

/// The context for the admin requests that a controller handles. It is used on a standalone broker, and on a
/// quorum controller to which brokers forward those requests.
pub(crate) struct AdminContext {
    pub(crate) host: Host,
    pub(crate) security: Arc<NodeSecurity>,
    pub(crate) identity: Arc<ClientIdentity>,
    /// `None` if authorization is disabled.
    pub(crate) access: Option<Access>,
    pub(crate) account: Arc<QuotaAccount>,
    pub(crate) controller: ControllerClient,
    pub(crate) config: Arc<BrokerConfig>,
    pub(crate) layers: Arc<ConfigLayers>,
    pub(crate) image: Arc<MetadataImage>,
    /// The API version of the request and its response.
    pub(crate) version: i16,
}

impl AdminContext {
    /// Sends a request to the controller. If there is no response, the connection is closed and the client
    /// retries.
    pub(super) async fn call_controller<A>(&self, request: TypedRequest<A>) -> Result<A, CloseReason> {
        self.controller.call(request).await.map_err(|error| CloseReason::NoController(error.to_string()))
    }
}

impl From<RequestContext> for AdminContext {
    fn from(cx: RequestContext) -> Self {
        let broker = &cx.broker;
        Self {
            host: broker.host.clone(),
            security: broker.security.clone(),
            identity: cx.session.identity.clone(),
            access: cx.access.clone(),
            account: cx.account.clone(),
            controller: broker.controller.clone(),
            config: broker.config.clone(),
            layers: broker.config_layers.load_full(),
            image: broker.image.load_full(),
            version: cx.version,
        }
    }
}
