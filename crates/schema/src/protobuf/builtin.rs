//! The files that serializers import without registering them: `google/protobuf`, `google/type` and `confluent`.
//!
//! They hold what is on the wire and nothing else: names, numbers and types. Each begins with a line `// file PATH`.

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

/// The options that every file has without an import.
pub(super) static STANDARD_OPTIONS: LazyLock<Pool> = LazyLock::new(|| {
    let mut pool = Pool::new();
    let file = builtin("google/protobuf/descriptor.proto").expect("descriptor.proto is built in");
    pool.add(&file, Origin::Builtin, Validation::Strict, None).expect("built-in files are valid");
    pool
});

pub(super) fn builtin(path: &str) -> Option<File> {
    files(BUNDLES).find(|file| file.0 == path).map(|file| parse(file.1).expect("built-in files are valid"))
}

pub(super) fn is_builtin(path: &str) -> bool {
    ["google/", "confluent/"].iter().any(|folder| path.starts_with(folder))
        && files(BUNDLES).any(|file| file.0 == path)
}

/// No reference takes the place of such a file: the JSON form of its messages counts on their fields.
pub(super) fn is_well_known(path: &str) -> bool {
    files(&BUNDLES[..1]).any(|file| file.0 == path)
}

/// Paths and texts.
fn files(bundles: &[&'static str]) -> impl Iterator<Item = (&'static str, &'static str)> {
    bundles.iter().flat_map(|bundle| bundle.split("// file ")).filter_map(|file| file.split_once('\n'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Schema, SchemaType};

    #[test]
    fn each_is_valid_alone_and_beside_all_others() {
        let error = |text| Schema::parse(SchemaType::Protobuf, text, &[], Validation::Strict).err();
        for (path, text) in files(BUNDLES) {
            assert_eq!(error(text), None, "{path}");
        }
        let imports: String = files(BUNDLES).map(|file| format!("import \"{}\";", file.0)).collect();
        assert_eq!(error(&imports), None);
    }
}
