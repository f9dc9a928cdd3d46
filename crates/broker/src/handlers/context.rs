//! What a handler is told beside the body of its request.
//!
//! **Invariant:** nothing in here is a slice of the wire: a request may wait for long, and would keep its whole frame.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::controller::questions::Question;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::wire::WireStr;
use klamm_security::acl::Asker;
use tokio::sync::OwnedSemaphorePermit;

use crate::broker::Broker;
use crate::broker::account::Account;
use crate::broker::share_partitions::SessionOwner;
use crate::config::BrokerConfig;
use crate::kraft::client::ControllerClient;
use crate::request::limits::fair::Holding;
use crate::request::limits::{PATIENCE_MS, RETRY_MS};
use crate::request::{CloseReason, Frame};
use crate::security::{Access, Security, Session};
use klamm_host::Host;

/// What the requests of one connection have in common.
#[derive(Clone)]
pub(crate) struct ConnectionContext<H: Host> {
    pub(crate) broker: Arc<Broker<H>>,
    pub(crate) listener_name: Arc<str>,
    pub(crate) session: Session,
    /// The peer's address as Java writes it: `/127.0.0.1`.
    pub(crate) client_host: WireStr,
    /// As the last request had it; empty without one.
    pub(crate) client_id: WireStr,
    pub(crate) account: Arc<Account>,
    pub(crate) client_port: u16,
    /// Its name and version (KIP-511), which are told before a login.
    pub(crate) client_software: Arc<OnceLock<[String; 2]>>,
    pub(crate) share_sessions: Arc<SessionOwner>,
}

impl<H: Host> ConnectionContext<H> {
    pub(crate) fn new(broker: Arc<Broker<H>>, listener_name: Arc<str>, session: Session) -> Self {
        let client_host = format!("/{}", session.asker.host()).into();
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

    /// Takes the client id of `frame`, and the quotas of `image`.
    pub(crate) fn follow(self: &mut Arc<Self>, frame: &Frame, image: &MetadataImage) {
        let client_id = frame.header.client_id.as_deref().unwrap_or_default();
        // Once, as a rule: clients keep their id.
        if *self.client_id != *client_id || !self.account.follows(image) {
            let this = Arc::make_mut(self);
            let (broker, asker, now) = (&this.broker, &this.session.asker, this.broker.host.mono());
            let user = asker.principal.strip_prefix("User:").unwrap_or(&asker.principal);
            let counts = broker.activity.of(user, client_id, now);
            this.account = Arc::new(Account::open(&broker.quotas, image, asker, client_id, counts, now));
            this.client_id = client_id.to_owned().into();
        }
    }
}

/// The context of one request.
pub(crate) struct Context<H: Host> {
    connection: Arc<ConnectionContext<H>>,
    /// `None` where everybody may do everything.
    pub(crate) access: Option<Access>,
    /// Of the request, and so of its response.
    pub(crate) version: i16,
}

impl<H: Host> Context<H> {
    /// That of `frame`, which came over `connection`.
    pub(crate) fn of(connection: &Arc<ConnectionContext<H>>, frame: &Frame) -> Self {
        let ConnectionContext { broker, session, .. } = &**connection;
        let access = broker
            .authorizing
            .as_ref()
            .map(|it| it.access(session.asker.clone(), broker.image.load_full(), frame));
        Self { connection: connection.clone(), access, version: frame.header.api_version }
    }

    /// Waits until a response may be built from the broker's state: behind the owner's other such requests, and while its
    /// unread responses overdraw the budget.
    pub(super) async fn take_turn(&self) -> OwnedSemaphorePermit {
        let turn = self.broker.turns.take(self.session.owner()).await;
        self.reserve(0).await;
        turn
    }

    /// Waits for `bytes` of the memory for responses.
    pub(super) async fn reserve(&self, bytes: usize) -> Holding {
        let host = &self.broker.host;
        let since = host.mono();
        let mut holding = self.broker.response_memory.holding(self.session.owner());
        while !holding.try_grow(bytes, host.mono(), host.mono().since_ms(since) >= PATIENCE_MS) {
            host.sleep_until(host.mono().plus_ms(RETRY_MS)).await;
        }
        holding
    }
}

impl<H: Host> Deref for Context<H> {
    type Target = ConnectionContext<H>;

    fn deref(&self) -> &Self::Target {
        &self.connection
    }
}

/// What those handlers are told that answer what a controller decides: on a broker that is its own controller, and on the
/// controller of a quorum, to which brokers forward.
pub(crate) struct AdminContext<H: Host> {
    pub(crate) host: H,
    pub(crate) security: Arc<Security>,
    pub(crate) asker: Arc<Asker>,
    /// `None` where everybody may do everything.
    pub(crate) access: Option<Access>,
    pub(crate) account: Arc<Account>,
    pub(crate) controller: ControllerClient<H>,
    pub(crate) config: Arc<BrokerConfig>,
    pub(crate) layers: Arc<ConfigLayers>,
    pub(crate) image: Arc<MetadataImage>,
    /// Of the request, and so of its response.
    pub(crate) version: i16,
}

impl<H: Host> AdminContext<H> {
    /// The controller's answer; without one the connection ends, and the client asks again.
    pub(super) async fn decide<A>(&self, question: Question<A>) -> Result<A, CloseReason> {
        self.controller.ask(question).await.map_err(|error| CloseReason::NoController(error.to_string()))
    }
}

impl<H: Host> From<Context<H>> for AdminContext<H> {
    fn from(cx: Context<H>) -> Self {
        let broker = &cx.broker;
        Self {
            host: broker.host.clone(),
            security: broker.security.clone(),
            asker: cx.session.asker.clone(),
            access: cx.access.clone(),
            account: cx.account.clone(),
            controller: broker.controller.clone(),
            config: broker.config.clone(),
            layers: broker.layers.load_full(),
            image: broker.image.load_full(),
            version: cx.version,
        }
    }
}
