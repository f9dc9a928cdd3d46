//! The context of one authenticated request, and the ways in which a page handler can end.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use klamm_client::{Admin, Class, Error, ErrorCode};
use klamm_registry::{RegistryError, Remote};

use crate::page::input::{Input, Mistake};
use crate::page::link::Link;
use crate::page::model::{Block, Cell, Page, Table};
use crate::site::Cluster;
use crate::survey::rows::Survey;
use crate::survey::sight::is_denial;

const ROWS_MAX: usize = 100;
/// How long to wait for a change to become visible. Brokers learn of a change shortly after the controller
/// has responded.
const SETTLING: Duration = Duration::from_secs(2);

pub(super) struct Visit<'a> {
    pub(super) name: &'a str,
    pub(super) cluster: &'a Cluster,
    /// The path segments after the cluster name.
    pub(super) path: &'a [&'a str],
    pub(super) input: &'a Input,
    pub(super) admin: &'a Admin,
    pub(super) registry: Option<Remote>,
    pub(super) user: &'a str,
    /// The key under which the user takes slots.
    pub(super) caller: &'a str,
    pub(super) ip: IpAddr,
    /// The key of the user's entries in the caches.
    pub(super) key: String,
    pub(super) may_change: bool,
    /// Whether this is a POST whose origin and form token have been verified. Nothing may be changed
    /// otherwise.
    pub(super) is_sent: bool,
}

/// A response other than a complete page. After an error, the part of the page that was already built is
/// still shown.
pub(super) enum Stop {
    Mistake(Mistake),
    Failure(StatusCode, String),
    /// A change succeeded. Holds the page to redirect to and a description of the change.
    Done(Link, String),
    /// A file name and the file's content.
    Download(String, Bytes),
}

pub(super) type Shown = Result<(), Stop>;

impl From<Mistake> for Stop {
    fn from(mistake: Mistake) -> Self {
        Self::Mistake(mistake)
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        let (status, gist) = match error.code() {
            _ if is_denial(&error) => (StatusCode::FORBIDDEN, "You are not authorized to do this"),
            Some(
                ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
                | ErrorCode::GROUP_ID_NOT_FOUND
                | ErrorCode::OFFSET_OUT_OF_RANGE,
            ) => (StatusCode::NOT_FOUND, "Not found"),
            _ if matches!(error, Error::Unsupported { .. }) => {
                (StatusCode::NOT_IMPLEMENTED, "The cluster is too old to support this")
            }
            _ if error.class() == Class::Retriable => {
                (StatusCode::SERVICE_UNAVAILABLE, "The cluster is temporarily unavailable")
            }
            _ => (StatusCode::BAD_REQUEST, "The cluster rejected the request"),
        };
        Self::Failure(status, format!("{gist}: {error}"))
    }
}

impl From<RegistryError> for Stop {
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

impl Stop {
    pub(super) fn not_found(words: impl Into<String>) -> Self {
        Self::Failure(StatusCode::NOT_FOUND, words.into())
    }

    /// Turns a 400 error into a validation error, so that it is shown next to the field `parameter`.
    pub(super) fn blame(parameter: &'static str, error: impl Into<Self>) -> Self {
        match error.into() {
            Self::Failure(StatusCode::BAD_REQUEST, why) => Self::Mistake(Mistake(parameter, why)),
            other => other,
        }
    }
}

impl Visit<'_> {
    pub(super) fn link(&self, path: &[&str]) -> Link {
        Link::to(["c", self.name].into_iter().chain(path.iter().copied()))
    }

    pub(super) fn here(&self) -> Link {
        self.link(self.path)
    }

    /// Returns a link to this page with its current parameters, except those in `without`.
    pub(super) fn again(&self, without: &[&str]) -> Link {
        let kept = self.input.iter().filter(|(name, value)| {
            !value.is_empty()
                && !without.contains(name)
                && !["token", "shown", "done", "proof"].contains(name)
        });
        kept.fold(self.here(), |link, (name, value)| link.with(name, value))
    }

    pub(super) async fn survey(&self) -> Result<Arc<Survey>, Error> {
        survey(self.cluster, &self.key, self.admin).await
    }

    /// Adds links to pages that make changes, unless the console is read-only.
    pub(super) fn offer(&self, page: &mut Page, actions: Vec<(&'static str, Link)>) {
        if self.may_change {
            page.add(Block::Actions(actions));
        }
    }

    /// Returns whether the user has confirmed a preview. Fails if `state` differs from the state that the
    /// preview recorded in its `shown` field.
    pub(super) fn confirms(&self, state: &str) -> Result<bool, Stop> {
        match self.input.given("shown").filter(|_| self.is_sent) {
            Some(shown) if shown != state => Err(Stop::Failure(
                StatusCode::CONFLICT,
                "No change was made because the state has changed since the preview. Review it and \
                 try again."
                    .to_owned(),
            )),
            shown => Ok(shown.is_some()),
        }
    }

    /// Returns a predicate that matches text against the search parameter `q`.
    pub(super) fn finder(&self) -> impl Fn(&str) -> bool + use<> {
        let wanted = self.input.text("q").map(|it| {
            regex::RegexBuilder::new(&regex::escape(it)).case_insensitive(true).size_limit(1 << 20).build()
        });
        move |text| wanted.as_ref().is_none_or(|it| it.as_ref().is_ok_and(|it| it.is_match(text)))
    }

    /// Returns one page of a table, with up to `ROWS_MAX` rows. The page number comes from the parameter that
    /// has the table's name.
    pub(super) fn paged<T>(
        &self,
        name: &'static str,
        columns: &[&'static str],
        all: &[T],
        row: impl FnMut(&T) -> Vec<Cell>,
    ) -> Result<Table, Stop> {
        let last = all.len().div_ceil(ROWS_MAX).max(1);
        let number = self.input.number(name, 1..=1_000_000)?.map_or(1, |it| last.min(it as usize));
        let before = (number - 1) * ROWS_MAX;
        let way = |to| (1..=last).contains(&to).then(|| self.again(&[name]).with(name, to));
        Ok(Table {
            part: (last > 1).then(|| (before, all.len(), [number - 1, number + 1].map(way))),
            ..Table::new(name, columns, all[before..].iter().take(ROWS_MAX).map(row))
        })
    }
}

pub(super) async fn survey(cluster: &Cluster, key: &str, admin: &Admin) -> Result<Arc<Survey>, Error> {
    cluster.surveys.get(key, Box::pin(Survey::of(admin.clone(), cluster.lag.get(), cluster.is_cut))).await
}

/// Waits briefly for a change to become visible, so that the next page shows it.
pub(super) async fn settle<F: Future<Output = bool>>(shows: impl Fn() -> F) {
    let waiting = async {
        while !shows().await {
            tokio::time::sleep(SETTLING / 100).await;
        }
    };
    let _ = tokio::time::timeout(SETTLING, waiting).await;
}

/// Returns a hash of `state`, which a form uses to refer to that state.
pub(super) fn digest(state: &impl std::fmt::Debug) -> String {
    format!("{:x}", xxhash_rust::xxh3::xxh3_128(format!("{state:?}").as_bytes()))
}
