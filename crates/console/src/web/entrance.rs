//! Handles a request under `/c/`: authenticates it, runs its page with a [`RequestContext`], and turns the
//! outcome into a response.
//!
//! # Invariants
//!
//! - No page runs before the cluster has authenticated the user.
//! - A POST is accepted only if it comes from this origin and carries this browser's form token.
//! - Every change, including one that the cluster denies, is written to the audit log.

use std::net::IpAddr;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Extensions, Method, StatusCode, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use klamm_gate::{Admission, Credential, Peer, Refusal, Seal};

use super::pages::paths;
use super::session::{Cookie, Sessions};
use super::visit::{Stop, Visit};
use crate::page::form::Form;
use crate::page::html::{self, Frame};
use crate::page::input::{Input, Mistake};
use crate::page::json;
use crate::page::link::{self, Link};
use crate::page::model::{Cell, Page, Tone, cells};
use crate::site::{Cluster, RegistryLogin, Site};
use crate::words::beginning;

const FORM_BYTES_MAX: usize = 2 << 20;
const LOGIN_BYTES_MAX: usize = 16 << 10;

struct Entrance<'a> {
    site: &'a Site,
    sessions: &'a Sessions,
    request: &'a Parts,
    ip: IpAddr,
    name: &'a str,
    input: Input,
    /// The value of the cookie that form tokens are bound to before there is a session.
    browser: String,
    /// The id and the credential of the current session, if it is still valid.
    session: Option<(String, Credential)>,
    user: Option<String>,
    page: Page,
}

fn forbidden(words: &str) -> Stop {
    Stop::Failure(StatusCode::FORBIDDEN, words.to_owned())
}

pub(crate) async fn answer(
    site: &Site,
    sessions: &Sessions,
    request: &Parts,
    body: Body,
    ip: IpAddr,
) -> Response {
    let names = link::names(request.uri.path());
    let headers = &request.headers;
    let path: Vec<_> = names.iter().map(String::as_str).collect();
    let name = path.get(1).copied().unwrap_or_default();
    let cookie = Cookie::of(&site.port, None, headers);
    let mut this = Entrance {
        site,
        sessions,
        request,
        ip,
        name,
        input: Input::of(request.uri.query().unwrap_or_default(), &[]),
        browser: cookie.value.clone().unwrap_or_else(Seal::random),
        session: Cookie::of(&site.port, Some(name), headers)
            .value
            .and_then(|id| Some((id.clone(), sessions.credential(name, &id, headers)?))),
        user: None,
        page: Page::default(),
    };
    let status;
    (status, this.page.problem) = match this.enter(&path, body).await {
        Ok(Some(answer)) => return answer,
        Ok(None) => (StatusCode::OK, None),
        Err(Stop::Mistake(Mistake(parameter, why))) => {
            (StatusCode::BAD_REQUEST, Some((Some(parameter), why)))
        }
        Err(Stop::Failure(status, why)) => (status, Some((None, why))),
        Err(Stop::Done(to, what)) => {
            let what = beginning(&what, 400);
            return Redirect::to(
                to.with("done", &what).with("proof", site.seal.of(&[&this.browser, &what])).as_str(),
            )
            .into_response();
        }
        Err(Stop::Download(file, bytes)) => {
            let headers = [(header::CONTENT_DISPOSITION, format!("attachment; filename=\"{file}\""))];
            return (headers, axum::Extension(klamm_gate::HoldsSlot), bytes).into_response();
        }
    };
    (status, cookie.value.is_none().then(|| cookie.set(&this.browser)), this.render(status, &path))
        .into_response()
}

impl Entrance<'_> {
    /// Returns the id that form tokens are bound to.
    fn holder(&self) -> &str {
        self.session.as_ref().map_or(&self.browser, |session| &session.0)
    }

    /// Checks the request and runs its page. Returns `None` if the response is `self.page`.
    async fn enter(&mut self, path: &[&str], body: Body) -> Result<Option<Response>, Stop> {
        let cluster = self
            .site
            .clusters
            .get(self.name)
            .ok_or_else(|| Stop::not_found("There is no cluster with this name."))?;
        let admission = self.site.port.admission(&cluster.door);
        let is_sent = self.request.method == Method::POST;
        let path = &path[2..];
        if let Admission::Closed(why) = admission {
            return Err(forbidden(&format!("The console is {why}.")));
        }
        if path.iter().any(|name| name.len() > i16::MAX as usize) {
            return Err(Stop::not_found("The name in the URL is too long."));
        }
        if is_sent {
            self.take_form(cluster, path, body).await?;
        }
        let credential = match (path, &self.session) {
            (["login" | "logout"], _) if !is_sent || !cluster.door.needs_login() => {
                return Ok(Some(self.go_to(None)));
            }
            (["login"], _) => return self.log_in(cluster).await.map(Some),
            (["logout"], _) => {
                self.end_session();
                return Ok(Some(self.go_to(None)));
            }
            (_, Some((_, credential))) => Some(credential.clone()),
            (_, None) => Credential::of(&self.request.headers).filter(|_| !is_sent),
        };
        let visitor = cluster
            .door
            .enter(credential.as_ref(), self.ip)
            .await
            .map_err(|refusal| self.refuse(cluster, refusal))?;
        let _place = cluster.requests.try_take(&visitor.caller).ok_or_else(|| {
            Stop::Failure(
                StatusCode::SERVICE_UNAVAILABLE,
                "Too many requests are waiting for this cluster. Try again in a moment.".to_owned(),
            )
        })?;
        self.user = self.session.as_ref().map(|_| visitor.name.clone());
        if let Some(done) = self
            .input
            .given("done")
            .filter(|it| self.site.seal.of(&[&self.browser, it]) == self.input.exact("proof"))
        {
            self.page.note(Tone::Good, done);
        }
        let registry = cluster.registry.as_ref().map(|it| match it.login {
            RegistryLogin::Visitor => {
                let mut extensions = Extensions::new();
                extensions.insert(Peer(self.ip));
                it.remote.as_caller(credential.as_ref().map(Credential::authorization), extensions)
            }
            RegistryLogin::Configured | RegistryLogin::Nobody => it.remote.clone(),
        });
        let visit = Visit {
            name: self.name,
            cluster,
            path,
            input: &self.input,
            admin: &visitor.admin,
            registry,
            user: &visitor.name,
            caller: &visitor.caller,
            ip: self.ip,
            key: self.site.key_of(cluster, credential.as_ref(), self.ip),
            may_change: admission == Admission::Full,
            is_sent,
        };
        let shown = paths::show(&visit, &mut self.page).await;
        if is_sent && let Err(Stop::Done(_, outcome) | Stop::Failure(_, outcome)) = &shown {
            cluster.surveys.forget();
            let principal = format!("User:{}", visitor.name);
            let path = self.request.uri.path();
            tracing::info!(target: "klamm::audit", principal, host = %self.ip, path, outcome, "console");
        }
        shown.map(|()| None)
    }

    async fn take_form(&mut self, cluster: &Cluster, path: &[&str], body: Body) -> Result<(), Stop> {
        if !self.site.port.is_own_origin(&self.request.headers) {
            return Err(forbidden(
                "No change was made because this form was submitted from another site. If you use a \
                 proxy, add its host name to klamm.http.hosts.",
            ));
        }
        let is_login = path == ["login"];
        if !is_login && self.session.is_none() && cluster.door.needs_login() {
            return Err(self.refuse(cluster, Refusal::Missing));
        }
        let form = axum::body::to_bytes(body, if is_login { LOGIN_BYTES_MAX } else { FORM_BYTES_MAX }).await;
        let form = form.map_err(|_| {
            Stop::Failure(
                StatusCode::PAYLOAD_TOO_LARGE,
                "The form is larger than 2 MiB. Use klamm produce to send larger records.".to_owned(),
            )
        })?;
        self.input = Input::of(self.request.uri.query().unwrap_or_default(), &form);
        // A link from another site arrives without the session cookie, so the token of a login form is always
        // bound to the browser id.
        match self
            .sessions
            .is_token(if is_login { &self.browser } else { self.holder() }, self.input.exact("token"))
        {
            true => Ok(()),
            false => Err(forbidden(
                "No change was made because this form has expired. Go back, reload the page, and \
                 submit it again.",
            )),
        }
    }

    async fn log_in(&mut self, cluster: &Cluster) -> Result<Response, Stop> {
        let secret = self.input.exact("password");
        let credential = match cluster.door.needs_token() {
            true => Credential::Token(secret.trim().to_owned()),
            false => Credential::Password(self.input.exact("username").trim().to_owned(), secret.to_owned()),
        };
        self.end_session();
        cluster
            .door
            .enter(Some(&credential), self.ip)
            .await
            .map_err(|refusal| self.refuse(cluster, refusal))?;
        let cookie = Cookie::of(&self.site.port, Some(self.name), &self.request.headers)
            .set(&self.sessions.begin(self.name, credential));
        Ok((cookie, self.go_to(self.input.text("next"))).into_response())
    }

    fn end_session(&mut self) {
        self.session.take().inspect(|(id, _)| self.sessions.end(self.name, id));
    }

    fn go_to(&self, next: Option<&str>) -> Response {
        Redirect::to(next.map_or(Link::to(["c", self.name]), Link::parse).as_str()).into_response()
    }

    /// Converts an authentication error into a failure. Adds the login form to the page, unless the cluster
    /// is unreachable.
    fn refuse(&mut self, cluster: &Cluster, refusal: Refusal) -> Stop {
        let words = match refusal {
            Refusal::Unreachable(error) => {
                return Stop::Failure(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("The cluster cannot be reached: {error}"),
                );
            }
            Refusal::Missing if self.request.method == Method::POST => {
                "No change was made because your session has expired."
            }
            Refusal::Missing => "",
            Refusal::Wrong => "The cluster rejected these credentials.",
        };
        self.end_session();
        let next = Link::parse(
            self.input
                .text("next")
                .or(self.request.uri.path_and_query().map(|it| it.as_str()))
                .unwrap_or_default(),
        );
        let form = Form::change(Link::to(["c", self.name, "login"]), "Log in").hidden("next", next.as_str());
        self.page.title = format!("Log in to {}", self.name);
        self.page.text("Use the same credentials as in a Kafka client. The same ACLs apply.");
        self.page.form(match cluster.door.needs_token() {
            true => form.password("password", "OAuth token", "off"),
            false => form.line("username", "Username").password("password", "Password", "current-password"),
        });
        if self.request.headers.get("sec-fetch-site").is_some_and(|it| it == "cross-site") {
            self.page.text(cells!["Already logged in?", next.named("Continue")]);
        }
        Stop::Failure(StatusCode::UNAUTHORIZED, words.to_owned())
    }

    fn render(&mut self, status: StatusCode, path: &[&str]) -> Response {
        let cluster = self.site.clusters.get(self.name);
        let token = self.sessions.token(self.holder());
        let page = &mut self.page;
        page.problem.take_if(|(_, why)| why.is_empty());
        page.is_live &= self.request.method != Method::POST;
        if page.title.is_empty() {
            status.canonical_reason().unwrap_or_default().clone_into(&mut page.title);
        }
        if status == StatusCode::SERVICE_UNAVAILABLE
            && let Some(since) = cluster.and_then(|it| Some(it.lag.get().missing.get("cluster")?.0))
        {
            page.text(cells!["The cluster has been unreachable since", Cell::Time(since)]);
        }
        if self.input.exact("format") == "json" {
            let challenge = (status == StatusCode::UNAUTHORIZED)
                .then_some([(header::WWW_AUTHENTICATE, "Basic realm=\"Kafka\"")]);
            return (challenge, [(header::CONTENT_TYPE, "application/json")], json::render(page))
                .into_response();
        }
        let cluster = cluster
            .filter(|it| self.site.closed_for(it).is_none() && status != StatusCode::UNAUTHORIZED)
            .map(|_| self.name);
        Html(html::render(
            page,
            &Frame { path, cluster, user: self.user.as_deref(), token: &token, input: &self.input },
        ))
        .into_response()
    }
}
