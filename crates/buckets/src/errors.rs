//! Classifies and explains the errors of `object_store`, which exposes a response's status and code only as text.

use klamm_objects::StoreError;
use object_store::Error;

/// The length limit of an error message. A proxy may respond with a whole web page.
const MESSAGE_CHARS_MAX: usize = 600;
/// The services' error codes that have a known cause, each with advice.
const ADVICE: [(&[&str], &str); 7] = [
    (
        &["AssumeRoleWithWebIdentity"],
        "the role cannot be assumed; check AWS_ROLE_ARN, its trust policy and the access to STS",
    ),
    (&["status code: 407"], "the proxy needs another user or password; correct klamm.remote.storage.proxy"),
    (
        &["NoSuchBucket", "ContainerNotFound"],
        "the bucket does not exist; create it, or correct klamm.remote.storage.url",
    ),
    (
        &["AuthorizationHeaderMalformed", "PermanentRedirect", "incorrectly configured region"],
        "the bucket is in another region; correct klamm.remote.storage.region",
    ),
    (
        &["InvalidAccessKeyId"],
        "the access key is unknown; correct klamm.remote.storage.access.key or the credentials file",
    ),
    (
        &["SignatureDoesNotMatch", "AuthenticationFailed"],
        "the secret key is wrong; correct klamm.remote.storage.secret.key or the credentials file",
    ),
    (
        &["AccessDenied", "AuthorizationFailure", "AuthorizationPermissionMismatch"],
        "access is denied; check the bucket's name, and that the credentials may read, write, delete and list its objects",
    ),
];

/// Returns the HTTP status of a rejected request.
pub(crate) fn status(error: &Error) -> Option<u16> {
    error.to_string().split_once("status code: ")?.1.get(..3)?.parse().ok()
}

/// Returns whether the response has one of the given error codes. A key that contains such a word does not count.
pub(crate) fn has_code(error: &Error, codes: &[&str]) -> bool {
    let text = error.to_string();
    codes.iter().any(|code| text.contains(&format!(">{code}<")) || text.contains(&format!("\"{code}\"")))
}

/// A proxy in front of a store that is down may respond with 404 too, but without these codes.
pub(crate) fn is_missing(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. }) && has_code(error, &["NoSuchKey", "BlobNotFound"])
}

/// Returns whether the same request may succeed later without an operator's help.
pub(crate) fn is_transient(error: &Error) -> bool {
    match status(error) {
        Some(400) => has_code(error, &["RequestTimeout", "IncompleteBody", "BadDigest", "ExpiredToken"]),
        Some(404) => !has_code(error, &["NoSuchUpload", "NoSuchKey", "NoSuchBucket", "ContainerNotFound"]),
        Some(409) => has_code(error, &["OperationAborted"]),
        Some(status) => matches!(status, 408 | 429 | 500 | 502..),
        // A completion can also fail in the body of a response with the status 200.
        None => !has_code(error, &["AccessDenied", "InvalidPart", "InvalidPartOrder", "EntityTooSmall"]),
    }
}

pub(crate) fn explain(error: Error) -> StoreError {
    // The HTTP client's advice names the setting of a Kafka client.
    let text = error.to_string().replace("ssl.truststore.location", "klamm.remote.storage.ca.file");
    let advice = ADVICE.iter().find(|(codes, _)| codes.iter().any(|code| text.contains(code)));
    // What follows the message can repeat the signed request, with its session token. A query can hold a signature.
    let words = text.split("</Message>").next().unwrap_or_default().split_whitespace();
    let words =
        words.map(|word| word.split_once('?').filter(|_| word.contains("://")).map_or(word, |(url, _)| url));
    let message: String = Vec::from_iter(words).join(" ").chars().take(MESSAGE_CHARS_MAX).collect();

    match advice {
        _ if is_missing(&error) => StoreError::Missing,
        Some((_, advice)) => StoreError::Failed(format!("{advice} ({message})")),
        None => StoreError::Failed(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_give_advice_and_hide_secrets() {
        let not_found = |text: &str| explain(Error::NotFound { path: "k".to_owned(), source: text.into() });
        assert_eq!(not_found("<Code>NoSuchKey</Code>"), StoreError::Missing);
        assert_ne!(not_found("404 page not found"), StoreError::Missing);
        let message =
            not_found("GET http://h/k?sig=SECRET NoSuchBucket <Message>a\nb</Message> SECRET").to_string();
        assert!(message.starts_with("the bucket does not exist"), "{message}");
        assert!(!message.contains("SECRET") && !message.contains('\n'), "{message}");
    }
}
