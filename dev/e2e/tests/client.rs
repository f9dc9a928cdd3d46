//! Tests `klamm-client` and the commands built on it. The same suite runs against Klamm and Apache Kafka.
//! Most of it consists of the shell scripts in `client/`, which run commands as a user would type them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};

use klamm_e2e::cluster::Cluster;
use klamm_e2e::exactly_once::faults::FaultKinds;
use klamm_e2e::exactly_once::series::Series;
use klamm_e2e::node::{self, ConfigFile, Node, Product};
use klamm_e2e::pages::commands_in;
use klamm_e2e::wait;

use crate::shell::{AUTHORIZER, PLAIN, Shell};

macro_rules! against_both {
    ($($test:ident),*) => {$(
        mod $test {
            use super::*;

            #[test]
            #[ignore = "interop: needs Java, kcat and OpenSSL"]
            fn klamm() {
                Shell::new().inspect(|shell| $test(shell, Product::Klamm));
            }

            #[test]
            #[ignore = "interop: needs Java, kcat and OpenSSL"]
            fn kafka() {
                Shell::new().inspect(|shell| $test(shell, Product::Kafka(&shell.tools)));
            }
        }
    )*};
}
against_both!(commands, kafka_tool_names, tls_and_sasl, exactly_once);

mod lag;
mod other_clients;

const SETTINGS: &[(&str, &str)] = &[
    ("authorizer.class.name", AUTHORIZER),
    ("allow.everyone.if.no.acl.found", "true"),
    ("super.users", "User:ANONYMOUS"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.consumer.min.heartbeat.interval.ms", "500"),
    ("group.consumer.heartbeat.interval.ms", "500"),
    ("group.consumer.min.session.timeout.ms", "8000"),
    ("group.consumer.session.timeout.ms", "8000"),
];

/// Returns the prelude of a script: the broker's address and the helper functions in `client/words.sh`.
fn prelude(address: &str, product: Product<'_>) -> String {
    let is_kafka = matches!(product, Product::Kafka(_));
    format!(
        "export B={address} KLAMM_BOOTSTRAP_SERVER={address} IS_KAFKA={is_kafka}\n{}\n",
        include_str!("client/words.sh")
    )
}

fn start_server(shell: &Shell, product: Product<'_>) -> (Node, String) {
    let server = Node::start_in(product, shell.folder.path(), None, SETTINGS);
    let prelude = prelude(&server.bootstrap(), product);
    (server, prelude)
}

/// The clients must agree with each other, whatever the broker. Only `--long` repeats this on Kafka.
#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn works_with_other_clients() {
    Shell::new().inspect(|shell| with_other_clients(shell, Product::Klamm));
    if klamm_long_runs::is_long() {
        Shell::new().inspect(|shell| with_other_clients(shell, Product::Kafka(&shell.tools)));
    }
}

#[test]
#[ignore = "interop: needs Python"]
fn an_interrupted_produce_reports_every_record_that_it_has_written() {
    crate::connect::scenario("client/interrupted_produce.py", |_, _| Some(()));
}

fn commands(shell: &Shell, product: Product<'_>) {
    let (mut server, prelude) = start_server(shell, product);
    for script in [include_str!("client/week.sh"), include_str!("client/records.sh")] {
        shell.sh(&format!("{prelude}{script}"));
    }
    // Kill the broker while a producer and a group member are running.
    let write = "seq 9999 | klamm produce steady --rate 2000 & klamm consume steady -g steady --from-beginning -n 9999 > steady";
    std::thread::scope(|scope| {
        scope.spawn(|| {
            shell
                .sh(&format!("{prelude}klamm topic create steady; {write}; wait $!; seq 9999 | cmp - steady"))
        });
        wait::until("records", || std::fs::metadata(shell.path("steady")).ok().filter(|file| file.len() > 0));
        server.kill_and_restart();
    });
}

fn kafka_tool_names(shell: &Shell, product: Product<'_>) {
    let (server, _) = start_server(shell, product);
    shell.sh("klamm links ours");
    let run = |path_prefix: &str, line: &str| {
        shell.try_sh(&format!("set +eu; export B={} PATH={path_prefix}$PATH\n{line}", server.bootstrap()))
    };
    for line in include_str!("client/kafka_names.txt").lines() {
        let compared = line.strip_prefix("= ");
        let klamm = run("$PWD/ours:", line.trim_start_matches("= "));
        match compared.map(|line| run("", line)) {
            Some(kafka) => assert_eq!((klamm.status, klamm.stdout), (kafka.status, kafka.stdout), "{line}"),
            None => assert!(klamm.status.success(), "{line}: {klamm:?}"),
        }
    }
}

fn with_other_clients(shell: &Shell, product: Product<'_>) {
    let (server, prelude) = start_server(shell, product);
    shell.sh(&format!("{prelude}{}", include_str!("client/strangers.sh")));
    std::thread::scope(|scope| {
        for (kind, address) in
            ["range", "cooperative-sticky", "consumer"].map(|kind| (kind, server.bootstrap()))
        {
            scope.spawn(move || other_clients::run_mixed_group(&shell.tools, &address, kind));
        }
    });
}

fn exactly_once(shell: &Shell, product: Product<'_>) {
    let kinds = if let Product::Klamm = product { FaultKinds::Both } else { FaultKinds::Suspensions };
    let series = Series {
        product,
        seed: 1,
        rounds: 0..1,
        faults: 3,
        kinds,
        network_faults: true,
        java: None,
        uses_klamm_client: true,
    };
    if let Err(failure) = series.run(shell.folder.path()) {
        panic!("{:#?}", failure.anomalies);
    }
}

fn tls_and_sasl(shell: &Shell, product: Product<'_>) {
    let is_kafka = matches!(product, Product::Kafka(_));
    let sasl = "listener.name.sasl_ssl";
    let modules = "org.apache.kafka.common.security";
    let mut text = format!(
        "ssl.keystore.type=PEM\nssl.keystore.location={}\nssl.truststore.type=PEM\nssl.truststore.location={}\n\
         listener.name.ssl.ssl.client.auth=required\n{sasl}.plain.sasl.jaas.config={PLAIN} required user_ann=\"ann-secret\";\n\
         {sasl}.scram-sha-256.sasl.jaas.config={modules}.scram.ScramLoginModule required;\n\
         {sasl}.scram-sha-512.sasl.jaas.config={modules}.scram.ScramLoginModule required;\n\
         sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        shell.path("server.pem"),
        shell.path("ca.crt"),
    );
    // Klamm does not accept unsigned tokens. Signed tokens are tested in `tenants/logins.py`.
    if is_kafka {
        text += &format!(
            ",OAUTHBEARER\nconnections.max.reauth.ms=2500\n{sasl}.oauthbearer.sasl.jaas.config={modules}.oauthbearer.OAuthBearerLoginModule required;"
        );
    }

    // The certificate covers only the IP address, so that it does not match the name `localhost`.
    shell.sh("NAMES=IP:127.0.0.1 issue server ca /CN=server");
    let config = ConfigFile::new(
        shell.folder.path(),
        &Vec::from_iter(text.lines().filter_map(|line| line.split_once('='))),
    );
    let tls_address = config.add_listener("SSL");
    let sasl_address = config.add_listener("SASL_SSL");
    let _running = config.first_start(product);

    let token_address = token_endpoint(shell.path("token"));
    shell.sh(&format!(
        "{}TLS={tls_address} LOGINS={sasl_address} HTTP={token_address}\n{}",
        prelude(&config.bootstrap(), product),
        include_str!("client/doors.sh")
    ));
}

/// Starts an OAuth token endpoint. It returns the token in `file` to the client `app:secret`, and 401 to all
/// others.
fn token_endpoint(file: String) -> SocketAddr {
    http_server(move |head, _| match head.contains("Basic YXBwOnNlY3JldA==") {
        true => {
            (200, serde_json::json!({"access_token": std::fs::read_to_string(&file).unwrap()}).to_string())
        }
        false => (401, r#"{"error":"invalid_client"}"#.to_owned()),
    })
}

/// Starts an HTTP server. `respond` maps a request's head and body to a status and a response body.
fn http_server(mut respond: impl FnMut(&str, &[u8]) -> (u16, String) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten().map(BufReader::new) {
            let head: Vec<_> =
                (&mut client).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            if client.read_exact(&mut body).is_ok() {
                let (status, body) = respond(&head.join("\n"), &body);
                let _ = client.get_mut().write_all(
                    format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes(),
                );
                let _ = std::io::copy(&mut client, &mut std::io::sink());
            }
        }
    });
    address
}

/// With `--long`, this also runs against three Kafka nodes.
#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn partitions_are_moved_and_nodes_restarted() {
    for is_kafka in [false, true] {
        if is_kafka && !klamm_long_runs::is_long() {
            return;
        }

        let Some(shell) = Shell::new() else { return };
        let product = if is_kafka { Product::Kafka(&shell.tools) } else { Product::Klamm };
        let mut cluster = Cluster::start(
            &[product; 3],
            shell.folder.path(),
            // Leadership must move only on request, even on a busy machine.
            &[("auto.leader.rebalance.enable", "false"), ("broker.session.timeout.ms", "30000")],
        );
        let prelude = prelude(&cluster.bootstrap(), product) + include_str!("client/cluster.sh");
        shell.sh(&format!("{prelude}move"));
        cluster.stop(0);
        shell.sh(&format!("{prelude}without_node_1"));
        cluster.start_stopped();
        shell.sh(&format!("{prelude}with_all_again"));
    }
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn the_quick_start_works_with_only_the_klamm_binary() {
    let Some(shell) = Shell::new() else { return };
    let broker = Node::start();
    let output = shell.sh(&(prelude(&broker.bootstrap(), Product::Klamm)
        + &commands_in("docs/get-started/quick-start.md", "klamm ").join("\n")));
    assert!(output.starts_with("hello\nhello\n") && output.contains("LAG-SECONDS"), "{output}");
    shell.sh("source <(klamm completion bash); complete -p klamm; klamm man pages; grep -q from..beginning pages/klamm-consume.1");
}
