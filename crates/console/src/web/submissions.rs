//! Remembers the forms that were submitted recently, so that a double click or a reload makes no second change.
//!
//! Each rendering of a form has a random field. Two submissions are the same if all their fields are.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use klamm_util::sync::Poison as _;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::page::link::Link;

const SUBMISSIONS_MAX: usize = 1_000;

#[derive(Default)]
pub(super) struct Submissions(Mutex<VecDeque<(String, Arc<AsyncMutex<Effect>>)>>);

/// What the earlier requests with the same submission have done.
#[derive(Default)]
pub(super) enum Effect {
    #[default]
    None,
    /// A request was cancelled, or the cluster has not responded to it.
    Unknown,
    /// The change was made. A repeated request is redirected to this link, whose notice says so.
    Changed(Link),
}

impl Submissions {
    /// Waits until no other request handles this submission.
    pub(super) async fn lock(&self, key: String) -> OwnedMutexGuard<Effect> {
        self.entry(key).lock_owned().await
    }

    fn entry(&self, key: String) -> Arc<AsyncMutex<Effect>> {
        let mut entries = self.0.lock().ignore_poison();
        if let Some((_, effect)) = entries.iter().find(|(other, _)| *other == key) {
            return Arc::clone(effect);
        }

        let effect = Arc::default();
        entries.truncate(SUBMISSIONS_MAX - 1);
        entries.push_front((key, Arc::clone(&effect)));
        effect
    }
}
