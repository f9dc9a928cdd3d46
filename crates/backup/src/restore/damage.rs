//! Keeps track of the objects that turn out to be missing or changed. Each costs only its own offsets.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use klamm_client::TopicPartition;

use crate::error::BackupError;
use crate::keys::Tag;
use crate::manifest::{Object, TopicBackup};
use crate::plan::{Hole, Loss};
use crate::repository::Repository;

pub(super) struct Damage {
    is_accepted: bool,
    /// Describes the loss for each damaged object.
    losses: RefCell<BTreeMap<Tag, String>>,
}

impl Damage {
    pub(super) fn new(is_accepted: bool) -> Self {
        Self { is_accepted, losses: RefCell::default() }
    }

    pub(super) fn losses(&self) -> Vec<String> {
        self.losses.borrow().values().cloned().collect()
    }

    /// Reads an object. Returns `None` if it is damaged, and the operator accepts that.
    pub(super) async fn read(
        &self,
        repository: &Repository,
        topic: &TopicBackup,
        name: &TopicPartition,
        object: &Object,
    ) -> Result<Option<Bytes>, BackupError> {
        if self.losses.borrow().contains_key(&object.tag) {
            return Ok(None);
        }

        let loss = match repository.object(name, object).await {
            Err(error @ (BackupError::Missing { .. } | BackupError::Changed { .. })) => {
                Loss::of_object(&name.topic, topic, name.partition as usize, &hole_of(object, &error))
            }
            outcome => return outcome.map(Some),
        };
        if !self.is_accepted {
            return Err(BackupError::Refused(loss.refusal()));
        }
        // A run that continues this one will not read the object again.
        tracing::warn!("{}", loss.text);
        self.losses.borrow_mut().insert(object.tag, loss.text);
        Ok(None)
    }
}

pub(super) fn hole_of(object: &Object, error: &BackupError) -> Hole {
    Hole { offsets: object.start..object.end, cause: error.to_string() }
}
