//! Tests logins through a company's identity provider. The scenarios are the scripts in `identity/`.

use crate::backup::with_java;
use crate::connect::scenario;

#[test]
#[ignore = "interop: needs Python and Java"]
fn kafka_with_oauth_between_nodes_is_replaced_node_by_node_while_tokens_expire() {
    scenario("identity/oauth_nodes.py", with_java);
}
