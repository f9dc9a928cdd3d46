//! Reads the files that a configuration refers to.

use std::io::Read;
use std::path::Path;

/// Reads a whole file. It reads until EOF because a pipe has no length. The size limit guards
/// against devices such as `/dev/zero`.
pub fn read_limited(path: &Path) -> std::io::Result<Vec<u8>> {
    const BYTES_MAX: u64 = 8 << 20;
    let mut bytes = Vec::new();
    match std::fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 {
        ..=BYTES_MAX => Ok(bytes),
        _ => Err(std::io::Error::other(format!("the file is larger than {BYTES_MAX} bytes"))),
    }
}
