//! The `quorum-state` file, which records the latest leader of the metadata log that this node knows of.
//!
//! The file is stored next to the log and contains one flat JSON object. Version 0 is for a static quorum and
//! lists its voters, and version 1 is for a dynamic quorum. The whole file is written durably before anything
//! that belongs to the epoch it names.

use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Uuid};
use serde_json::Value;

/// The file's name.
pub const QUORUM_STATE: &str = "quorum-state";

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumState {
    /// The leader, or -1 if none is known.
    pub leader: NodeId,
    /// The latest epoch.
    pub epoch: LeaderEpoch,
    /// The node that this node voted for in that epoch, or -1 if it has not voted.
    pub voted: NodeId,
    /// The fields that depend on the file's version.
    pub format: QuorumStateFormat,
}

/// The version-specific part of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumStateFormat {
    /// `data_version` 0.
    Static {
        /// The cluster's ID, which Kafka leaves empty.
        cluster_id: String,
        /// An offset, which Kafka leaves at 0.
        applied_offset: i64,
        /// The voters.
        voters: Vec<NodeId>,
    },
    /// `data_version` 1.
    Dynamic {
        /// The directory ID of the voter in `voted`.
        voted_directory: DirectoryId,
    },
}

/// The reason that the file cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuorumStateError {
    /// The file is not JSON.
    #[error("quorum-state is malformed: {0}")]
    Malformed(String),
    /// A field is missing or has the wrong type.
    #[error("quorum-state has no valid {0}")]
    Field(&'static str),
    /// The file has an unknown version.
    #[error("quorum-state has data_version {0}, which this build does not support")]
    UnknownVersion(i64),
}

impl QuorumState {
    /// Encodes the contents of the file.
    #[must_use]
    pub fn encode(&self) -> String {
        let Self { leader, epoch, voted, .. } = self;
        match &self.format {
            QuorumStateFormat::Static { cluster_id, applied_offset, voters } => {
                let voters: Vec<String> =
                    voters.iter().map(|voter| format!("{{\"voterId\":{voter}}}")).collect();
                let cluster_id = Value::from(&**cluster_id);
                format!(
                    "{{\"clusterId\":{cluster_id},\"leaderId\":{leader},\"leaderEpoch\":{epoch},\
                     \"votedId\":{voted},\"appliedOffset\":{applied_offset},\
                     \"currentVoters\":[{}],\"data_version\":0}}",
                    voters.join(",")
                )
            }
            QuorumStateFormat::Dynamic { voted_directory } => format!(
                "{{\"leaderId\":{leader},\"leaderEpoch\":{epoch},\"votedId\":{voted},\
                 \"votedDirectoryId\":\"{voted_directory}\",\"data_version\":1}}"
            ),
        }
    }

    /// Parses the contents of the file.
    ///
    /// # Errors
    /// Returns a [`QuorumStateError`] if the text is not in the format that Kafka writes.
    pub fn parse(text: &str) -> Result<Self, QuorumStateError> {
        let fields: Value =
            serde_json::from_str(text).map_err(|error| QuorumStateError::Malformed(error.to_string()))?;
        let number = |name| fields[name].as_i64().ok_or(QuorumStateError::Field(name));
        let text = |name| fields[name].as_str().ok_or(QuorumStateError::Field(name));
        let id = |name| i32::try_from(number(name)?).map_err(|_| QuorumStateError::Field(name));

        let format = match number("data_version")? {
            0 => QuorumStateFormat::Static {
                cluster_id: text("clusterId").unwrap_or_default().to_owned(),
                applied_offset: number("appliedOffset").unwrap_or_default(),
                voters: (fields["currentVoters"].as_array())
                    .and_then(|voters| voters.iter().map(voter).collect())
                    .ok_or(QuorumStateError::Field("currentVoters"))?,
            },
            1 => QuorumStateFormat::Dynamic {
                voted_directory: Uuid::parse(text("votedDirectoryId")?)
                    .map(DirectoryId)
                    .map_err(|_| QuorumStateError::Field("votedDirectoryId"))?,
            },
            other => return Err(QuorumStateError::UnknownVersion(other)),
        };

        Ok(Self {
            leader: NodeId(id("leaderId")?),
            epoch: LeaderEpoch(id("leaderEpoch")?),
            voted: NodeId(id("votedId")?),
            format,
        })
    }
}

fn voter(fields: &Value) -> Option<NodeId> {
    fields["voterId"].as_i64()?.try_into().ok().map(NodeId)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// These files were written by Kafka 4.3.1.
    const STATIC: &str = r#"{"clusterId":"","leaderId":1,"leaderEpoch":1,"votedId":-1,"appliedOffset":0,"currentVoters":[{"voterId":1}],"data_version":0}"#;
    const DYNAMIC: &str = r#"{"leaderId":1,"leaderEpoch":3,"votedId":-1,"votedDirectoryId":"AAAAAAAAAAAAAAAAAAAAAA","data_version":1}"#;

    #[test]
    fn files_written_by_kafka_round_trip() {
        for text in [STATIC, DYNAMIC] {
            assert_eq!(QuorumState::parse(text).unwrap().encode(), text);
        }
        let state = QuorumState::parse(DYNAMIC).unwrap();
        assert_eq!((state.leader, state.epoch, state.voted), (NodeId(1), LeaderEpoch(3), NodeId(-1)));
    }

    #[test]
    fn malformed_files_are_rejected() {
        for text in ["", "{}", "[]", "{\"data_version\":2}", &DYNAMIC[..40], &format!("{DYNAMIC}x")] {
            assert!(QuorumState::parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in ".*") {
            let _ = QuorumState::parse(&text);
            let _ = QuorumState::parse(&format!("{{{text}"));
        }
    }
}
