//! Decides which names a caller sees in a broker's `/metrics`.
//!
//! The rule is that of `/metrics/lag`, except that a caller without a login usually gets the totals.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::IntoResponse as _;
use axum::{Extension, Router};
use klamm_broker::http::VisibleNames;
use klamm_client::admin::Operation;
use klamm_client::{Admin, Error};
use klamm_http::{Admission, Anonymous, AuthError, Authenticator, Credential, Peer, Port};
use klamm_util::ordered::CollectOrdered;

/// What a caller without a login sees, unless `klamm.console.anonymous` allows more.
#[derive(Clone, Copy, PartialEq)]
pub enum AnonymousView {
    Everything,
    Totals,
    /// Only the probes.
    Nothing,
}

pub fn guard(router: Router, port: Port, authenticator: Authenticator, view: AnonymousView) -> Router {
    let is_public = view == AnonymousView::Everything || port.settings.anonymous >= Anonymous::Lag;
    router.layer(middleware::from_fn(move |Extension(Peer(ip)), mut request: Request, next: Next| {
        let (port, authenticator) = (port.clone(), authenticator.clone());
        async move {
            let visible = match Credential::from_headers(request.headers()) {
                _ if view == AnonymousView::Nothing && request.uri().path() == "/" => {
                    return StatusCode::NOT_FOUND.into_response();
                }
                _ if is_public || request.uri().path() != "/metrics" => Ok(VisibleNames::All),
                None if view == AnonymousView::Nothing => {
                    Err((StatusCode::UNAUTHORIZED, "log in as a user of the cluster".to_owned()))
                }
                credential => visible_names(&port, &authenticator, credential, ip).await,
            };
            match visible {
                Ok(visible) => _ = request.extensions_mut().insert(visible),
                Err((status, reason)) => {
                    return (status, [(header::WWW_AUTHENTICATE, "Basic realm=\"klamm\"")], reason + "\n")
                        .into_response();
                }
            }
            next.run(request).await
        }
    }))
}

async fn visible_names(
    port: &Port,
    authenticator: &Authenticator,
    credential: Option<Credential>,
    ip: IpAddr,
) -> Result<VisibleNames, (StatusCode, String)> {
    match (port.admission(authenticator), &credential) {
        (Admission::Closed(reason), Some(_)) => {
            return Err((StatusCode::FORBIDDEN, format!("logins are {reason}")));
        }
        (Admission::Closed(_), None) => return Ok(VisibleNames::NONE),
        _ => {}
    }

    // The metrics matter most when the cluster cannot check a login, so the caller then gets the totals.
    match authenticator.authenticate(credential.as_ref(), ip).await {
        Ok(user) => Ok(described_by(&user.admin).await.unwrap_or(VisibleNames::NONE)),
        Err(AuthError::MissingCredential | AuthError::Unreachable(_)) => Ok(VisibleNames::NONE),
        Err(error @ AuthError::InvalidCredential) => Err((StatusCode::UNAUTHORIZED, error.to_string())),
    }
}

async fn described_by(admin: &Admin) -> Result<VisibleNames, Error> {
    if admin.cluster_operations().await?.contains(&Operation::Describe) {
        return Ok(VisibleNames::All);
    }
    let groups = admin.list_groups().await?.successes().into_values().flatten();
    Ok(VisibleNames::Only {
        groups: groups.map(|group| group.group_id).collect_ordered(),
        topics: admin.list_topics().await?.into_keys().collect_ordered(),
    })
}
