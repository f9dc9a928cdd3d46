//! The parts of the mirror that `klamm-backup` shares. A backup is a copy whose batches pass through a store.

pub use crate::batches::{batches, stamp_of};
pub use crate::clusters::{check_is_klamm, has_other_schema_ids, read_schemas};
pub use crate::features::{feature_levels, missing_levels};
pub use crate::group_settings::hides_groups;
pub use crate::groups::{Group, Snapshot};
pub use crate::layout::Topic;
pub use crate::ledger::{Event, Ledger, Span, Uncommitted};
pub use crate::links::{in_state, probe_leaders, set_link, wait_for_leaders};
pub use crate::notes::RETENTION_KEYS;
pub use crate::quiet::{Doubt, while_quiet};
pub use crate::rewrite::{Position, RewriteError, Rewriter, Rewritten, fill_with_markers};
pub use crate::schemas::{CONFLICT_ADVICE, OTHER_IDS, SchemaIds};
pub use crate::settings::{INHERITED_KEYS, translate, with_current_names};
