//! The volumes that the user has mounted into the container.

use std::path::{Path, PathBuf};

use crate::sources::Sources;

/// The drop-in image declares a volume here, so the engine mounts an anonymous one unless the user supplies another.
pub(super) const IMAGE_VOLUME: &str = "/var/lib/kafka/data";
/// The number of hexadecimal digits in the name that Docker, Podman and containerd give to an anonymous volume.
const ANONYMOUS_NAME_LEN: usize = 64;

/// The container's mount table.
#[derive(Default)]
pub(super) struct Mounts(Vec<Mount>);

struct Mount {
    point: PathBuf,
    /// Whether the user may have mounted this to hold the data.
    is_volume: bool,
}

impl Mounts {
    pub(super) fn read(sources: &Sources) -> Self {
        let table = sources.read_text(Path::new("/proc/self/mountinfo")).unwrap_or_default();
        Self(table.lines().filter_map(Mount::parse).collect())
    }

    /// Returns the mount point of the user's volume that holds `path`, if one does.
    pub(super) fn volume_of(&self, path: &Path) -> Option<&Path> {
        let above = self.0.iter().filter(|mount| path.starts_with(&mount.point));
        let innermost = above.max_by_key(|mount| mount.point.as_os_str().len())?;
        innermost.is_volume.then_some(&innermost.point)
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().filter(|mount| mount.is_volume).map(|mount| &*mount.point)
    }

    pub(super) fn has_volume_at(&self, point: &str) -> bool {
        self.volume_of(Path::new(point)) == Some(Path::new(point))
    }
}

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(' ').skip(3);
        let source = fields.next()?;
        let point = fields.next()?.replace("\\040", " ");
        let is_writable = fields.next()?.starts_with("rw");

        let is_random = |name: &str| {
            name.len() == ANONYMOUS_NAME_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        let name = source.trim_end_matches("/_data").rsplit('/').next()?;
        let is_volume = match point.as_str() {
            "/" => false,
            "/tmp" => !line.contains(" - tmpfs ") && !is_random(name),
            IMAGE_VOLUME => !is_random(name),
            _ => true,
        };
        Some(Self { point: point.into(), is_volume: is_volume && is_writable })
    }
}
