//! Tests logins through a company's identity provider. The scenarios are the scripts in `identity/`.

use std::process::Command;

use klamm_e2e::{cache, skip};

use crate::backup::with_java;
use crate::connect::{scenario, scenario_with};
use crate::console::SELENIUM;

fn require_all(name: &str, programs: &[&str]) -> Option<()> {
    programs.iter().try_for_each(|program| skip::require(name, program).map(drop))
}

fn with_kdc(name: &str, command: &mut Command) -> Option<()> {
    require_all(name, &["/usr/sbin/krb5kdc", "/usr/sbin/kadmin.local", "kinit", "kcat"])?;
    with_java(name, command)
}

#[test]
#[ignore = "interop: needs Python and Java"]
fn kafka_with_oauth_between_nodes_is_replaced_node_by_node_while_tokens_expire() {
    scenario("identity/oauth_nodes.py", with_java);
}

#[test]
#[ignore = "interop: needs Python, Java and MIT Kerberos"]
fn kafka_with_kerberos_between_nodes_is_replaced_node_by_node_while_tickets_expire() {
    scenario("identity/kerberos_nodes.py", with_kdc);
}

#[test]
#[ignore = "interop: needs Python, Java, kcat and MIT Kerberos"]
fn clients_log_in_with_kerberos_and_bad_tickets_are_rejected() {
    scenario("identity/kerberos_clients.py", with_kdc);
}

#[test]
#[ignore = "interop: needs Python"]
fn msk_tokens_have_the_signature_that_amazons_signer_gives_them() {
    scenario_with("identity/msk.py", &["aws-msk-iam-sasl-signer-python==1.0.2"], |name, _| {
        require_all(name, &["openssl"])
    });
}

#[test]
#[ignore = "interop: needs user namespaces, Python, Node.js and Tinyproxy"]
fn programs_keep_running_while_their_provider_changes_keys_and_fails() {
    scenario("identity/rotation.py", |name, command| {
        command.env("WORDCOUNT", env!("CARGO_BIN_EXE_wordcount"));
        command.env("npm_config_cache", cache::folder().join("npm"));
        require_all(name, &["npm", "openssl", "tinyproxy", "unshare"])
    });
}

#[test]
#[ignore = "interop: needs Python, Node.js and Chromium"]
fn a_user_signs_in_to_the_console_through_openid_connect() {
    scenario_with("identity/sign_on.py", &[SELENIUM], |name, command| {
        command.env("npm_config_cache", cache::folder().join("npm"));
        require_all(name, &["chromium", "chromedriver", "npm"])
    });
}
