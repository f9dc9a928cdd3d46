//! Records of `_schemas` and requests, in any order. A line is `KEY<tab>VALUE`, a key alone for a tombstone, or
//! `METHOD<tab>TARGET<tab>BODY`.

use klamm_registry::Rehearsal;

/// Runs one input, and panics if it breaks a rule.
pub fn run(data: &[u8]) {
    let mut registry = Rehearsal::default();
    for line in data.split(|byte| *byte == b'\n') {
        let parts = Vec::from_iter(line.splitn(3, |byte| *byte == b'\t'));
        let [method, target, body] = parts[..] else {
            registry.append(parts[0], parts.get(1).copied());
            continue;
        };
        let [method, target, body] = [method, target, body].map(String::from_utf8_lossy);
        let answer = registry.call(&method, &target, body.parse().unwrap_or_default(), true);
        // Whatever the topic held, an id that is handed out is there.
        if let Some(id) = answer["id"].as_i64() {
            let found = registry.call("GET", &format!("/schemas/ids/{id}"), Default::default(), false);
            assert!(found["schema"].is_string(), "{answer}, then {found}");
        }
    }
    registry.compacted().call("GET", "/schemas?deleted&format=resolved", Default::default(), true);
}
