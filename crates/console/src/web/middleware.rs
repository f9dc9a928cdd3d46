//! Handles a request under `/c/`: authenticates it, runs its page with a [`RequestContext`], and turns the
//! outcome into a response.
//!
//! # Invariants
//!
//! - No page runs before the cluster has authenticated the user.
//! - A POST is accepted only if it comes from this origin and carries this browser's form token. A logout
//!   needs no token.
//! - A form that is submitted twice makes its change once.
//! - Every change, including one that the cluster denies, is written to the audit log.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Extensions, Method, StatusCode, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use klamm_http::{Admission, AuthError, AuthenticatedUser, ClientLogin, Credential, Peer, Signer};

use super::context::{Outcome, PageError, PageResult, RequestContext};
use super::pages::paths;
use super::session::{Cookie, Login, Sessions};
use super::sign_on;
use super::submissions::Effect;
use crate::display::truncate;
use crate::oidc::ProviderDown;
use crate::page::form::Form;
use crate::page::html::{self, Frame};
use crate::page::input::{Input, ValidationError};
use crate::page::json;
use crate::page::link::Link;
use crate::page::model::{Cell, Page, Tone, cells};
use crate::records::export::EXPORT_TIME_MAX;
use crate::site::{Cluster, RegistryAuth, Site};

const FORM_BYTES_MAX: usize = 2 << 20;
const LOGIN_BYTES_MAX: usize = 16 << 10;
const NOTICE_BYTES_MAX: usize = 400;
const REPEATED: &str = "This form has been submitted already, and may have taken effect. Check that, and open \
                        the form again if it has not.";

struct RequestHandler<'a> {
    site: &'a Site,
    sessions: &'a Sessions,
    request: &'a Parts,
    ip: IpAddr,
    cluster_name: &'a str,
    input: Input,
    /// The value of the cookie that form tokens are bound to before there is a session.
    browser_id: String,
    /// The ID and the login of the current session, if it is still valid.
    session: Option<(String, Login)>,
    user: Option<String>,
    page: Page,
}

fn forbidden(message: &str) -> PageError {
    PageError::Failure(StatusCode::FORBIDDEN, message.to_owned())
}

fn attachment(file: &str) -> [(header::HeaderName, String); 1] {
    [(header::CONTENT_DISPOSITION, format!("attachment; filename=\"{file}\""))]
}

pub(crate) async fn handle(
    site: &Site,
    sessions: &Sessions,
    request: &Parts,
    body: Body,
    ip: IpAddr,
) -> Response {
    let segments = site.base.segments(request.uri.path());
    let headers = &request.headers;
    let path: Vec<_> = segments.iter().map(String::as_str).collect();
    let name = path.get(1).copied().unwrap_or_default();
    let cookie = Cookie::from_request(site, None, headers);
    let mut handler = RequestHandler {
        site,
        sessions,
        request,
        ip,
        cluster_name: name,
        input: Input::parse(request.uri.query().unwrap_or_default(), &[]),
        browser_id: cookie.value.clone().unwrap_or_else(Signer::random_token),
        session: Cookie::from_request(site, Some(name), headers)
            .value
            .and_then(|id| Some((id.clone(), sessions.login(name, &id, headers)?))),
        user: None,
        page: Page::default(),
    };

    let status = match handler.run(&path, body).await {
        Ok(Some(response)) => return response,
        Ok(None) => StatusCode::OK,
        Err(PageError::Invalid(ValidationError(parameter, message))) => {
            handler.page.problem = Some((Some(parameter), message));
            StatusCode::BAD_REQUEST
        }
        Err(PageError::Failure(status, message)) => {
            handler.page.problem = Some((None, message));
            status
        }
    };

    let new_cookie = cookie.value.is_none().then(|| cookie.set(&handler.browser_id));
    (status, new_cookie, handler.render(status, &path)).into_response()
}

impl RequestHandler<'_> {
    /// Returns the ID that form tokens are bound to.
    fn token_owner(&self) -> &str {
        self.session.as_ref().map_or(&self.browser_id, |(id, _)| id)
    }

    /// Checks the request and runs its page. Returns `None` if the response is `self.page`.
    async fn run(&mut self, path: &[&str], body: Body) -> PageResult<Option<Response>> {
        let cluster = self
            .site
            .clusters
            .get(self.cluster_name)
            .ok_or_else(|| PageError::not_found("There is no cluster with this name."))?;
        let admission = self.site.port.admission(&cluster.authenticator);
        let is_post = self.request.method == Method::POST;
        let path = &path[2..];

        if let Admission::Closed(reason) = admission {
            return Err(forbidden(&format!("The console is {reason}.")));
        }
        if path.iter().any(|name| name.len() > i16::MAX as usize) {
            return Err(PageError::not_found("The name in the URL is too long."));
        }
        if is_post {
            self.read_form(cluster, path, body).await?;
        }

        match path {
            ["login" | "logout"] if !is_post || !cluster.authenticator.requires_credential() => {
                return Ok(Some(self.redirect(None)));
            }
            ["login"] => return self.log_in(cluster).await.map(Some),
            ["logout"] => {
                self.end_session();
                return Ok(Some(self.redirect(None)));
            }
            _ => {}
        }

        let may_change = admission == Admission::Full;
        let mut may_repeat = !is_post;
        loop {
            let (credential, user) = self.authenticate(cluster).await?;
            let result = self.run_page(cluster, path, may_change, credential.clone(), &user).await;

            // A broker can reject the credential later than the cache of users does, for example after a change of keys.
            let Err(PageError::Failure(StatusCode::UNAUTHORIZED, message)) = &result else { return result };
            if !cluster.authenticator.requires_credential() {
                return Err(PageError::unavailable(message));
            }
            if let (Some((_, Login::SignedOn(grant))), Some(Credential::Token(token))) =
                (&self.session, &credential)
            {
                grant.handle_rejection(token);
            }
            cluster.authenticator.forget(&user);
            if !std::mem::take(&mut may_repeat) {
                return result;
            }
            self.page = Page::default();
        }
    }

    /// A token from the provider that the cluster rejects is replaced once.
    async fn authenticate(
        &mut self,
        cluster: &Cluster,
    ) -> PageResult<(Option<Credential>, Arc<AuthenticatedUser>)> {
        let mut credential = self.credential().await?;
        let mut user = cluster.authenticator.authenticate(credential.as_ref(), self.ip).await;

        if let (
            Err(AuthError::InvalidCredential),
            Some((_, Login::SignedOn(grant))),
            Some(Credential::Token(token)),
        ) = (&user, &self.session, &credential)
        {
            grant.handle_rejection(token);
            credential = self.credential().await?;
            user = sign_on::authenticate(cluster, credential.as_ref(), self.ip).await;
        }
        Ok((credential, user.map_err(|error| self.auth_failure(cluster, error))?))
    }

    async fn credential(&self) -> PageResult<Option<Credential>> {
        let Some((_, login)) = &self.session else {
            return Ok(Credential::from_headers(&self.request.headers)
                .filter(|_| self.request.method != Method::POST));
        };
        login.credential().await.map_err(|ProviderDown| {
            PageError::unavailable(
                "Your token has expired, and the identity provider cannot be reached. Try again later.",
            )
        })
    }

    async fn run_page(
        &mut self,
        cluster: &Cluster,
        path: &[&str],
        may_change: bool,
        credential: Option<Credential>,
        user: &AuthenticatedUser,
    ) -> PageResult<Option<Response>> {
        let is_post = self.request.method == Method::POST;
        let _slot = cluster.requests.try_take(&user.caller).ok_or_else(|| {
            PageError::Failure(
                StatusCode::SERVICE_UNAVAILABLE,
                "Too many requests are waiting for this cluster. Try again in a moment.".to_owned(),
            )
        })?;
        self.user = self.session.as_ref().map(|_| user.name.clone());
        self.show_change_notice();

        let registry = cluster.registry.as_ref().map(|registry| match registry.auth {
            RegistryAuth::Caller => {
                let mut extensions = Extensions::new();
                extensions.insert(Peer(self.ip));
                registry.client.as_caller(credential.as_ref().map(Credential::authorization), extensions)
            }
            RegistryAuth::Configured | RegistryAuth::Anonymous => registry.client.clone(),
        });
        let context = RequestContext {
            base: &self.site.base,
            cluster_name: self.cluster_name,
            cluster,
            path,
            input: &self.input,
            admin: &user.admin,
            registry,
            connect: cluster
                .connect
                .as_ref()
                .map(|api| api.clone().with_login(credential.clone().map(ClientLogin::Fixed))),
            user: &user.name,
            caller: &user.caller,
            ip: self.ip,
            cache_key: self.site.cache_key(cluster, credential.as_ref(), self.ip),
            may_change,
            is_post,
        };
        let result = match is_post {
            true => {
                let mut effect = self.sessions.submissions.lock(self.submission_key()).await;
                match &*effect {
                    Effect::None => *effect = Effect::Unknown,
                    Effect::Unknown => {
                        return Err(PageError::Failure(StatusCode::CONFLICT, REPEATED.to_owned()));
                    }
                    Effect::Changed(target) => {
                        return Ok(Some(Redirect::to(target.as_str()).into_response()));
                    }
                }
                let result = paths::route(&context, &mut self.page).await;
                *effect = self.effect_of(&result);
                result
            }
            false => paths::route(&context, &mut self.page).await,
        };

        if is_post && let Ok(Outcome::Changed(_, outcome)) | Err(PageError::Failure(_, outcome)) = &result {
            cluster.snapshots.clear();
            let principal = format!("User:{}", user.name);
            let path = self.request.uri.path();
            tracing::info!(target: "klamm::audit", principal, host = %self.ip, path, outcome, "console");
        }
        if let Ok(Outcome::Export(file, _)) = &result {
            let principal = format!("User:{}", user.name);
            tracing::info!(target: "klamm::audit", principal, host = %self.ip, file, "console export");
        }
        Ok(self.response_for(result?))
    }

    /// Returns `None` if the response is `self.page`.
    fn response_for(&self, outcome: Outcome) -> Option<Response> {
        match outcome {
            Outcome::Page => None,
            Outcome::Changed(target, description) => {
                Some(Redirect::to(self.with_notice(target, &description).as_str()).into_response())
            }
            Outcome::Download(file, bytes) => {
                Some((attachment(&file), axum::Extension(klamm_http::HoldsSlot), bytes).into_response())
            }
            Outcome::Export(file, body) => {
                let media_type =
                    if file.ends_with(".csv") { "text/csv; charset=utf-8" } else { "application/jsonl" };
                // nginx would otherwise copy the export to its disk.
                let headers = [("content-type", media_type), ("x-accel-buffering", "no")];
                let send_time = axum::Extension(klamm_http::SendTime(EXPORT_TIME_MAX));
                Some((attachment(&file), headers, send_time, body).into_response())
            }
        }
    }

    /// Returns a keyed hash, because the fields may include a password.
    fn submission_key(&self) -> String {
        let fields = self.input.iter().flat_map(|(name, value)| [name, value]);
        self.site.signer.sign(&Vec::from_iter([self.request.uri.path()].into_iter().chain(fields)))
    }

    fn effect_of(&self, result: &PageResult<Outcome>) -> Effect {
        match result {
            Ok(Outcome::Changed(target, description)) => {
                let notice = format!(
                    "The form was submitted again, which changed nothing. The first time: {description}"
                );
                Effect::Changed(self.with_notice(target.clone(), &notice))
            }
            Err(PageError::Failure(status, _)) if status.is_server_error() => Effect::Unknown,
            _ => Effect::None,
        }
    }

    fn with_notice(&self, target: Link, description: &str) -> Link {
        let notice = truncate(description, NOTICE_BYTES_MAX);
        target.with("done", &notice).with("proof", self.sign_notice(&notice))
    }

    /// Shows the description of the change that has redirected the browser to this page.
    fn show_change_notice(&mut self) {
        if let Some(notice) = self.input.raw("done")
            && self.sign_notice(notice) == self.input.raw_or_empty("proof")
        {
            self.page.note(Tone::Good, notice);
        }
    }

    /// A notice travels in the URL. Without a signature, any link could make the console show its own text.
    fn sign_notice(&self, notice: &str) -> String {
        self.site.signer.sign(&[&self.browser_id, notice])
    }

    async fn read_form(&mut self, cluster: &Cluster, path: &[&str], body: Body) -> Result<(), PageError> {
        if !self.site.port.is_same_origin(&self.request.headers) {
            return Err(forbidden(
                "No change was made because this form was submitted from another site. If you use a \
                 proxy, add its host name to klamm.http.hosts.",
            ));
        }
        // An old tab has an expired token, and its user must still be able to end the session.
        if path == ["logout"] {
            return Ok(());
        }
        let is_login = path == ["login"];
        if !is_login && self.session.is_none() && cluster.authenticator.requires_credential() {
            return Err(self.auth_failure(cluster, AuthError::MissingCredential));
        }

        let form = axum::body::to_bytes(body, if is_login { LOGIN_BYTES_MAX } else { FORM_BYTES_MAX }).await;
        let form = form.map_err(|_| {
            let message = match is_login {
                true => "The login form is larger than 16 KiB.",
                false => "The form is larger than 2 MiB. Use klamm produce to send larger records.",
            };
            PageError::Failure(StatusCode::PAYLOAD_TOO_LARGE, message.to_owned())
        })?;
        self.input = Input::parse(self.request.uri.query().unwrap_or_default(), &form);

        // A link from another site arrives without the session cookie, so the token of a login form is always
        // bound to the browser ID.
        match self.sessions.is_valid_token(
            if is_login { &self.browser_id } else { self.token_owner() },
            self.input.raw_or_empty("token"),
        ) {
            true => Ok(()),
            false => Err(forbidden(
                "No change was made because this form has expired. Go back, reload the page, and \
                 submit it again.",
            )),
        }
    }

    async fn log_in(&mut self, cluster: &Cluster) -> Result<Response, PageError> {
        let secret = self.input.raw_or_empty("password");
        let credential = match cluster.authenticator.requires_token() {
            true => Credential::Token(secret.trim().to_owned()),
            false => {
                Credential::Password(self.input.raw_or_empty("username").trim().to_owned(), secret.to_owned())
            }
        };
        self.end_session();
        cluster
            .authenticator
            .authenticate_anew(&credential, self.ip)
            .await
            .map_err(|error| self.auth_failure(cluster, error))?;
        let cookie = Cookie::from_request(self.site, Some(self.cluster_name), &self.request.headers)
            .set(&self.sessions.create(self.cluster_name, Login::Entered(credential)));
        Ok((cookie, self.redirect(self.input.text("next"))).into_response())
    }

    fn end_session(&mut self) {
        if let Some((id, _)) = self.session.take() {
            self.sessions.end(self.cluster_name, &id);
        }
    }

    fn redirect(&self, next: Option<&str>) -> Response {
        let base = &self.site.base;
        Redirect::to(next.map_or(base.link(["c", self.cluster_name]), |next| base.parse_link(next)).as_str())
            .into_response()
    }

    /// Converts an authentication error into a failure. Adds the login form to the page, unless the cluster
    /// is unreachable.
    fn auth_failure(&mut self, cluster: &Cluster, error: AuthError) -> PageError {
        let message = match error {
            AuthError::Unreachable(error) => {
                return PageError::Failure(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("The cluster cannot be reached: {error}"),
                );
            }
            AuthError::MissingCredential if self.request.method == Method::POST => {
                "No change was made because your session has expired."
            }
            AuthError::MissingCredential => "",
            AuthError::InvalidCredential => "The cluster rejected these credentials.",
        };
        self.end_session();

        let base = &self.site.base;
        let next = base.parse_link(
            self.input
                .text("next")
                .or(self.request.uri.path_and_query().map(|target| target.as_str()))
                .unwrap_or_default(),
        );
        let form = Form::change(base.link(["c", self.cluster_name, "login"]), "Log in")
            .hidden("next", next.as_str());
        self.page.title = format!("Log in to {}", self.cluster_name);
        if self.site.offers_sign_on(cluster) {
            self.page.text(sign_on::start_link(base, &next).named("Log in with single sign-on"));
        }
        self.page.text("Use the same credentials as in a Kafka client. The same ACLs apply.");
        self.page.form(match cluster.authenticator.requires_token() {
            true => form.password("password", "OAuth token", "off"),
            false => form.text("username", "Username").password("password", "Password", "current-password"),
        });
        if self.request.headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site") {
            self.page.text(cells!["Already logged in?", next.named("Continue")]);
        }
        PageError::Failure(StatusCode::UNAUTHORIZED, message.to_owned())
    }

    fn render(&mut self, status: StatusCode, path: &[&str]) -> Response {
        let cluster = self.site.clusters.get(self.cluster_name);
        let token = self.sessions.token(self.token_owner());

        let page = &mut self.page;
        page.problem.take_if(|(_, message)| message.is_empty());
        page.is_live &= self.request.method != Method::POST;
        if page.title.is_empty() {
            status.canonical_reason().unwrap_or_default().clone_into(&mut page.title);
        }
        if status == StatusCode::SERVICE_UNAVAILABLE
            && let Some(since) = cluster.and_then(|cluster| Some(cluster.lag.get().missing.get("cluster")?.0))
        {
            page.text(cells!["The cluster has been unreachable since", Cell::Time(since)]);
        }

        if self.input.wants_json() {
            let challenge = (status == StatusCode::UNAUTHORIZED)
                .then_some([(header::WWW_AUTHENTICATE, "Basic realm=\"Kafka\"")]);
            return (challenge, [(header::CONTENT_TYPE, "application/json")], json::render(page))
                .into_response();
        }

        let cluster = cluster
            .filter(|cluster| {
                self.site.closed_reason_for(cluster).is_none() && status != StatusCode::UNAUTHORIZED
            })
            .map(|_| self.cluster_name);
        Html(html::render(
            page,
            &Frame {
                base: &self.site.base,
                path,
                cluster,
                user: self.user.as_deref(),
                token: &token,
                input: &self.input,
            },
        ))
        .into_response()
    }
}
