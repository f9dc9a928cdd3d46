//! The functions with which the embedding program lets a node fetch an identity provider's keys, and its own tokens.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;

/// Resolves to the HTTP status and body, or to an error message.
type HttpResponseFuture = BoxFuture<'static, Result<(u16, Vec<u8>), String>>;

/// Sends a GET request. The arguments are the URL, the `ssl.*` properties and the maximum response size in
/// bytes. Redirects are not followed.
#[derive(Clone, Copy, Debug)]
pub struct KeyFetcher(pub fn(String, BTreeMap<String, String>, usize) -> HttpResponseFuture);

/// All fetchers compare equal, because the fetcher is not a setting.
impl PartialEq for KeyFetcher {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// Describes how a node gets its own OAuth token. It contains secrets.
#[derive(Clone, Default)]
pub struct TokenRequest {
    /// The `sasl.oauthbearer.*` settings, as a client would have them.
    pub settings: BTreeMap<String, String>,
    /// The JAAS options.
    pub options: BTreeMap<String, String>,
}

/// Resolves to a new token, or to an error message. The second argument is a timeout in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct TokenFetcher(pub fn(TokenRequest, u64) -> BoxFuture<'static, Result<String, String>>);

/// Like a [`KeyFetcher`], it is not a setting.
impl PartialEq for TokenFetcher {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
