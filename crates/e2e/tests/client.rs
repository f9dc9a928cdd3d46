//! Tests `klamm-client` and the commands built on it. The same suite runs against Klamm and Apache Kafka.
//! Most of it consists of the shell scripts in `client/`, which run commands as a user would type them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};

use klamm_e2e::broker::{self, Broker};
use klamm_e2e::cluster::Cluster;
use klamm_e2e::exactly_once::faults::Kinds;
use klamm_e2e::exactly_once::series::Series;
use klamm_e2e::kafka::{Layout, Node};
use klamm_e2e::pages::commands_of;
use klamm_e2e::server::{Product, Server};
use klamm_e2e::wait;

use crate::desk::{AUTHORIZER, Desk, PLAIN};

macro_rules! against_both {
    ($($test:ident),*) => {$(
        mod $test {
            use super::*;

            #[test]
            #[ignore = "interop: needs Java, kcat and OpenSSL"]
            fn klamm() {
                Desk::new().inspect(|shell| $test(shell, Product::Klamm));
            }

            #[test]
            #[ignore = "interop: needs Java, kcat and OpenSSL"]
            fn kafka() {
                Desk::new().inspect(|shell| $test(shell, Product::Kafka(&shell.tools)));
            }
        }
    )*};
}
against_both!(commands, kafka_tool_names, tls_and_sasl, with_other_clients, exactly_once);

mod lag;
mod strangers;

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
fn head(address: &str, product: Product<'_>) -> String {
    let is_kafka = matches!(product, Product::Kafka(_));
    format!(
        "export B={address} KLAMM_BOOTSTRAP_SERVER={address} IS_KAFKA={is_kafka}\n{}\n",
        include_str!("client/words.sh")
    )
}

fn serving<'a>(desk: &Desk, product: Product<'a>) -> (Server<'a>, String) {
    let mut server = Server::new(product, desk.folder.path(), None, SETTINGS);
    server.start();
    let head = head(&server.bootstrap(), product);
    (server, head)
}

fn commands(desk: &Desk, product: Product<'_>) {
    let (mut server, head) = serving(desk, product);
    for script in [include_str!("client/week.sh"), include_str!("client/records.sh")] {
        desk.sh(&format!("{head}{script}"));
    }
    // Kill the broker while a producer and a group member are running.
    let write = "seq 9999 | klamm produce steady --rate 2000 & klamm consume steady -g steady --from-beginning -n 9999 > steady";
    std::thread::scope(|scope| {
        scope.spawn(|| {
            desk.sh(&format!("{head}klamm topic create steady; {write}; wait $!; seq 9999 | cmp - steady"))
        });
        wait::until("records", || std::fs::metadata(desk.path("steady")).ok().filter(|file| file.len() > 0));
        server.kill_9();
        server.start();
    });
}

fn kafka_tool_names(desk: &Desk, product: Product<'_>) {
    let (server, _) = serving(desk, product);
    desk.sh("klamm links ours");
    let run = |first: &str, line: &str| {
        desk.try_sh(&format!("set +eu; export B={} PATH={first}$PATH\n{line}", server.bootstrap()))
    };
    for line in include_str!("client/kafka_names.txt").lines() {
        let compared = line.strip_prefix("= ");
        let ours = run("$PWD/ours:", line.trim_start_matches("= "));
        match compared.map(|line| run("", line)) {
            Some(kafkas) => assert_eq!((ours.status, ours.stdout), (kafkas.status, kafkas.stdout), "{line}"),
            None => assert!(ours.status.success(), "{line}: {ours:?}"),
        }
    }
}

fn with_other_clients(desk: &Desk, product: Product<'_>) {
    let (server, head) = serving(desk, product);
    desk.sh(&format!("{head}{}", include_str!("client/strangers.sh")));
    std::thread::scope(|scope| {
        for (kind, address) in
            ["range", "cooperative-sticky", "consumer"].map(|kind| (kind, server.bootstrap()))
        {
            scope.spawn(move || strangers::share_a_group(&desk.tools, &address, kind));
        }
    });
}

fn exactly_once(desk: &Desk, product: Product<'_>) {
    let kinds = if let Product::Klamm = product { Kinds::Both } else { Kinds::Suspensions };
    let series = Series {
        product,
        seed: 1,
        rounds: 0..1,
        faults: 3,
        kinds,
        cuts: true,
        java: None,
        is_own_client: true,
    };
    if let Err(failure) = series.run(desk.folder.path()) {
        panic!("{:#?}", failure.anomalies);
    }
}

fn tls_and_sasl(desk: &Desk, product: Product<'_>) {
    let is_kafka = matches!(product, Product::Kafka(_));
    let sasl = "listener.name.sasl_ssl";
    let modules = "org.apache.kafka.common.security";
    let mut text = format!(
        "log.dirs={}\nssl.keystore.type=PEM\nssl.keystore.location={}\nssl.truststore.type=PEM\nssl.truststore.location={}\n\
         listener.name.ssl.ssl.client.auth=required\n{sasl}.plain.sasl.jaas.config={PLAIN} required user_ann=\"ann-secret\";\n\
         {sasl}.scram-sha-256.sasl.jaas.config={modules}.scram.ScramLoginModule required;\n\
         {sasl}.scram-sha-512.sasl.jaas.config={modules}.scram.ScramLoginModule required;\n\
         sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        desk.path("data"),
        desk.path("server.pem"),
        desk.path("ca.crt"),
    );
    // Klamm does not accept unsigned tokens. Signed tokens are tested in `tenants/logins.py`.
    if is_kafka {
        text += &format!(
            ",OAUTHBEARER\nconnections.max.reauth.ms=2500\n{sasl}.oauthbearer.sasl.jaas.config={modules}.oauthbearer.OAuthBearerLoginModule required;"
        );
    }
    // The certificate covers only the IP address, so that it does not match the name `localhost`.
    desk.sh("NAMES=IP:127.0.0.1 issue server ca /CN=server");
    let node = Node::new(
        &desk.tools,
        desk.folder.path(),
        Layout::Static,
        1,
        &Vec::from_iter(text.lines().filter_map(|line| line.split_once('='))),
    );
    let add_listener = |protocol: &str| {
        let address = SocketAddr::from(([127, 0, 0, 1], broker::reserve_port()));
        node.add_listener(protocol, address);
        address
    };
    let tls = add_listener("SSL");
    let logins = add_listener("SASL_SSL");
    let _running = if is_kafka { Ok((node.format(), node.start_kafka())) } else { Err(node.klamm().start()) };
    let endpoint = token_endpoint(desk.path("token"));
    desk.sh(&format!(
        "{}TLS={tls} LOGINS={logins} HTTP={endpoint}\n{}",
        head(&node.bootstrap(), product),
        include_str!("client/doors.sh")
    ));
}

/// Starts an OAuth token endpoint. It returns the token in `file` to the client `app:secret`, and 401 to all
/// others.
fn token_endpoint(file: String) -> SocketAddr {
    endpoint(move |head, _| match head.contains("Basic YXBwOnNlY3JldA==") {
        true => {
            (200, serde_json::json!({"access_token": std::fs::read_to_string(&file).unwrap()}).to_string())
        }
        false => (401, r#"{"error":"invalid_client"}"#.to_owned()),
    })
}

/// Starts an HTTP server. `respond` maps a request's head and body to a status and a response body.
fn endpoint(mut answer: impl FnMut(&str, &[u8]) -> (u16, String) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten().map(BufReader::new) {
            let head: Vec<_> =
                (&mut client).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            if client.read_exact(&mut body).is_ok() {
                let (status, body) = answer(&head.join("\n"), &body);
                let _ = client.get_mut().write_all(
                    format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes(),
                );
                let _ = std::io::copy(&mut client, &mut std::io::sink());
            }
        }
    });
    address
}

/// With `KLAMM_CLIENT_LONG` set, this also runs against three Kafka nodes.
#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn partitions_are_moved_and_nodes_restarted() {
    for is_kafka in
        [false, true].into_iter().take(if std::env::var_os("KLAMM_CLIENT_LONG").is_some() { 2 } else { 1 })
    {
        let Some(desk) = Desk::new() else { return };
        let product = if is_kafka { Product::Kafka(&desk.tools) } else { Product::Klamm };
        let mut cluster = Cluster::start(
            &[product; 3],
            desk.folder.path(),
            false,
            // Leadership must move only on request, even on a busy machine.
            &[("auto.leader.rebalance.enable", "false"), ("broker.session.timeout.ms", "30000")],
        );
        let head = head(&cluster.bootstrap(), product) + include_str!("client/cluster.sh");
        desk.sh(&format!("{head}move"));
        cluster.stop(0);
        desk.sh(&format!("{head}without_node_1"));
        cluster.start_stopped();
        desk.sh(&format!("{head}with_all_again"));
    }
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn the_quick_start_works_with_only_the_klamm_binary() {
    let Some(desk) = Desk::new() else { return };
    let broker = Broker::start();
    let said = desk.sh(&(head(&broker.bootstrap(), Product::Klamm)
        + &commands_of("docs/quick-start.md", "klamm ").join("\n")));
    assert!(said.starts_with("hello\nhello\n") && said.contains("LAG-SECONDS"), "{said}");
    desk.sh("source <(klamm completion bash); complete -p klamm; klamm man pages; grep -q from..beginning pages/klamm-consume.1");
}
