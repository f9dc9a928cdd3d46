//! Reads a declaration from a file, and names that file in messages.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use klamm_admin::toml_file::Problems;
use klamm_util::text::decode_text;

use crate::model::Declaration;
use crate::passwords::Passwords;
use crate::plan::Plan;

/// Enough for half a million topics or ACL entries.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// A declaration, and where it came from.
pub struct DeclarationFile {
    /// The file's name in messages.
    pub name: String,
    /// Its contents.
    pub declaration: Declaration,
    directory: PathBuf,
}

/// The reason why a file cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum FileError {
    #[error("cannot read {name}: {source}")]
    Unreadable { name: String, source: io::Error },
    #[error("{name} is larger than {} MiB; divide it into several files", FILE_BYTES_MAX >> 20)]
    TooLarge { name: String },
    #[error("{name} declares nothing")]
    Empty { name: String },
    #[error("{name} cannot be applied:\n{}", problems.in_file(name))]
    Faulty { name: String, problems: Problems },
}

impl DeclarationFile {
    /// Reads a file, or standard input for `-`.
    ///
    /// # Errors
    /// Fails if it cannot be read or is faulty.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
        let mut bytes = Vec::new();
        let mut read = |input: &mut dyn io::Read| input.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes);
        let length = if is_stdin {
            read(&mut io::stdin())
        } else {
            std::fs::File::open(path).and_then(|mut file| read(&mut file))
        };

        let unreadable = |source| FileError::Unreadable { name: name.clone(), source };
        match length {
            Err(source) => Err(unreadable(source)),
            Ok(length) if length as u64 > FILE_BYTES_MAX => Err(FileError::TooLarge { name }),
            Ok(_) => match decode_text(&bytes).map_err(|error| unreadable(error.into()))?.parse() {
                // A failed export or template leaves an empty file, which every cluster would match.
                Ok(declaration) if declaration == Declaration::default() => Err(FileError::Empty { name }),
                Ok(declaration) => {
                    Ok(Self { name, declaration, directory: path.parent().unwrap_or(path).to_owned() })
                }
                Err(problems) => Err(FileError::Faulty { name, problems }),
            },
        }
    }

    /// Reads the passwords that `plan` sets. Each one that cannot be read becomes a fault of the plan.
    pub fn passwords(&self, plan: &mut Plan) -> Passwords {
        Passwords::read(&self.declaration, plan, &self.directory).unwrap_or_else(|problems| {
            plan.faults.extend(problems.0);
            Passwords::default()
        })
    }
}
