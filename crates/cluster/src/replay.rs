//! An image that follows the metadata log and handles metadata transactions (KIP-866).
//!
//! Invariant: a transaction takes effect atomically at its end record. A transaction that is aborted, or
//! still open at the end of the log, has no effect. The image from before the transaction is retained, so a
//! rollback is a pointer swap.

use klamm_protocol::ids::Offset;
use klamm_protocol::messages::metadata_records::AbortTransactionRecord;

use crate::image::MetadataImage;
use crate::record::MetadataRecord;

/// Applies the records of the metadata log to an image.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    image: MetadataImage,
    /// The image from before the open transaction, if there is one.
    before_transaction: Option<MetadataImage>,
}

impl Replay {
    /// Continues from an image, such as one loaded from a snapshot.
    #[must_use]
    pub fn from_image(image: MetadataImage) -> Self {
        Self { image, ..Self::default() }
    }

    /// Returns the image with all records applied, including those of an open transaction. The controller
    /// bases its decisions on this image.
    #[must_use]
    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Returns the image without any open transaction, which is the one that brokers may see.
    #[must_use]
    pub fn stable_image(&self) -> &MetadataImage {
        self.before_transaction.as_ref().unwrap_or(&self.image)
    }

    /// Applies one record.
    pub fn apply(&mut self, offset: Offset, record: &MetadataRecord) {
        match record {
            // A correct controller never writes a nested begin record. If one appears, the first stays in
            // effect.
            MetadataRecord::BeginTransaction(_) if self.before_transaction.is_none() => {
                self.before_transaction = Some(self.image.clone());
            }
            MetadataRecord::EndTransaction(_) => self.before_transaction = None,
            MetadataRecord::AbortTransaction(_) => {
                if let Some(before) = self.before_transaction.take() {
                    self.image = before;
                }
            }
            _ => {}
        }
        self.image.apply(offset, record);
    }

    /// Advances the offset past records that are not metadata records.
    pub fn advance_to(&mut self, next_offset: Offset) {
        self.image.advance_to(next_offset);
    }

    /// Returns whether a transaction is open.
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.before_transaction.is_some()
    }

    /// Returns the record that aborts a transaction left open by the previous leader, if there is one. A new
    /// leader must write it before any other record.
    #[must_use]
    pub fn abort_open_transaction(&self) -> Option<MetadataRecord> {
        self.is_in_transaction().then(|| {
            let reason = Some("the controller stopped before the transaction's end".into());
            AbortTransactionRecord { reason }.into()
        })
    }
}
