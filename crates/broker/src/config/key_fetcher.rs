//! How the program around a broker lends it an HTTP client, for `sasl.oauthbearer.jwks.endpoint.url`.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;

/// Status and body, or why there are none.
type Answer = BoxFuture<'static, Result<(u16, Vec<u8>), String>>;

/// GETs a URL, with these `ssl.*` properties and an answer of at most so many bytes. It follows no redirect.
#[derive(Clone, Copy, Debug)]
pub struct KeyFetcher(pub fn(String, BTreeMap<String, String>, usize) -> Answer);

/// It is no setting: all do the same.
impl PartialEq for KeyFetcher {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
