//! The HTTP client that the embedding program gives the broker to fetch `sasl.oauthbearer.jwks.endpoint.url`.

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
