//! The path of one request: the port's checks, authentication, reading the body, taking a view of the topic,
//! authorization, the decision, and possibly a write.
//!
//! **Invariant:** a request is never rejected, and nothing is reported as unknown, on the basis of a view
//! that may be stale. A consumer can encounter a schema id moments after another registry has assigned it.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use http_body_util::BodyExt as _;
use klamm_client::Admin;
use klamm_client::admin::Operation;
use klamm_gate::{Admission, Credential, Door, Peer, Port, Refusal, Slot, Slots, Visitor};
use klamm_protocol::ordered::singleton;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::answers::Asked;
use super::audit::AuditLine;
use super::call::{Action, Call, OfId, Route};
use super::rights::{Grants, Rights};
use crate::error::{Code, Error, Result, refuse};
use crate::names::{DEFAULT_CONTEXT, split, topic_of};
use crate::state::{Decision, Desk, Parsed};
use crate::store::{Aside, Reader, Topic, View, Writer};

const BODY_BYTES_MAX: usize = 1 << 20;
/// An oversized body is still read up to this size, so that its sender receives the error response.
const DRAINED_BYTES_MAX: usize = 16 << 20;
/// Bodies above this size count as large, and only a limited number of them may be in memory at once.
const SMALL_BODY_BYTES: usize = 16 << 10;
const LARGE_BODIES_MAX: usize = 32;
const LARGE_BODIES_PER_CALLER_MAX: usize = 16;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);
/// How stale a view may be for a lookup by id. An id never changes its schema, so this only bounds how long
/// the id is still served after a permanent deletion through another registry.
const ID_AGE_MS_MAX: u64 = 1_000;
/// The size of each of the two thread pools. One handles the schemas that callers submit and the other
/// handles everything else, so neither kind of work waits for the other.
const THREADS_MAX: usize = 3;
const THREADS_PER_CALLER_MAX: usize = 2;

pub struct Server {
    pub reader: Reader,
    pub writer: Writer,
    topic: Topic,
    door: Door,
    has_authorizer: bool,
    grants: Grants,
    parsed: Arc<Parsed>,
    for_bodies: Aside,
    for_others: Aside,
    /// Limit the use of `body_pool` and `read_pool`, in that order, so that one caller's backlog is not
    /// queued ahead of other callers.
    turns: [Slots; 2],
    large_bodies: Slots,
    cluster_id: OnceCell<String>,
}

/// The sender of a request.
struct Caller {
    /// The key under which the caller takes slots.
    name: String,
    /// The user whose permissions must be checked, or `None` if the cluster has no authorizer.
    visitor: Option<Arc<Visitor>>,
}

impl Server {
    pub fn new(topic: Topic, door: Door, has_authorizer: bool) -> Self {
        let reader = Reader::start(topic.clone(), Aside::threads(1));
        Self {
            writer: Writer::new(reader.clone()),
            reader,
            topic,
            door,
            has_authorizer,
            grants: Grants::default(),
            parsed: Arc::default(),
            for_bodies: Aside::threads(THREADS_MAX),
            for_others: Aside::threads(THREADS_MAX),
            turns: [(); 2].map(|()| Slots::new(THREADS_MAX, THREADS_PER_CALLER_MAX)),
            large_bodies: Slots::new(LARGE_BODIES_MAX, LARGE_BODIES_PER_CALLER_MAX),
            cluster_id: OnceCell::new(),
        }
    }

    pub fn router(self: Arc<Self>, port: Option<Port>) -> Router {
        let shared = Arc::new((self, port));
        Router::new().fallback(async move |request: Request| {
            let (this, port) = &*shared;
            let outcome = tokio::time::timeout(REQUEST_TIME_MAX, this.answer(port.as_ref(), request)).await;
            this.response(outcome.unwrap_or_else(|_| Err(this.timed_out())))
        })
    }

    async fn answer(&self, port: Option<&Port>, request: Request) -> Result<Value> {
        let (head, body) = request.into_parts();
        let admission = port.map_or(Ok(Admission::Full), |port| self.admit(port, &head))?;
        let ip = head.extensions.get::<Peer>().map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.0);
        let visitor = self.enter(&head, ip).await?;
        let takes_all = head
            .headers
            .get("confluent-accept-unknown-properties")
            .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"true"));
        let call =
            Call::of(head.method.as_str(), head.uri.path(), head.uri.query().unwrap_or_default(), takes_all)?;
        let request =
            format!("{} {:.500}", head.method, head.uri.path_and_query().map_or("", |it| it.as_str()));
        let mut audit = AuditLine::new(visitor.as_ref().map(|it| &*it.name), ip, request, &call);
        let caller = Caller {
            name: visitor.as_ref().map_or_else(|| ip.to_string(), |it| it.caller.clone()),
            visitor: visitor.filter(|_| self.has_authorizer),
        };
        let outcome = self.perform(call, body, admission, &caller, &mut audit).await;
        audit.note_outcome(&outcome);
        outcome
    }

    async fn perform(
        &self,
        mut call: Call,
        body: Body,
        admission: Admission,
        caller: &Caller,
        audit: &mut AuditLine,
    ) -> Result<Value> {
        let mut _place = None;
        match call.route {
            Route::Constant(answer) => return Ok(answer),
            Route::ClusterId => return Box::pin(self.cluster_id()).await,
            _ if call.has_body() => (call.body, _place) = Box::pin(self.body(body, &call, caller)).await?,
            _ => {}
        }
        if admission == Admission::ReadOnly && call.operation() != Operation::Describe {
            refuse!(NotAllowed, "the registry is read-only because of klamm.console.anonymous=read");
        }
        let call = Arc::new(call);
        let decide = |view| self.decide(&call, caller, view);
        let (mut view, mut is_fresh) =
            self.reader.recent(if is_by_id(&call) { ID_AGE_MS_MAX } else { 0 }).await?;
        if !is_fresh && !is_enough(&call, &view) {
            // If no other context has ever been used, the id cannot be ambiguous, so consumers do not have to
            // wait for a fresh view.
            (view, is_fresh) = match is_by_id(&call) && view.state.contexts().count() == 1 {
                true => self.reader.recent(0).await?,
                false => (self.reader.fresh().await?, true),
            };
        }
        let mut decision = decide(view.clone()).await;
        if !is_fresh && decision.is_err() {
            view = self.reader.fresh().await?;
            decision = decide(view.clone()).await;
        }
        match decision? {
            decision if decision.records.is_empty() => Ok(decision.answer),
            decision => {
                audit.note_write(&call.body);
                Box::pin(self.writer.write(view, decision, decide)).await
            }
        }
    }

    /// Applies the port's checks. They are needed because a web page can post JSON as plain text to any port
    /// on the browser's machine.
    fn admit(&self, port: &Port, head: &Parts) -> Result<Admission> {
        match port.admission(&self.door) {
            Admission::Closed(why) => refuse!(NotAllowed, "the registry is {why}"),
            _ if !port.is_own_host(&head.headers) => {
                refuse!(NotAllowed, "this host name is not in klamm.http.hosts")
            }
            _ if !port.is_own_origin(&head.headers) => {
                refuse!(NotAllowed, "the request was sent by a page on another site")
            }
            admission => Ok(admission),
        }
    }

    /// Authenticates the caller. Returns `None` if the cluster has neither authentication nor an authorizer.
    async fn enter(&self, head: &Parts, ip: IpAddr) -> Result<Option<Arc<Visitor>>> {
        if !self.has_authorizer && !self.door.needs_login() {
            return Ok(None);
        }
        match self.door.enter(Credential::of(&head.headers).as_ref(), ip).await {
            Ok(visitor) => Ok(Some(visitor)),
            Err(why @ (Refusal::Missing | Refusal::Wrong)) => Err(Code::NotLoggedIn.because(why)),
            Err(why) => Err(Code::StoreFailed.because(why)),
        }
    }

    /// Takes a slot for a large body. Only a caller that is authorized for the subject gets one.
    async fn admit_large_body(&self, call: &Call, caller: &Caller) -> Result<Slot> {
        if let (Some(visitor), Route::Subject(subject, _)) = (&caller.visitor, &call.route) {
            let topics = singleton(topic_of(subject).to_owned());
            self.grants.rights(visitor, topics, call.operation()).await?.check(call.operation(), subject)?;
        }
        Ok(self.large_bodies.take(&caller.name).await)
    }

    async fn body(&self, mut stream: Body, call: &Call, caller: &Caller) -> Result<(Value, Option<Slot>)> {
        let mut bytes = Vec::new();
        let mut size_bytes = 0;
        let mut place: Option<Result<Slot>> = None;
        while size_bytes < DRAINED_BYTES_MAX
            && let Some(frame) = stream.frame().await
        {
            let data = frame.map_err(|why| Code::BadRequest.because(why))?.into_data().unwrap_or_default();
            size_bytes += data.len();
            if size_bytes > SMALL_BODY_BYTES && place.is_none() {
                place = Some(self.admit_large_body(call, caller).await);
            }
            if size_bytes <= BODY_BYTES_MAX && !matches!(place, Some(Err(_))) {
                bytes.extend_from_slice(&data);
            }
        }
        let place = place.transpose()?;
        if size_bytes > BODY_BYTES_MAX {
            refuse!(TooLarge, "a request body can have at most {BODY_BYTES_MAX} bytes");
        }
        let _turn = self.turns[0].take(&caller.name).await;
        let parsing = self.for_bodies.run(move |_| match serde_json::from_slice(&bytes) {
            Ok(all) => Ok(Value::Object(all)),
            Err(why) => refuse!(BadRequest, "the request body is not a JSON object: {why}"),
        });
        Ok((parsing.await?, place))
    }

    async fn decide(&self, call: &Arc<Call>, caller: &Caller, view: Arc<View>) -> Result<Decision> {
        let rights = match &caller.visitor {
            None => Rights::All,
            Some(visitor) => {
                let view = view.clone();
                let topics = self.work(call, caller, move |call, _| Ok(call.topics(&view.state))).await?;
                self.grants.rights(visitor, topics, call.operation()).await?
            }
        };
        let parsed = self.parsed.clone();
        let deciding = self.work(call, caller, move |call, is_abandoned| {
            let desk = Desk { state: &view.state, parsed: &parsed, is_abandoned };
            // Serialize the response here too, because a long list would block the runtime.
            Asked { call, desk, rights: &rights }
                .decide()
                .map(|it| Decision { answer: printed(it.answer).into(), ..it })
        });
        deciding.await
    }

    async fn work<T: Send + 'static>(
        &self,
        call: &Arc<Call>,
        caller: &Caller,
        work: impl FnOnce(&Call, &dyn Fn() -> bool) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // Switching to another thread would cost more than the lookup itself.
        if is_by_id(call) && !call.parses_schemas() {
            return work(call, &|| false);
        }
        let turn = self.turns[usize::from(!call.has_body())].take(&caller.name).await;
        let aside = if call.has_body() { &self.for_bodies } else { &self.for_others };
        let call = call.clone();
        aside
            .run(move |is_abandoned| {
                // Hold the slot on the worker, because the work continues for a while after the caller has
                // disconnected.
                let _turn = turn;
                work(&call, is_abandoned)
            })
            .await
    }

    async fn cluster_id(&self) -> Result<Value> {
        let ask = || async {
            Admin::connect(&self.topic.cluster).await?.describe_cluster().await.map(|it| it.cluster_id)
        };
        let id = self.cluster_id.get_or_try_init(ask).await.map_err(|why| Code::StoreFailed.because(why))?;
        let clusters = json!({ "kafka-cluster": id, "schema-registry-cluster": self.topic.group });
        Ok(json!({ "id": "", "scope": { "path": [], "clusters": clusters } }))
    }

    fn timed_out(&self) -> Error {
        let cause = self.reader.fault().map(|fault| format!("; {fault}")).unwrap_or_default();
        Code::TimedOut.because(format!(
            "the request timed out after {} s; a requested change may still take effect{cause}",
            REQUEST_TIME_MAX.as_secs()
        ))
    }

    fn response(&self, outcome: Result<Value>) -> Response {
        let (status, answer) = match outcome {
            Ok(answer) if answer == "" => (204, answer),
            Ok(answer) => (200, answer),
            Err(Error { code, message }) => {
                (code.status(), json!({ "error_code": code as u32, "message": message }))
            }
        };
        let mut response = Response::new(Body::from(printed(answer)));
        *response.status_mut() = StatusCode::from_u16(status).expect("the status has three digits");
        let mut set = |name, value| response.headers_mut().insert(name, HeaderValue::from_static(value));
        set(header::CONTENT_TYPE, "application/vnd.schemaregistry.v1+json");
        if status == 401 {
            set(
                header::WWW_AUTHENTICATE,
                if self.door.needs_token() { "Bearer" } else { "Basic realm=\"klamm\"" },
            );
        }
        response
    }
}

fn printed(answer: Value) -> String {
    match answer {
        Value::Null => String::new(),
        Value::String(text) => text,
        other => serde_json::to_string(&other).expect("a JSON value has only string keys"),
    }
}

fn is_by_id(call: &Call) -> bool {
    matches!(call.route, Route::Id(_, OfId::Schema | OfId::Text) | Route::Guid(_)) && !call.flag("fetchMaxId")
}

/// Returns whether a successful response from a possibly stale view is reliable.
fn is_enough(call: &Call, view: &View) -> bool {
    match call.route {
        // Each context numbers its ids from 1. A fallback to another context could return a different schema
        // than the one that was just registered.
        Route::Id(id, _) => {
            let subject = call.subject_parameter(&view.state).unwrap_or_default();
            let (context, name) = split(&subject);
            let is_by_context = name.is_empty() || context != DEFAULT_CONTEXT;
            view.state
                .with_id(id)
                .any(|it| *it.subject == subject || is_by_context && it.context() == context)
        }
        Route::Subject(_, Action::Register) => true,
        _ => call.operation() == Operation::Describe,
    }
}
