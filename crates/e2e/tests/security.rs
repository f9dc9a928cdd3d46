//! Tests TLS and SASL authentication with third-party clients, and with key stores created by openssl and
//! keytool.

mod nodes;
mod stores;

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use klamm_e2e::broker::{Broker, Options};
use klamm_e2e::process;
use klamm_e2e::raw::{self, Answer};
use klamm_e2e::{python, wait};
use klamm_protocol::messages::metadata::MetadataRequest;
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;

use crate::desk::{AUTHORIZER, Desk, LIMIT, PLAIN, SCRAM};

fn kcat(address: impl std::fmt::Display, user: &str, mechanism: &str) -> String {
    format!(
        "kcat -m 30 -b {address} -X security.protocol=SASL_SSL -X ssl.ca.location=ca.crt -X sasl.mechanism={mechanism} \
         -X sasl.username={user} -X sasl.password={user}-secret"
    )
}

fn refusal(options: &Options) -> String {
    let ended = process::run(&mut options.command(), b"", wait::DEADLINE);
    assert!(!ended.status.success());
    ended.stderr
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn the_commands_that_secure_mode_prints_work() {
    let Some(desk) = Desk::new() else { return };
    let secure = format!("--secure={}", desk.path("secure"));
    assert!(refusal(&desk.options("PLAINTEXT").argument(&secure)).contains("set listeners=SASL_SSL://"));
    let options = desk.options("SASL_SSL").argument(&secure);
    let broker = options.start();
    let printed = |verb: &str| {
        desk.sh(&format!(
            "exec <<< SECRET; {}",
            &broker.line_with(&[verb, " --command-config"])["  add a user ".len()..]
        ))
    };
    assert_eq!([" produce ", " consume ", " user set ", " acl add "].map(printed)[1], "hello\n");
    let of_java = format!(
        "kafka-topics.sh --bootstrap-server {} --command-config secure/client.properties --list",
        broker.address()
    );
    assert_eq!(desk.sh(&of_java), "greetings\n");
    assert!(!broker.output().contains(desk.sh("sed -n s/^sasl.password=//p secure/kcat.conf").trim()));
    for file in std::fs::read_dir(desk.path("secure")).unwrap() {
        assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert_eq!(desk.sh("find data -perm /077"), "", "the data is accessible to other users");
    broker.kill_9();
    assert!(refusal(&desk.options("PLAINTEXT")).contains("authorizer.class.name"));
    let _broker = options.start();
    desk.sh("sed 's/=admin/=app/; s/password=.*/password=SECRET/' secure/kcat.conf > app.conf");
    desk.assert_fails("echo no | kcat -F app.conf -t other -P", "Topic authorization failed");
    assert!(
        desk.sh("kcat -m 30 -F secure/kcat.conf -L").contains(" 1 topics:"),
        "the unauthorized request created a topic"
    );
    desk.sh("echo again | kcat -F app.conf -t greetings -P");
    desk.assert_fails("kcat -m 30 -F app.conf -t greetings -C -e", "Topic authorization failed");
    assert_eq!(desk.sh("kcat -m 30 -F secure/kcat.conf -t greetings -C -e"), "hello\nagain\n");
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn cve_2026_33558_every_client_authenticates_with_every_mechanism_and_no_secret_is_logged() {
    let Some((desk, python)) = Desk::new().zip(python::need("every_client_authenticates")) else { return };
    let users = desk.write("users", "SCRAM-SHA-256=[name=ann,password=ann-secret]\r\nSCRAM-SHA-512=[name=\"ann\",password=\"ann-secret\"]\n");
    let options = desk
        .options("SASL_SSL")
        .argument(&format!("--add-scram=@{}", users.display()))
        .set("ssl.keystore.key", desk.sh("cat server.key"))
        .set("ssl.keystore.certificate.chain", desk.sh("cat server.crt"))
        .set("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512")
        .set(
            "listener.name.sasl_ssl.plain.sasl.jaas.config",
            format!("{PLAIN} required user_ann=\"ann-secret\";"),
        );
    let broker = options.start_logging("trace");
    let address = broker.address();
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let kcat = kcat(address, "ann", mechanism);
        desk.sh(&format!(
            "seq 100000 | {kcat} -t {mechanism} -P; {kcat} -t {mechanism} -C -e | cmp - <(seq 100000)"
        ));
        desk.assert_fails(
            &format!("echo no | {kcat} -X sasl.password=bad-secret -t t -P"),
            "Authentication failed",
        );
        desk.write_login("ann", mechanism);
        let listed = desk.sh(&format!(
            "kafka-topics.sh --bootstrap-server {address} --command-config ann.properties --list"
        ));
        assert!(listed.contains(mechanism));
        let program = format!(
            "import kafka; print(kafka.KafkaAdminClient(bootstrap_servers='{address}', security_protocol='SASL_SSL', \
             ssl_cafile='ca.crt', sasl_mechanism='{mechanism}', sasl_plain_username='ann', \
             sasl_plain_password='ann-secret').list_topics())"
        );
        assert!(desk.sh(&format!("{} -c \"{program}\"", python.display())).contains(mechanism));
    }
    let shown = desk.sh(&format!("kafka-configs.sh --bootstrap-server {address} --command-config ann.properties --describe --broker 1 --all"));
    let log = broker.output() + &shown;
    assert!(
        log.contains("DEBUG")
            && !log.contains("-secret")
            && !log.contains(desk.sh("sed -n 2p server.key").trim())
    );
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn cve_2022_34917_an_unauthenticated_client_can_only_authenticate() {
    let Some(desk) = Desk::new() else { return };
    let options = desk.options("SASL_PLAINTEXT").set("sasl.enabled.mechanisms", "PLAIN").set(
        "listener.name.sasl_plaintext.plain.sasl.jaas.config",
        format!("{PLAIN} required user_a=\"b\";"),
    );
    let broker = options.start();
    let address = broker.address();
    let look = MetadataRequest::default();
    assert_eq!(raw::ask(&mut raw::connect(address), &look, 12), None);
    broker.line_with(&["WARN", "without a login"]);
    assert_eq!(raw::exchange(address, &(1_i32 << 20).to_be_bytes()), Answer::Closed);
    let handshake = |mechanism: &'static str, version| {
        let mut stream = raw::connect(address);
        (
            raw::ask(&mut stream, &SaslHandshakeRequest { mechanism: mechanism.into() }, version).unwrap(),
            stream,
        )
    };
    let (answer, mut stream) = handshake("GSSAPI", 1);
    assert_eq!((answer.error_code, answer.mechanisms), (33, vec!["PLAIN".into()]));
    assert_eq!(raw::read(&mut stream), Answer::Closed);
    assert_eq!(raw::ask(&mut handshake("PLAIN", 1).1, &look, 12), None);
    assert_eq!(raw::log_in(address, "a", "c").unwrap_err(), raw::log_in(address, "c", "b").unwrap_err());
    let (_, mut of_old) = handshake("PLAIN", 0);
    raw::write(&mut of_old, &raw::framed(b"\0a\0b"));
    assert_eq!(raw::read(&mut of_old), Answer::Frame(Vec::new()));
    assert!(raw::ask(&mut of_old, &look, 12).is_some());
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn a_tls_and_plaintext_mismatch_closes_the_connection_without_a_response() {
    let Some(desk) = Desk::new() else { return };
    let broker = desk.options("SSL").set("ssl.keystore.location", desk.path("server.pem")).start();
    let mut stream = raw::connect(broker.address());
    raw::write(&mut stream, &raw::request(18, 0, 1, &[]));
    assert_eq!(stream.peek(&mut [0]).unwrap(), 0);
    broker.line_with(&["WARN", "speaks plaintext, and this is TLS"]);
    broker.kill_9();
    let broker: Broker = desk.options("PLAINTEXT").start();
    desk.assert_fails(&format!("openssl s_client -connect {}", broker.address()), "read 0 bytes");
    broker.line_with(&["WARN", "speaks TLS, and this is plaintext"]);
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn a_consumer_stops_when_its_acl_or_user_is_deleted() {
    let Some(desk) = Desk::new() else { return };
    let mut options = desk
        .options("SASL_SSL")
        .set("ssl.keystore.location", desk.path("server.pem"))
        .set("sasl.enabled.mechanisms", "SCRAM-SHA-256")
        .set("authorizer.class.name", AUTHORIZER)
        .set("super.users", "User:root;User:bob");
    for user in ["root", "ann", "bob"] {
        options =
            options.argument(&format!("--add-scram=SCRAM-SHA-256=[name={user},password={user}-secret]"));
    }
    let broker = options.start_logging("warn,klamm::audit=info");
    desk.write_login("root", "SCRAM-SHA-256");
    let [root, ann, bob] = ["root", "ann", "bob"].map(|user| kcat(broker.address(), user, "SCRAM-SHA-256"));
    let tool = format!("--bootstrap-server {} --command-config root.properties", broker.address());
    // Each consumer exits at its first error.
    let read = desk.sh(&format!(
        "kafka-acls.sh {tool} --add --allow-principal User:ann --operation Read --topic t >&2
         echo early | {root} -t t -P
         timeout 200 {ann} -t t -C -u > ann 2>> errors & timeout 200 {bob} -t t -C -u > bob 2>> errors &
         until [ -s ann -a -s bob ]; do {root} -L > /dev/null; done
         kafka-acls.sh {tool} --remove --force --topic t >&2
         kafka-configs.sh {tool} --alter --user bob --delete-config SCRAM-SHA-256 >&2
         wait; cat errors"
    ));
    assert!(read.contains("Topic authorization failed"), "{read}");
    broker.line_with(&["its user is deleted"]);
    broker.line_with(&["denied", "User:ann", "Fetch"]);
}

#[test]
fn placeholders_never_become_the_password() {
    let folder = klamm_e2e::broker::folder();
    let jaas = folder.path().join("jaas.conf");
    std::fs::write(&jaas, format!("KafkaServer {{ {PLAIN} required user_bob=\"${{bob.pw}}\"; }};")).unwrap();
    std::fs::write(folder.path().join("pw"), "real\n").unwrap();
    let options = Options::new(&folder.path().join("data"))
        .set("listeners", "SASL_PLAINTEXT://127.0.0.1:0")
        .set("sasl.enabled.mechanisms", "PLAIN");
    let with_variables = |variables: &[String]| {
        let words = ["/usr/bin/env".to_owned()].into_iter().chain(variables.iter().cloned());
        let words = words.map(Into::into).chain([klamm_e2e::binary::klamm().into()]);
        options.clone().launcher(&Vec::from_iter(words))
    };
    let of_file = format!("KAFKA_OPTS=-Djava.security.auth.login.config={}", jaas.display());
    let of_provider = format!("${{secrets:{}:pw}}", folder.path().display());
    let of_bitnami = [
        format!("KAFKA_CFG_LISTENER_NAME_SASL_PLAINTEXT_PLAIN_SASL_JAAS_CONFIG={PLAIN} required user_bob=\"{of_provider}\";"),
        "KAFKA_CFG_CONFIG_PROVIDERS=secrets".to_owned(),
        "KAFKA_CFG_CONFIG_PROVIDERS_SECRETS_CLASS=org.apache.kafka.common.config.provider.DirectoryConfigProvider".to_owned(),
    ];
    assert!(
        refusal(&with_variables(std::slice::from_ref(&of_file)))
            .contains("user_bob has a ${NAME} that is not set")
    );
    assert!(refusal(&with_variables(&of_bitnami[..1])).contains("config.providers does not name"));
    for (variables, placeholder) in
        [(&[of_file + " -Dbob.pw=real"][..], "${bob.pw}"), (&of_bitnami, &of_provider)]
    {
        let broker = with_variables(variables).start();
        assert_eq!(
            ["real", placeholder].map(|password| raw::log_in(broker.address(), "bob", password).is_ok()),
            [true, false]
        );
    }
}
