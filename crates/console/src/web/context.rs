//! The context of one authenticated request, and the ways in which a page handler can end.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use bytes::Bytes;
use klamm_admin::connect::ConnectApi;
use klamm_client::{Admin, Class, Error, ErrorCode};
use klamm_registry::{RegistryClient, RegistryError};

use crate::page::input::{Input, ValidationError};
use crate::page::link::{Base, Link};
use crate::page::model::{Block, Cell, Label, Page, Table};
use crate::site::Cluster;
use crate::snapshot::rows::ClusterSnapshot;
use crate::snapshot::visibility::is_authorization_error;

const ROWS_MAX: usize = 100;
/// How long to wait for a change to become visible. Brokers learn of a change shortly after the controller
/// has responded.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct RequestContext<'a> {
    pub(super) base: &'a Base,
    pub(super) cluster_name: &'a str,
    pub(super) cluster: &'a Cluster,
    /// The path segments after the cluster name.
    pub(super) path: &'a [&'a str],
    pub(super) input: &'a Input,
    pub(super) admin: &'a Admin,
    pub(super) registry: Option<RegistryClient>,
    /// The Connect worker, with the user's credentials.
    pub(super) connect: Option<ConnectApi>,
    pub(super) user: &'a str,
    /// The key under which the user's requests count towards the concurrency limits.
    pub(super) caller: &'a str,
    pub(super) ip: IpAddr,
    /// The key of the user's entries in the caches.
    pub(super) cache_key: String,
    pub(super) may_change: bool,
    /// Whether this is a POST whose origin and form token have been verified. Nothing may be changed
    /// otherwise.
    pub(super) is_post: bool,
}

/// The response of a handler that has succeeded.
pub(super) enum Outcome {
    /// The page that the handler has built.
    Page,
    /// A change was made. Holds the page to redirect to and a description of the change.
    Changed(Link, String),
    /// A file name and the file's content.
    Download(String, Bytes),
    /// A file name and records that are still being written.
    Export(String, Body),
}

/// The reason why a handler has failed. The part of the page that was already built is still shown.
pub(super) enum PageError {
    Invalid(ValidationError),
    Failure(StatusCode, String),
}

pub(super) type PageResult<T = ()> = Result<T, PageError>;

impl From<ValidationError> for PageError {
    fn from(error: ValidationError) -> Self {
        Self::Invalid(error)
    }
}

impl From<Error> for PageError {
    fn from(error: Error) -> Self {
        let (status, summary) = match error.code() {
            _ if is_authorization_error(&error) => {
                (StatusCode::FORBIDDEN, "You are not authorized to do this")
            }
            Some(
                ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
                | ErrorCode::GROUP_ID_NOT_FOUND
                | ErrorCode::OFFSET_OUT_OF_RANGE,
            ) => (StatusCode::NOT_FOUND, "Not found"),
            _ if matches!(error, Error::Unsupported { .. }) => {
                (StatusCode::NOT_IMPLEMENTED, "The cluster is too old to support this")
            }
            _ if matches!(error.root_cause(), Error::NotLetIn { .. }) => {
                (StatusCode::UNAUTHORIZED, "The connection to a broker was refused; reload the page")
            }
            _ if error.class() == Class::Retriable => {
                (StatusCode::SERVICE_UNAVAILABLE, "The cluster is temporarily unavailable")
            }
            _ => (StatusCode::BAD_REQUEST, "The cluster rejected the request"),
        };
        Self::Failure(status, format!("{summary}: {error}"))
    }
}

impl From<RegistryError> for PageError {
    fn from(error: RegistryError) -> Self {
        let status = match error.code().map(|code| if code < 1_000 { code } else { code / 100 }) {
            Some(401 | 403) => StatusCode::FORBIDDEN,
            Some(404) => StatusCode::NOT_FOUND,
            Some(400..500) => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::Failure(status, error.to_string())
    }
}

impl PageError {
    pub(super) fn not_found(message: impl Into<String>) -> Self {
        Self::Failure(StatusCode::NOT_FOUND, message.into())
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::Failure(StatusCode::SERVICE_UNAVAILABLE, message.into())
    }

    /// Turns a 400 error into a validation error, so that it is shown next to the field `parameter`.
    pub(super) fn for_field(parameter: &'static str, error: impl Into<Self>) -> Self {
        match error.into() {
            Self::Failure(StatusCode::BAD_REQUEST, message) => {
                Self::Invalid(ValidationError(parameter, message))
            }
            other => other,
        }
    }
}

impl RequestContext<'_> {
    pub(super) fn link(&self, path: &[&str]) -> Link {
        self.base.link(["c", self.cluster_name].into_iter().chain(path.iter().copied()))
    }

    pub(super) fn self_link(&self) -> Link {
        self.link(self.path)
    }

    /// Returns a link to this page with its current parameters, except those in `without`.
    pub(super) fn self_link_with_params(&self, without: &[&str]) -> Link {
        self.with_params(self.self_link(), without)
    }

    pub(super) fn with_params(&self, link: Link, without: &[&str]) -> Link {
        let kept = self.input.iter().filter(|(name, value)| {
            !value.is_empty()
                && !without.contains(name)
                && !["token", "once", "shown", "offsets", "done", "proof"].contains(name)
        });
        kept.fold(link, |link, (name, value)| link.with(name, value))
    }

    pub(super) async fn snapshot(&self) -> Result<Arc<ClusterSnapshot>, Error> {
        cached_snapshot(self.cluster, &self.cache_key, self.admin).await
    }

    /// Adds links to pages that make changes, unless the console is read-only.
    pub(super) fn add_change_actions(&self, page: &mut Page, actions: Vec<(&'static str, Link)>) {
        if self.may_change {
            let links = actions.into_iter().map(|(text, link)| (Label::new(text), link));
            page.add(Block::Actions(links.collect()));
        }
    }

    /// Ends a preview with the button that applies it, and returns whether the user has chosen that button.
    ///
    /// The button submits the page's own form, with `hidden`. This fails if a field or `state` differs from the preview's.
    pub(super) fn confirm(
        &self,
        page: &mut Page,
        button: impl Into<String>,
        state: &impl std::fmt::Debug,
        hidden: Option<(&'static str, String)>,
    ) -> Result<bool, PageError> {
        let shown = digest(&(state, page.preview_form(self.input, hidden)));
        page.add(Block::Confirmation { button: button.into(), shown: shown.clone() });
        self.is_confirmed(&shown)
    }

    /// Returns whether the request asks for the change, rather than for its preview.
    pub(super) fn is_confirming(&self) -> bool {
        self.is_post && self.input.raw("shown").is_some()
    }

    /// Returns whether the user has confirmed a preview. Fails if `state` differs from the state that the
    /// preview recorded in its `shown` field.
    pub(super) fn is_confirmed(&self, state: &str) -> Result<bool, PageError> {
        match self.input.raw("shown").filter(|_| self.is_post) {
            Some(shown) if shown != state => Err(PageError::Failure(
                StatusCode::CONFLICT,
                "No change was made because a field or the state has changed since the preview. Review it \
                 and try again."
                    .to_owned(),
            )),
            shown => Ok(shown.is_some()),
        }
    }

    /// Returns a predicate that matches text against the search parameter `q`.
    pub(super) fn search_filter(&self) -> impl Fn(&str) -> bool + use<> {
        let pattern = self.input.text("q").map(|query| {
            regex::RegexBuilder::new(&regex::escape(query)).case_insensitive(true).size_limit(1 << 20).build()
        });
        move |text| {
            pattern.as_ref().is_none_or(|result| result.as_ref().is_ok_and(|regex| regex.is_match(text)))
        }
    }

    /// Returns one page of a table, with up to `ROWS_MAX` rows. The page number comes from the parameter that
    /// has the table's name.
    pub(super) fn paginate<T>(
        &self,
        name: &'static str,
        columns: &[Label],
        items: &[T],
        row: impl FnMut(&T) -> Vec<Cell>,
    ) -> Result<Table, PageError> {
        let last = items.len().div_ceil(ROWS_MAX).max(1);
        let number = self.input.number(name, 1..=1_000_000)?.map_or(1, |page| last.min(page as usize));
        let before = (number - 1) * ROWS_MAX;
        let link_to_page =
            |to| (1..=last).contains(&to).then(|| self.self_link_with_params(&[name]).with(name, to));
        Ok(Table {
            pagination: (last > 1).then(|| (before, items.len(), [number - 1, number + 1].map(link_to_page))),
            ..Table::new(name, columns, items[before..].iter().take(ROWS_MAX).map(row))
        })
    }
}

pub(super) async fn cached_snapshot(
    cluster: &Cluster,
    key: &str,
    admin: &Admin,
) -> Result<Arc<ClusterSnapshot>, Error> {
    cluster
        .snapshots
        .get(key, Box::pin(ClusterSnapshot::fetch(admin.clone(), cluster.lag.get(), cluster.needs_filtering)))
        .await
}

/// Waits briefly for a change to become visible, so that the next page shows it.
pub(super) async fn wait_until_visible<F: Future<Output = bool>>(is_visible: impl Fn() -> F) {
    let waiting = async {
        while !is_visible().await {
            tokio::time::sleep(PROPAGATION_TIMEOUT / 100).await;
        }
    };
    let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, waiting).await;
}

/// Returns a hash of `state`, which a form uses to refer to that state.
pub(super) fn digest(state: &impl std::fmt::Debug) -> String {
    format!("{:x}", xxhash_rust::xxh3::xxh3_128(format!("{state:?}").as_bytes()))
}
