//! One request of somebody who is let in, and the ways in which it can end.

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
/// A broker hears of a change a moment after the controller has answered.
const SETTLING: Duration = Duration::from_secs(2);

pub(super) struct Visit<'a> {
    pub(super) name: &'a str,
    pub(super) cluster: &'a Cluster,
    /// Below the cluster.
    pub(super) path: &'a [&'a str],
    pub(super) input: &'a Input,
    pub(super) admin: &'a Admin,
    pub(super) registry: Option<Remote>,
    pub(super) user: &'a str,
    /// The name under which slots are taken.
    pub(super) caller: &'a str,
    pub(super) ip: IpAddr,
    /// Of what is kept for the visitor.
    pub(super) key: String,
    pub(super) may_change: bool,
    /// A POST whose origin and token are checked. Nothing is changed without.
    pub(super) is_sent: bool,
}

/// What is answered in place of a whole page. After a failure the page is shown as far as it has come.
pub(super) enum Stop {
    Mistake(Mistake),
    Failure(StatusCode, String),
    /// Where to go on, and the change in words.
    Done(Link, String),
    /// With the name of the file.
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
            _ if is_denial(&error) => (StatusCode::FORBIDDEN, "The cluster does not allow you this"),
            Some(
                ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
                | ErrorCode::GROUP_ID_NOT_FOUND
                | ErrorCode::OFFSET_OUT_OF_RANGE,
            ) => (StatusCode::NOT_FOUND, "This is not there"),
            _ if matches!(error, Error::Unsupported { .. }) => {
                (StatusCode::NOT_IMPLEMENTED, "This cluster is too old for it")
            }
            _ if error.class() == Class::Retriable => {
                (StatusCode::SERVICE_UNAVAILABLE, "The cluster cannot answer")
            }
            _ => (StatusCode::BAD_REQUEST, "The cluster refuses this"),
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

    /// Puts a refusal of what was typed beside its field.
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

    /// This page with its parameters, but for some.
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

    /// Links to changes, where any can be made.
    pub(super) fn offer(&self, page: &mut Page, actions: Vec<(&'static str, Link)>) {
        if self.may_change {
            page.add(Block::Actions(actions));
        }
    }

    /// Whether what a preview has shown, in its field `shown`, is confirmed and still so.
    pub(super) fn confirms(&self, state: &str) -> Result<bool, Stop> {
        match self.input.given("shown").filter(|_| self.is_sent) {
            Some(shown) if shown != state => Err(Stop::Failure(
                StatusCode::CONFLICT,
                "Nothing was done: this has changed since you looked. Look again.".to_owned(),
            )),
            shown => Ok(shown.is_some()),
        }
    }

    /// Whether a row is among those that the parameter `q` asks for.
    pub(super) fn finder(&self) -> impl Fn(&str) -> bool + use<> {
        let wanted = self.input.text("q").map(|it| {
            regex::RegexBuilder::new(&regex::escape(it)).case_insensitive(true).size_limit(1 << 20).build()
        });
        move |text| wanted.as_ref().is_none_or(|it| it.as_ref().is_ok_and(|it| it.is_match(text)))
    }

    /// The hundred rows that the parameter with the table's name asks for.
    pub(super) fn paged<T>(
        &self,
        name: &'static str,
        columns: &[&'static str],
        all: &[T],
        row: impl FnMut(&T) -> Vec<Cell>,
    ) -> Result<Table, Stop> {
        let last = all.len().div_ceil(ROWS_MAX).max(1);
        let number = self.input.number(name, 1..=1_000_000)?.map_or(1, |it| last.min(it as usize));
        let (before, way) = ((number - 1) * ROWS_MAX, |to| {
            (1..=last).contains(&to).then(|| self.again(&[name]).with(name, to))
        });
        Ok(Table {
            part: (last > 1).then(|| (before, all.len(), [number - 1, number + 1].map(way))),
            ..Table::new(name, columns, all[before..].iter().take(ROWS_MAX).map(row))
        })
    }
}

pub(super) async fn survey(cluster: &Cluster, key: &str, admin: &Admin) -> Result<Arc<Survey>, Error> {
    cluster.surveys.get(key, Box::pin(Survey::of(admin.clone(), cluster.lag.get(), cluster.is_cut))).await
}

/// Waits a moment for a change to show, so that the next page has it.
pub(super) async fn settle<F: Future<Output = bool>>(shows: impl Fn() -> F) {
    let waiting = async {
        while !shows().await {
            tokio::time::sleep(SETTLING / 100).await;
        }
    };
    let _ = tokio::time::timeout(SETTLING, waiting).await;
}

/// Stands for a state in a form.
pub(super) fn digest(state: &impl std::fmt::Debug) -> String {
    format!("{:x}", xxhash_rust::xxh3::xxh3_128(format!("{state:?}").as_bytes()))
}
