//! Signs the OAUTHBEARER tokens of Amazon MSK's IAM access control.
//!
//! A token is a URL that is presigned with AWS Signature Version 4. The client never requests it.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use klamm_protocol::time::WallMs;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use x509_parser::time::ASN1Time;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The lifetime that AWS's own signers give a token.
const LIFETIME_S: &str = "900";
/// The last second of the year 9999.
const TIMESTAMP_S_MAX: i64 = 253_402_300_799;
const AWS_DOMAINS: [&str; 4] = [".amazonaws.com", ".amazonaws.com.cn", ".api.aws", ".on.aws"];

/// The keys of an IAM identity. They are secret, so this type does not implement `Debug`.
pub struct AwsKeys {
    /// The access key ID.
    pub id: String,
    /// The secret access key.
    pub secret: String,
    /// The token that belongs to temporary keys.
    pub session_token: Option<String>,
}

/// Returns the region in the name of an MSK broker. Only its position counts, because a cluster's name may contain another.
#[must_use]
pub fn region_of_host(host: &str) -> Option<String> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let label = AWS_DOMAINS.iter().find_map(|domain| host.strip_suffix(domain))?.rsplit('.').next()?;
    is_region(label).then(|| label.to_owned())
}

/// Returns whether `text` has the form of `eu-west-1`.
#[must_use]
pub fn is_region(text: &str) -> bool {
    text.rsplit_once('-').is_some_and(|(area, number)| {
        area.contains('-')
            && area.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
            && number.parse::<u8>().is_ok()
    })
}

/// Returns a token for the clusters of `region`.
#[must_use]
pub fn token(keys: &AwsKeys, region: &str, now: WallMs) -> String {
    let time = ASN1Time::from_timestamp((now.0 / 1_000).clamp(0, TIMESTAMP_S_MAX));
    let time = time.expect("the time is in range").to_datetime();
    let date = format!("{}{:02}{:02}", time.year(), u8::from(time.month()), time.day());
    let timestamp = format!("{date}T{:02}{:02}{:02}Z", time.hour(), time.minute(), time.second());

    let host = format!("kafka.{region}.amazonaws.com");
    let scope = format!("{date}/{region}/kafka-cluster/aws4_request");
    let credential = format!("{}/{scope}", keys.id);
    // The signature requires this order.
    let parameters = [
        ("Action", Some("kafka-cluster:Connect")),
        ("X-Amz-Algorithm", Some(ALGORITHM)),
        ("X-Amz-Credential", Some(&credential)),
        ("X-Amz-Date", Some(&timestamp)),
        ("X-Amz-Expires", Some(LIFETIME_S)),
        ("X-Amz-Security-Token", keys.session_token.as_deref()),
        ("X-Amz-SignedHeaders", Some("host")),
    ];
    let pairs = parameters.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", escape(value?))));
    let query = pairs.collect::<Vec<_>>().join("&");

    let hash = |text: &str| hex::encode(digest(&SHA256, text.as_bytes()).as_ref());
    let request = format!("GET\n/\n{query}\nhost:{host}\n\nhost\n{}", hash(""));
    let statement = format!("{ALGORITHM}\n{timestamp}\n{scope}\n{}", hash(&request));
    let mut signature = format!("AWS4{}", keys.secret).into_bytes();
    for part in scope.split('/').chain([&*statement]) {
        signature =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &signature), part.as_bytes()).as_ref().to_vec();
    }

    BASE64_URL_SAFE_NO_PAD.encode(format!(
        "https://{host}/?{query}&X-Amz-Signature={}&User-Agent=klamm",
        hex::encode(&signature)
    ))
}

fn escape(text: &str) -> PercentEncode<'_> {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_region_is_the_label_before_amazons_domain() {
        for (host, expected) in [
            ("b-1.from-us-east-1.abc123.c2.kafka.eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("BOOT-X.C1.KAFKA-SERVERLESS.US-GOV-WEST-1.AMAZONAWS.COM.", Some("us-gov-west-1")),
            ("b-1.a.b.c2.kafka.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("ec2-10-0-0-1.compute-1.amazonaws.com", None),
            ("kafka.eu-west-1.example.com", None),
        ] {
            assert_eq!(region_of_host(host).as_deref(), expected, "{host}");
        }
    }
}
