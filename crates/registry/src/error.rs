//! The errors of the REST API. Clients retry 5xx responses, so an error that the caller caused never has such
//! a status.

/// The `error_code` of a response. Its first three digits are the HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    BadRequest = 400,
    NoRoute = 404,
    WrongMethod = 405,
    Unauthenticated = 40101,
    Forbidden = 40301,
    UnknownSubject = 40401,
    UnknownVersion = 40402,
    UnknownSchema = 40403,
    SubjectSoftDeleted = 40404,
    SubjectNotSoftDeleted = 40405,
    VersionSoftDeleted = 40406,
    VersionNotSoftDeleted = 40407,
    NoConfig = 40408,
    NoMode = 40409,
    Incompatible = 40901,
    InvalidSchema = 42201,
    InvalidVersion = 42202,
    InvalidLevel = 42203,
    InvalidMode = 42204,
    NotPermitted = 42205,
    Referenced = 42206,
    InvalidSubject = 42208,
    TooLarge = 42209,
    InvalidRuleSet = 42210,
    ContextNotEmpty = 42211,
    StoreFailed = 50001,
    TimedOut = 50002,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub code: Code,
    pub message: String,
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Code {
    pub fn because(self, message: impl ToString) -> Error {
        Error { code: self, message: message.to_string() }
    }

    pub fn status(self) -> u16 {
        match self as u16 {
            code @ ..1000 => code,
            code => code / 100,
        }
    }
}

/// Returns early with the given error code and a message in `format!` syntax.
macro_rules! refuse {
    ($code:ident, $($message:tt)+) => {
        return Err($crate::error::Code::$code.because(format_args!($($message)+)))
    };
}
pub(crate) use refuse;
