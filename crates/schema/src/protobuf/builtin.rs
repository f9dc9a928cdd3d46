//! The files that serializers import without registering them: `google/protobuf`, `google/type` and
//! `confluent`.
//!
//! The bundled copies contain only what affects the wire format: names, numbers and types. Each file starts
//! with the line `// file PATH`.

use super::parse::parse;
use super::pool::{Origin, Pool};
use super::syntax::File;
use crate::source::Validation;
use std::sync::LazyLock;

const BUNDLES: &[&str] = &[
    include_str!("builtin/well_known.txt"),
    include_str!("builtin/descriptor.txt"),
    include_str!("builtin/google_type.txt"),
    include_str!("builtin/confluent.txt"),
];

/// The options that every file can use without an import.
pub(super) static STANDARD_OPTIONS: LazyLock<Pool> = LazyLock::new(|| {
    let mut pool = Pool::new();
    let file = builtin("google/protobuf/descriptor.proto").expect("descriptor.proto is built in");
    pool.add(&file, Origin::Builtin, Validation::Strict, None).expect("built-in files are valid");
    pool
});

pub(super) fn builtin(path: &str) -> Option<File> {
    let (_, text) = files(BUNDLES).find(|(file_path, _)| *file_path == path)?;
    Some(parse(text).expect("built-in files are valid"))
}

pub(super) fn is_builtin(path: &str) -> bool {
    ["google/", "confluent/"].iter().any(|directory| path.starts_with(directory))
        && files(BUNDLES).any(|(file_path, _)| file_path == path)
}

/// Returns whether `path` defines well-known types. A reference cannot replace such a file, because the JSON
/// form of its messages depends on their fields.
pub(super) fn is_well_known(path: &str) -> bool {
    files(&BUNDLES[..1]).any(|(file_path, _)| file_path == path)
}

/// Returns the path and text of each file in `bundles`.
fn files(bundles: &[&'static str]) -> impl Iterator<Item = (&'static str, &'static str)> {
    bundles.iter().flat_map(|bundle| bundle.split("// file ")).filter_map(|file| file.split_once('\n'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Schema, SchemaType};

    #[test]
    fn builtin_files_are_valid_alone_and_imported_together() {
        let error = |text| Schema::parse(SchemaType::Protobuf, text, &[], Validation::Strict).err();
        for (path, text) in files(BUNDLES) {
            assert_eq!(error(text), None, "{path}");
        }
        let imports: String = files(BUNDLES).map(|(path, _)| format!("import \"{path}\";")).collect();
        assert_eq!(error(&imports), None);
    }
}
