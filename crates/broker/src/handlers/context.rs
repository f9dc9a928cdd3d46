//! What a handler is told beside the body of its request.
//!
//! **Invariant:** nothing in here is a slice of the wire: a request may wait for long, and would keep its whole frame.

use std::ops::Deref;
use std::sync::Arc;

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::controller::questions::Question;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::wire::WireStr;

use crate::broker::Broker;
use crate::config::BrokerConfig;
use crate::metadata::client::ControllerClient;
use crate::request::{CloseReason, Frame};
use crate::security::{Access, Session};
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
}

impl<H: Host> ConnectionContext<H> {
    pub(crate) fn new(broker: Arc<Broker<H>>, listener_name: Arc<str>, session: Session) -> Self {
        let client_host = format!("/{}", session.asker.host()).into();
        Self { broker, listener_name, client_host, session, client_id: WireStr::default() }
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
    pub(crate) fn of(connection: &mut Arc<ConnectionContext<H>>, frame: &Frame) -> Self {
        let client_id = frame.header.client_id.as_deref().unwrap_or_default();
        // Copied once: clients keep their id.
        if *connection.client_id != *client_id {
            Arc::make_mut(connection).client_id = client_id.to_owned().into();
        }
        let ConnectionContext { broker, session, .. } = &**connection;
        let access = broker
            .authorizing
            .as_ref()
            .map(|it| it.access(session.asker.clone(), broker.image.load_full(), frame));
        Self { connection: connection.clone(), access, version: frame.header.api_version }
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
            controller: broker.controller.clone(),
            config: broker.config.clone(),
            layers: broker.layers.load_full(),
            image: broker.image.load_full(),
            version: cx.version,
        }
    }
}
