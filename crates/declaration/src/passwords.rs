//! Reads passwords from the places that a file names.
//!
//! **Invariant:** no message repeats such a place, because the file may have the password itself there by mistake.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use klamm_admin::toml_file::{Problem, Problems};
use klamm_util::text::decode_text;

use crate::change::Action;
use crate::model::{Declaration, PasswordSource};
use crate::plan::Plan;

/// A larger file is not a password.
const FILE_BYTES_MAX: u64 = 4_096;

/// The passwords that a plan sets, by user.
#[derive(Default)]
pub struct Passwords(pub(crate) BTreeMap<String, String>);

#[derive(Debug, thiserror::Error)]
enum PasswordError {
    #[error("cannot read the password-file: {0}")]
    File(#[from] std::io::Error),
    #[error("the variable that password-env names is not set")]
    Variable,
    #[error("the password must be one line of 1 to {FILE_BYTES_MAX} bytes")]
    Malformed,
}

impl Passwords {
    /// Reads the passwords that `plan` needs. Relative paths start in `directory`.
    pub(crate) fn read(declaration: &Declaration, plan: &Plan, directory: &Path) -> Result<Self, Problems> {
        let mut passwords = BTreeMap::new();
        let mut problems = Vec::new();
        for change in &plan.changes {
            // A pipe can be read only once.
            if let Action::SetPassword { user, .. } = &change.action
                && !passwords.contains_key(user)
            {
                let source =
                    declaration.users[user].password.as_ref().expect("a plan sets only declared passwords");
                match read(source, directory) {
                    Ok(password) => _ = passwords.insert(user.clone(), password),
                    Err(error) => {
                        problems.push(Problem::new(change.line, format_args!("user {user}: {error}")))
                    }
                }
            }
        }
        Problems::check(problems).map(|()| Self(passwords))
    }
}

fn read(source: &PasswordSource, directory: &Path) -> Result<String, PasswordError> {
    let mut bytes = Vec::new();
    match source {
        PasswordSource::Variable(name) => {
            bytes = std::env::var(name).map_err(|_| PasswordError::Variable)?.into_bytes()
        }
        PasswordSource::File(path) => {
            _ = std::fs::File::open(directory.join(path))?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?
        }
    }

    let text = decode_text(&bytes).map_err(std::io::Error::from)?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() || password.contains('\n') || bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(PasswordError::Malformed);
    }
    Ok(password.to_owned())
}
