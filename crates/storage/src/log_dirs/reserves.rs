//! The reserve files that log directories keep for when their disk is full (docs/adr/0010-full-disk.md).
//!
//! Operations that free disk space draw on [`DirState::reserve`](crate::log_dir::DirState). Startup and
//! shutdown may use the whole reserve, because nothing is appended then.

use std::sync::Arc;

use klamm_log::Reserve;

use super::LogDirs;

impl LogDirs {
    /// Returns the reserve that the metadata log uses on a full disk.
    pub fn metadata_reserve(&self) -> Arc<Reserve> {
        self.metadata.reserve.clone()
    }

    /// Releases the reserves on full disks, so that startup or shutdown has space to work with.
    pub fn release_reserves_if_low(&self) {
        self.reserves().for_each(Reserve::release_if_low);
    }

    /// Refills the reserves as far as disk space allows.
    pub fn fill_reserves(&self) {
        self.reserves().for_each(Reserve::fill);
    }

    /// Returns true if every reserve is at its full size.
    pub fn are_reserves_filled(&self) -> bool {
        self.reserves().all(Reserve::is_filled)
    }

    fn reserves(&self) -> impl Iterator<Item = &Reserve> {
        let online = self.dirs.iter().filter(|dir| !dir.state.is_offline());
        let metadata_reserve = self.metadata.separate.iter().map(|_| &*self.metadata.reserve);
        online.map(|dir| &*dir.state.reserve).chain(metadata_reserve)
    }
}
