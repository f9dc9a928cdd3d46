//! Converts keys and values between binary numbers and text, for `--key-format int64` and the like.

use anyhow::{Context as _, Result};
use klamm_admin::format::RecordFields;
use klamm_admin::records::{NumberType, RecordPart};

/// The parts of a record that are numbers. A null stays null.
pub(crate) struct Numbers(pub(crate) Vec<(RecordPart, NumberType)>);

impl Numbers {
    pub(crate) fn has(&self, wanted: RecordPart) -> bool {
        self.0.iter().any(|(part, _)| *part == wanted)
    }

    pub(crate) fn encode(&self, record: &mut RecordFields<'_>) -> Result<()> {
        for (part, number_type) in &self.0 {
            let Some(data) = record.part_mut(*part) else { continue };
            let text = String::from_utf8_lossy(data);
            let invalid = || {
                format!(
                    "the {} {:?} is not a valid {}",
                    part.name(),
                    format!("{text:.40}"),
                    number_type.name()
                )
            };
            *data = number_type.encode(&text).with_context(invalid)?.into();
        }
        Ok(())
    }

    pub(crate) fn decode(&self, record: &mut RecordFields<'_>) -> Result<()> {
        for (part, number_type) in &self.0 {
            let Some(data) = record.part_mut(*part) else { continue };
            let invalid = || {
                format!(
                    "the {} has {} bytes, but {} has {}",
                    part.name(),
                    data.len(),
                    number_type.name(),
                    number_type.size()
                )
            };
            *data = number_type.decode(data).with_context(invalid)?.into_bytes().into();
        }
        Ok(())
    }
}
