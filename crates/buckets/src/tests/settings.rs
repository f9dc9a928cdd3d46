//! The effect of each setting on the requests.

use std::fs;

use serde_json::{Value, json};

use super::*;

async fn put(bucket: &Bucket) {
    bucket.put("k", "v".into()).await.unwrap();
}

fn external_account(file: &str) -> Value {
    json!({
        "type": "external_account", "audience": "pool", "subject_token_type": "jwt",
        "token_url": "http://localhost/exchange", "credential_source": { "file": file },
    })
}

#[cfg(unix)]
#[tokio::test(start_paused = true)]
async fn keys_follow_a_swapped_link_and_survive_a_broken_file() {
    for (scheme, template) in
        [("s3", "[default]\naws_access_key_id=KEY\naws_secret_access_key=s"), ("az", "sv=1&sig=KEY")]
    {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let publish = |key| {
            fs::write(path(key), template.replace("KEY", key)).unwrap();
            std::os::unix::fs::symlink(key, path("next")).unwrap();
            fs::rename(path("next"), path("keys")).unwrap();
        };
        publish("first");
        let server = Server::new(|_| ok());
        let config =
            StoreConfig { credentials_file: path("keys").to_str().and_then(set), ..without_keys(scheme) };
        let bucket = server.open(config, &[("AZURE_STORAGE_ACCOUNT_NAME", "a")]).unwrap();

        put(&bucket).await;
        fs::write(path("first"), "").unwrap();
        put(&bucket).await;
        fs::remove_file(path("first")).unwrap();
        put(&bucket).await;
        publish("second");
        put(&bucket).await;
        assert_eq!([server.count("=first"), server.count("=second")], [3, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn profiles_are_found_in_the_home_directory() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    fs::write(home.path().join(".aws/credentials"), "[p]\naws_access_key_id=mine\naws_secret_access_key=s")
        .unwrap();
    fs::write(home.path().join(".aws/config"), "[profile sso]\nsso_session=x").unwrap();
    let server = Server::new(|_| ok());
    let open = |config, profile| {
        server.open(config, &[("HOME", home.path().to_str().unwrap()), ("AWS_PROFILE", profile)])
    };

    put(&open(without_keys("s3"), "p").unwrap()).await;
    assert_eq!(server.count("=mine/"), 1);
    assert!(format!("{:?}", open(without_keys("s3"), "sso").err()).contains("sso_session"));
    assert!(open(with_keys("s3"), "sso").is_ok());
}

#[tokio::test(start_paused = true)]
async fn pod_identity_needs_instance_credentials() {
    const KEYS: &str =
        r#"{"AccessKeyId":"pod","SecretAccessKey":"s","Token":"t","Expiration":"2099-01-01T00:00:00Z"}"#;
    let token = tempfile::NamedTempFile::new().unwrap();
    fs::write(&token, "pod-token").unwrap();
    let variables = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://localhost/credentials"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.path().to_str().unwrap()),
        ("AWS_METADATA_ENDPOINT", "http://localhost/unused"),
    ];
    let server = Server::new(|_| reply(200, KEYS));
    assert!(matches!(server.open(without_keys("s3"), &variables), Err(OpenError::ContainerRole)));

    let config = StoreConfig { uses_instance_credentials: true, ..without_keys("s3") };
    put(&server.open(config, &variables).unwrap()).await;
    assert_eq!([server.count("pod-token"), server.count("=pod/")], [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn an_external_account_exchanges_renews_and_impersonates() {
    let [token, file] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
    let mut account = external_account(token.path().to_str().unwrap());
    fs::write(&file, account.to_string()).unwrap();
    let server = Server::new(|request| match request {
        _ if request.contains("=SECRET") => reply(400, r#"{"error_description":"SECRET has expired"}"#),
        _ => reply(200, r#"{"access_token":"federated","expires_in":600,"accessToken":"impersonated"}"#),
    });
    let variables = [("GOOGLE_APPLICATION_CREDENTIALS", file.path().to_str().unwrap())];
    let bucket = server.open(without_keys("gs"), &variables).unwrap();

    // The last renewal fails while the previous token is still valid.
    for subject in ["one", "two", "SECRET"] {
        fs::write(&token, subject).unwrap();
        put(&bucket).await;
        put(&bucket).await;
        assert_eq!(server.count(&format!("subject_token={subject}")), 1);
        sleep(Duration::from_secs(400)).await;
    }
    assert!(bucket.delete("k").await.unwrap_err().to_string().contains("[hidden] has expired"));

    account["service_account_impersonation_url"] = "http://localhost/impersonate".into();
    account["credential_source"]["format"] = json!({ "type": "json", "subject_token_field_name": "id" });
    fs::write(&token, r#"{"id":"three"}"#).unwrap();
    fs::write(&file, account.to_string()).unwrap();
    put(&bucket).await;
    assert_eq!(
        ["=three", "Bearer federated", "Bearer impersonated"].map(|text| server.count(text)),
        [1, 7, 1]
    );
}

#[tokio::test(start_paused = true)]
async fn only_records_get_the_class() {
    for (scheme, header) in
        [("s3", "storage-class: COLD"), ("gs", "storage-class: COLD"), ("az", "access-tier: Cold")]
    {
        let server = Server::new(|_| ok());
        let bucket = server.open(StoreConfig { class: set("cold"), ..with_keys(scheme) }, &[]).unwrap();

        put(&bucket).await;
        bucket.put("k.log", "v".into()).await.unwrap();
        upload(&bucket, 1).await.unwrap();
        assert_eq!(server.count(header), 2, "{scheme}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_settings_for_s3_reach_the_proxy() {
    let server = Server::new(|_| ok());
    let config = StoreConfig {
        kms_key: set("kms"),
        checksum: set("sha256"),
        is_path_style: Some(false),
        proxy: set("http://u:p@localhost:3128"),
        ..with_keys("s3")
    };
    put(&server.open(config, &[]).unwrap()).await;

    for text in [
        "PUT http://b.localhost/k ",
        "kms-key-id: kms",
        "checksum-sha256: ",
        "proxy-authorization: Basic dTpw",
    ] {
        assert_eq!(server.count(text), 1, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_tunnel_is_explained() {
    let server = Server::new(|_| reply(407, ""));
    let config = StoreConfig {
        endpoint: set("https://localhost"),
        proxy: set("http://u:SECRET@localhost:3128"),
        ..with_keys("s3")
    };
    let message = server.open(config, &[]).unwrap().delete("k").await.unwrap_err().to_string();

    assert!(message.starts_with("the proxy needs") && !message.contains("SECRET"), "{message}");
    assert!(server.count("CONNECT localhost:443 ") > 0);
}

#[tokio::test]
async fn settings_without_an_effect_are_refused() {
    for (config, name) in [
        (StoreConfig { kms_key: set("k"), ..with_keys("az") }, "kms.key"),
        (StoreConfig { checksum: set("sha256"), ..with_keys("gs") }, "checksum"),
        (StoreConfig { profile: set("p"), ..with_keys("s3") }, "profile"),
        (StoreConfig { class: set("glacier"), ..with_keys("s3") }, "class"),
        (StoreConfig { class: set("ä"), ..with_keys("az") }, "class"),
        (StoreConfig { proxy: set("off"), ..with_keys("s3") }, "proxy"),
        (
            StoreConfig { is_path_style: Some(false), endpoint: set("http://[::1]"), ..with_keys("s3") },
            "path.style",
        ),
    ] {
        assert!(Server::new(|_| ok()).open(config, &[]).err().unwrap().to_string().contains(name), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_reveals_versioning() {
    for (scheme, headers, expected) in [
        ("s3", "x-amz-version-id: 1\r\n", true),
        ("s3", "x-amz-version-id: null\r\n", false),
        ("az", "x-ms-version-id: 1\r\n", true),
        ("gs", "x-goog-generation: 1\r\n", false),
    ] {
        let bucket = Server::new(move |_| Reply { headers, ..ok() }).open(with_keys(scheme), &[]).unwrap();
        put(&bucket).await;
        assert_eq!(bucket.keeps_deleted_objects(), expected, "{headers}");
    }
}

proptest::proptest! {
    #[test]
    fn a_damaged_external_account_is_refused_without_quoting_it(
        field in "type|token_url|credential_source|service_account_impersonation_url",
        value in "SECRET\\PC*",
    ) {
        let mut account = external_account("token");
        account[field] = value.into();
        let config = StoreConfig { secret_key: Some(account.to_string()), ..without_keys("gs") };
        assert!(!format!("{:?}", crate::open(&config, &[]).err().unwrap()).contains("SECRET"));
    }
}
