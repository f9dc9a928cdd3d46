//! The gateway's file, the credentials and the bodies that strangers send, and the text of a feed.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use klamm_admin::records::JsonPath;
use klamm_gateway::{Position, Settings, SignedRequest, Verifier, data_lines};

const FILE: &str = "\
listener = ':1'
klamm.http.ssl.keystore.location = 'a.pem'
receive.a = { topic = 't', verify = 'stripe', secret-file = 's', key = '$.a[0].b', headers = ['x-a'], schema = true }
receive.b = { topic = 't', verify = 'standard', secret-file = 's', key = 'header:x-k', rate = 5 }
receive.c = { topic = 't', verify = 'hmac', secret-file = 's', signature-header = 'x-s', prefix = 'p=', encoding = 'base64' }
feed.'d/e' = { topic = 't', verify = 'token', secret-file = 's', origins = ['https://a.example:8443', '*'] }";
const HEADERS: [&str; 6] =
    ["stripe-signature", "webhook-id", "webhook-timestamp", "webhook-signature", "x-s", "authorization"];

/// Runs the target on one input.
pub fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = text.parse::<Settings>();
    check_credentials(&text);

    assert!(data_lines(&text).split_terminator(['\r', '\n']).all(|line| line.starts_with("data: ")));
    if let Ok(position) = text.parse::<Position>() {
        let mut event = Vec::new();
        position.end_event(&mut event);
        let event = String::from_utf8(event).expect("an ID is text");
        assert_eq!(event["id: ".len()..].trim_end().parse(), Ok(position));
    }

    if let Some((path, json)) = text.split_once('\n')
        && let Some(field) = path.parse::<JsonPath>().ok().and_then(|path| path.find_text(json))
    {
        assert_eq!(JsonPath(Vec::new()).find_text(field), Some(field));
    }
}

/// Each line of `text` is one of the headers. None can be signed, because no seed has the secret.
fn check_credentials(text: &str) {
    let header = |(name, line)| Some((HeaderName::from_static(name), HeaderValue::from_str(line).ok()?));
    let headers: HeaderMap = HEADERS.into_iter().zip(text.lines()).filter_map(header).collect();
    let request = SignedRequest { headers: &headers, query: text, body: text.as_bytes() };

    thread_local! {
        static SETTINGS: Settings = FILE.parse().expect("the file is valid");
    }
    SETTINGS.with(|settings| {
        for endpoint in &settings.endpoints {
            let _ = Verifier::new(&endpoint.scheme, text);
            let verifier =
                Verifier::new(&endpoint.scheme, "whsec_Tm8gc2VlZCBoYXMgdGhpcyBzZWNyZXQu").expect("a secret");
            assert!(verifier.verify(request, Duration::from_secs(1_000)).is_err());
        }
    });
}

/// Returns a file, credentials, an event ID, and a path with a body.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let credentials = "t=1000,v1=00ff,v1=\nm1\n1000\nv1,AAAA v1,\np=AAAA\nBearer e30.e30.AAAA";
    let body = "$.a[1]['b']\n{\"x\": \"\\\"\", \"a\": [1.5e3, {\"\\u0062\": [null]}]}";
    [FILE, credentials, "token=e30.e30.AAAA", "a-b.17.42~3", body].map(Vec::from).into()
}
