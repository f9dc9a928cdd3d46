//! Tests TLS and SASL authentication with third-party clients, and with key stores created by openssl and
//! keytool.

mod nodes;
mod stores;

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use klamm_e2e::java::Tools;
use klamm_e2e::node::{Node, Options};
use klamm_e2e::process;
use klamm_e2e::raw::{self, Reply};
use klamm_e2e::{pages, python, skip, wait};
use klamm_protocol::messages::metadata::MetadataRequest;
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;

use crate::shell::{AUTHORIZER, PLAIN, SCRAM, Shell, TIMEOUT};

fn kcat(address: impl std::fmt::Display, user: &str, mechanism: &str) -> String {
    format!(
        "kcat -m 30 -b {address} -X security.protocol=SASL_SSL -X ssl.ca.location=ca.crt -X sasl.mechanism={mechanism} \
         -X sasl.username={user} -X sasl.password={user}-secret"
    )
}

fn startup_error(options: &Options) -> String {
    let finished = process::run(&mut options.command(), b"", wait::DEADLINE);
    assert!(!finished.status.success());
    finished.stderr
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn the_commands_that_secure_mode_prints_work() {
    let Some(shell) = Shell::new() else { return };
    let secure = format!("--secure={}", shell.path("secure"));
    assert!(
        startup_error(&shell.options("PLAINTEXT").argument(&secure)).contains("set listeners=SASL_SSL://")
    );

    let options = shell.options("SASL_SSL").argument(&secure);
    let broker = options.start();
    let run_printed_command =
        |verb: &str| shell.sh(&broker.line_with(&[verb, " --command-config"])["  add an app ".len()..]);
    assert_eq!([" produce ", " consume ", " user add "].map(run_printed_command)[1], "hello\n");
    let java_command = format!(
        "kafka-topics.sh --bootstrap-server {} --command-config secure/client.properties --list",
        broker.address()
    );
    assert_eq!(shell.sh(&java_command), "greetings\n");

    assert!(!broker.output().contains(shell.sh("sed -n s/^sasl.password=//p secure/kcat.conf").trim()));
    for file in std::fs::read_dir(shell.path("secure")).unwrap() {
        assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert_eq!(shell.sh("find data -perm /077"), "", "the data is accessible to other users");

    broker.kill_9();
    assert!(startup_error(&shell.options("PLAINTEXT")).contains("--secure"));
    let _broker = options.start();

    // The node has a new port.
    shell.sh("sed -i \"1s/.*/$(head -1 secure/kcat.conf)/\" app/kcat.conf");
    shell.assert_fails("echo no | kcat -F app/kcat.conf -t other -P", "Topic authorization failed");
    assert!(
        shell.sh("kcat -m 30 -F secure/kcat.conf -L").contains(" 1 topics:"),
        "the unauthorized request created a topic"
    );
    shell.sh("echo again | kcat -F app/kcat.conf -t greetings -P");
    shell.assert_fails("kcat -m 30 -F app/kcat.conf -t greetings -C -e", "Topic authorization failed");
    assert_eq!(shell.sh("kcat -m 30 -F secure/kcat.conf -t greetings -C -e"), "hello\nagain\n");
}

#[test]
#[ignore = "interop: needs Python, Java and kcat"]
fn the_manuals_secure_cluster_serves_an_application_and_refuses_strangers() {
    crate::connect::scenario("security/secure_cluster.py", |name, command| {
        let blocks = |heading| pages::blocks_in("docs/operate/security.md", heading, "console");
        command.env("MANUAL", ["Secure a cluster", "Add an application"].map(blocks).join("\n"));
        command.env("JAVA_LIBS", Tools::require(name)?.libs());
        skip::require(name, "kcat").map(drop)
    });
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn cve_2026_33558_every_client_authenticates_with_every_mechanism_and_no_secret_is_logged() {
    let Some((shell, python)) = Shell::new().zip(python::require("every_client_authenticates")) else {
        return;
    };
    let users = shell.write("users", "SCRAM-SHA-256=[name=ann,password=ann-secret]\r\nSCRAM-SHA-512=[name=\"ann\",password=\"ann-secret\"]\n");
    let options = shell
        .options("SASL_SSL")
        .argument(&format!("--add-scram=@{}", users.display()))
        .set("ssl.keystore.key", shell.sh("cat server.key"))
        .set("ssl.keystore.certificate.chain", shell.sh("cat server.crt"))
        .set("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512")
        .set(
            "listener.name.sasl_ssl.plain.sasl.jaas.config",
            format!("{PLAIN} required user_ann=\"ann-secret\";"),
        );
    let broker = options.start_logging("trace");
    let address = broker.address();

    for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let kcat = kcat(address, "ann", mechanism);
        shell.sh(&format!(
            "seq 100000 | {kcat} -t {mechanism} -P; {kcat} -t {mechanism} -C -e | cmp - <(seq 100000)"
        ));
        shell.assert_fails(
            &format!("echo no | {kcat} -X sasl.password=bad-secret -t t -P"),
            "Authentication failed",
        );

        shell.write_client_properties("ann", mechanism);
        let listed = shell.sh(&format!(
            "kafka-topics.sh --bootstrap-server {address} --command-config ann.properties --list"
        ));
        assert!(listed.contains(mechanism));

        let program = format!(
            "import kafka; print(kafka.KafkaAdminClient(bootstrap_servers='{address}', security_protocol='SASL_SSL', \
             ssl_cafile='ca.crt', sasl_mechanism='{mechanism}', sasl_plain_username='ann', \
             sasl_plain_password='ann-secret').list_topics())"
        );
        assert!(shell.sh(&format!("{} -c \"{program}\"", python.display())).contains(mechanism));
    }

    let described = shell.sh(&format!("kafka-configs.sh --bootstrap-server {address} --command-config ann.properties --describe --broker 1 --all"));
    let log = broker.output() + &described;
    assert!(
        log.contains("DEBUG")
            && !log.contains("-secret")
            && !log.contains(shell.sh("sed -n 2p server.key").trim())
    );
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn cve_2022_34917_an_unauthenticated_client_can_only_authenticate() {
    let Some(shell) = Shell::new() else { return };
    let options = shell.options("SASL_PLAINTEXT").set("sasl.enabled.mechanisms", "PLAIN").set(
        "listener.name.sasl_plaintext.plain.sasl.jaas.config",
        format!("{PLAIN} required user_a=\"b\";"),
    );
    let broker = options.start();
    let address = broker.address();

    let metadata_request = MetadataRequest::default();
    assert_eq!(raw::send_request(&mut raw::connect(address), &metadata_request, 12), None);
    broker.line_with(&["WARN", "without authenticating"]);
    assert_eq!(raw::exchange(address, &(1_i32 << 20).to_be_bytes()), Reply::Closed);

    let handshake = |mechanism: &'static str, version| {
        let mut stream = raw::connect(address);
        (
            raw::send_request(&mut stream, &SaslHandshakeRequest { mechanism: mechanism.into() }, version)
                .unwrap(),
            stream,
        )
    };
    let (response, mut stream) = handshake("GSSAPI", 1);
    assert_eq!((response.error_code, response.mechanisms), (33, vec!["PLAIN".into()]));
    assert_eq!(raw::read(&mut stream), Reply::Closed);
    assert_eq!(raw::send_request(&mut handshake("PLAIN", 1).1, &metadata_request, 12), None);
    assert_eq!(
        raw::authenticate(address, "a", "c").unwrap_err(),
        raw::authenticate(address, "c", "b").unwrap_err()
    );

    let (_, mut legacy_stream) = handshake("PLAIN", 0);
    raw::write(&mut legacy_stream, &raw::framed(b"\0a\0b"));
    assert_eq!(raw::read(&mut legacy_stream), Reply::Frame(Vec::new()));
    assert!(raw::send_request(&mut legacy_stream, &metadata_request, 12).is_some());
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn a_tls_and_plaintext_mismatch_closes_the_connection_without_a_response() {
    let Some(shell) = Shell::new() else { return };
    let broker = shell.options("SSL").set("ssl.keystore.location", shell.path("server.pem")).start();
    let mut stream = raw::connect(broker.address());
    raw::write(&mut stream, &raw::request(18, 0, 1, &[]));
    assert_eq!(stream.peek(&mut [0]).unwrap(), 0);
    broker.line_with(&["WARN", "is using plaintext, but this connection requires TLS"]);
    broker.kill_9();
    let broker: Node = shell.options("PLAINTEXT").start();
    shell.assert_fails(&format!("openssl s_client -connect {}", broker.address()), "read 0 bytes");
    broker.line_with(&["WARN", "is using TLS, but this listener is plaintext"]);
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn a_consumer_stops_when_its_acl_or_user_is_deleted() {
    let Some(shell) = Shell::new() else { return };
    let mut options = shell
        .options("SASL_SSL")
        .set("ssl.keystore.location", shell.path("server.pem"))
        .set("sasl.enabled.mechanisms", "SCRAM-SHA-256")
        .set("authorizer.class.name", AUTHORIZER)
        .set("super.users", "User:root;User:bob");
    for user in ["root", "ann", "bob"] {
        options =
            options.argument(&format!("--add-scram=SCRAM-SHA-256=[name={user},password={user}-secret]"));
    }
    let broker = options.start_logging("warn,klamm::audit=info");

    shell.write_client_properties("root", "SCRAM-SHA-256");
    let [root, ann, bob] = ["root", "ann", "bob"].map(|user| kcat(broker.address(), user, "SCRAM-SHA-256"));
    let tool = format!("--bootstrap-server {} --command-config root.properties", broker.address());
    // Each consumer exits at its first error.
    let errors = shell.sh(&format!(
        "kafka-acls.sh {tool} --add --allow-principal User:ann --operation Read --topic t >&2
         echo early | {root} -t t -P
         timeout 200 {ann} -t t -C -u > ann 2>> errors & timeout 200 {bob} -t t -C -u > bob 2>> errors &
         until [ -s ann -a -s bob ]; do {root} -L > /dev/null; done
         kafka-acls.sh {tool} --remove --force --topic t >&2
         kafka-configs.sh {tool} --alter --user bob --delete-config SCRAM-SHA-256 >&2
         wait; cat errors"
    ));

    assert!(errors.contains("Topic authorization failed"), "{errors}");
    broker.line_with(&["the user was deleted"]);
    broker.line_with(&["denied", "User:ann", "Fetch"]);
}

#[test]
fn placeholders_never_become_the_password() {
    let folder = klamm_e2e::node::temp_dir();
    let jaas = folder.path().join("jaas.conf");
    std::fs::write(&jaas, format!("KafkaServer {{ {PLAIN} required user_bob=\"${{bob.pw}}\"; }};")).unwrap();
    std::fs::write(folder.path().join("pw"), "real\n").unwrap();
    let options = Options::new(&folder.path().join("data"))
        .set("listeners", "SASL_PLAINTEXT://127.0.0.1:0")
        .set("sasl.enabled.mechanisms", "PLAIN");

    let with_variables = |variables: &[String]| {
        let command_line = ["/usr/bin/env".to_owned()].into_iter().chain(variables.iter().cloned());
        let command_line = command_line.map(Into::into).chain([klamm_e2e::binary::klamm().into()]);
        options.clone().launcher(&Vec::from_iter(command_line))
    };
    let jaas_file_variable = format!("KAFKA_OPTS=-Djava.security.auth.login.config={}", jaas.display());
    let provider_placeholder = format!("${{secrets:{}:pw}}", folder.path().display());
    let bitnami_variables = [
        format!("KAFKA_CFG_LISTENER_NAME_SASL_PLAINTEXT_PLAIN_SASL_JAAS_CONFIG={PLAIN} required user_bob=\"{provider_placeholder}\";"),
        "KAFKA_CFG_CONFIG_PROVIDERS=secrets".to_owned(),
        "KAFKA_CFG_CONFIG_PROVIDERS_SECRETS_CLASS=org.apache.kafka.common.config.provider.DirectoryConfigProvider".to_owned(),
    ];

    assert!(
        startup_error(&with_variables(std::slice::from_ref(&jaas_file_variable)))
            .contains("user_bob has a ${NAME} that is not set")
    );
    assert!(
        startup_error(&with_variables(&bitnami_variables[..1])).contains("config.providers does not list")
    );

    for (variables, placeholder) in [
        (&[jaas_file_variable + " -Dbob.pw=real"][..], "${bob.pw}"),
        (&bitnami_variables, &provider_placeholder),
    ] {
        let broker = with_variables(variables).start();
        assert_eq!(
            ["real", placeholder]
                .map(|password| raw::authenticate(broker.address(), "bob", password).is_ok()),
            [true, false]
        );
    }
}
