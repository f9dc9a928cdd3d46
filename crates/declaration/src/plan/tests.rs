//! Tests of the plans for one cluster.

use super::*;

const CLUSTER: &str = "
    topics.a_b = { partitions = 3, config = { retention.ms = -1, segment.ms = 5 } }
    topics.other = { partitions = 1, config = { segment.ms = 5 } }
    users.ann = { mechanisms = 'SCRAM-SHA-256', quota.request_percentage = 5 }
    users.bob.quota.request_percentage = 5
    acls = { allow = ['ann', 'bob'], operation = 'read', topic = 'a_b' }";
const KEEP: PlanOptions = PlanOptions { prunes: false, resets_passwords: false };
const PRUNE: PlanOptions = PlanOptions { prunes: true, ..KEEP };

fn cluster() -> State {
    let declared: Declaration = CLUSTER.parse().unwrap();
    let mut state = State { quotas: declared.quotas, acls: Some(declared.acls), ..State::default() };
    state.users.insert("ann".to_owned(), [(ScramMechanism::Sha256, 4_096)].into());

    for (name, topic) in declared.topics {
        let mut own = declared.settings[&topic_resource(&name)].clone();
        own.insert("leader.replication.throttled.replicas".to_owned(), "*".to_owned());
        let settings = own
            .into_iter()
            .map(|(key, own)| (key, Setting { own: Some(own), inherited: Some("1000".to_owned()) }));
        state.settings.insert(topic_resource(&name), settings.collect());
        state.topics.insert(
            name,
            TopicState {
                partitions: topic.partitions.unwrap(),
                replication_factor: 3,
                is_copy: false,
                is_restored: false,
            },
        );
    }
    state
}

/// Returns a line for each change, with `!` if it is risky, and then for each problem.
fn lines(plan: &Plan) -> Vec<String> {
    let changes = plan.changes.iter().map(|Change { action, risk, .. }| {
        format!("{} {}: {}{}", action.verb(), action.subject(), action.detail(), risk.map_or("", |_| "!"))
    });
    changes.chain(plan.conflicts.iter().chain(&plan.faults).map(|problem| problem.in_file("f"))).collect()
}

fn plan(text: &str, options: PlanOptions) -> Vec<String> {
    lines(&Plan::new(&text.parse().unwrap(), &cluster(), options))
}

#[test]
fn pruning_removes_only_what_the_named_subjects_have() {
    assert_eq!(plan(CLUSTER, PRUNE), [""; 0]);
    assert_eq!(plan("", PRUNE), [""; 0]);
    assert_eq!(plan("[topics.a_b]\n[users.ann]", KEEP), [""; 0]);
    assert_eq!(
        plan("[topics.a_b]\n[users.ann]", PRUNE),
        [
            "remove topic a_b: retention.ms=-1!",
            "remove topic a_b: segment.ms=5",
            "remove quota user=ann: request_percentage=5",
            "remove ACL for User:ann: ALLOW READ on TOPIC a_b (LITERAL) from *",
        ]
    );
}

#[test]
fn a_topic_can_only_grow() {
    assert_eq!(plan("topics.a_b.partitions = 4", KEEP), ["set topic a_b: partitions=4 (was 3)!"]);
    let mut refused = plan("[topics.a_b]\npartitions = 2\nreplication-factor = 1\n[topics.'a.b']", KEEP);
    refused.sort();
    let expected = [
        "f:2: topic a_b: it has 3",
        "f:3: topic a_b: its replication factor is 3",
        "f:4: topic a.b: its name collides",
    ];
    assert!(
        refused.len() == 3 && refused.iter().zip(expected).all(|(line, start)| line.starts_with(start)),
        "{refused:?}"
    );
}

#[test]
fn a_read_only_copy_is_not_changed() {
    let mut state = cluster();
    state.topics.get_mut("a_b").unwrap().is_copy = true;
    let plan = Plan::new(&"topics.a_b.config.retention.ms = 5".parse().unwrap(), &state, KEEP);
    assert_eq!((plan.changes.len(), plan.conflicts.len()), (0, 1));
}

#[test]
fn a_starting_node_skips_risks_and_conflicts() {
    let text = "topics = { a_b = { partitions = 2, config = { retention.ms = 5, segment.ms = 6 } }, new.partitions = 1 }";
    let mut plan = Plan::new(&text.parse().unwrap(), &cluster(), KEEP);
    assert_eq!(plan.skip_unsafe().len(), 2);
    assert_eq!(lines(&plan), ["create topic new: partitions=1"]);
}

#[test]
fn a_password_is_set_for_a_new_user_or_on_request() {
    assert_eq!(plan("users.ann.password-env = 'P'", KEEP), [""; 0]);
    assert_eq!(plan("users.new.password-env = 'P'", KEEP).len(), 2);
    assert!(
        plan("users.new.mechanisms = 'scram-sha-512'", KEEP)[0]
            .ends_with("add password-file or password-env")
    );

    let reset = plan(
        "users.ann = { password-env = 'P', mechanisms = 'SCRAM-SHA-512' }",
        PlanOptions { resets_passwords: true, ..KEEP },
    );
    assert_eq!(
        reset,
        ["set user ann: password for SCRAM-SHA-512", "set user ann: password for SCRAM-SHA-256"]
    );
}

#[test]
fn mistakes_that_no_dry_run_finds_are_refused() {
    for (text, expected) in [
        ("topics.__consumer_offsets.partitions = 3", "only the brokers create it"),
        ("[users.'User:ann']", "without User:"),
        ("users.ann = { password-env = 'P', mechanisms = 'SCRAM-SHA-512' }", "--reset-passwords"),
        ("acls = { deny = 'a', operation = 'all', topic = 't', host = '10.0.0.0/99' }", "CIDR"),
        ("acls = { deny = 'a', operation = 'all', topic = 't', host = '10.0.0.0/8' }", "metadata.version"),
    ] {
        assert!(plan(text, KEEP).last().unwrap().contains(expected), "{text}");
    }
}

#[test]
fn removing_an_administrators_access_is_risky() {
    let administrator: Declaration =
        "acls = { allow = 'ops', operation = 'all', cluster = true }".parse().unwrap();
    let state = State { acls: Some(administrator.acls), ..State::default() };
    assert_eq!(Plan::new(&"[users.ops]".parse().unwrap(), &state, PRUNE).risks().len(), 1);
}

#[test]
fn a_removed_denial_is_a_risk_and_a_lower_minimum_is_a_warning() {
    let mut state = cluster();
    let two = Setting { own: Some("2".to_owned()), inherited: None };
    state.settings.insert(all_brokers(), [(REQUIRED_BROKER_KEY.to_owned(), two)].into());
    state.acls = Some(
        "acls = { deny = 'eve', operation = 'read', topic = 'a_b' }".parse::<Declaration>().unwrap().acls,
    );

    let wanted = "brokers.config.min.insync.replicas = 1\n[users.eve]".parse().unwrap();
    let plan = Plan::new(&wanted, &state, PRUNE);
    let risks = plan.changes.iter().map(|change| change.risk);
    assert_eq!(Vec::from_iter(risks), [None, Some(Risk::GrantsAccess)]);
    assert!(plan.warnings.iter().any(|warning| warning.message.contains(REQUIRED_BROKER_KEY)));
}

#[test]
fn an_automatic_minimum_is_set_before_topics_are_created() {
    let mut state = cluster();
    let automatic = Setting { own: None, inherited: Some("1".to_owned()) };
    state.settings.insert(all_brokers(), [(REQUIRED_BROKER_KEY.to_owned(), automatic)].into());
    let plan =
        Plan::new(&"brokers.config.min.insync.replicas = 1\n[topics.new]".parse().unwrap(), &state, KEEP);
    let requests = crate::requests::Request::group(&plan.changes);
    assert!(matches!(requests[0].actions[..], [Action::Setting { .. }]) && requests.len() == 2);
}

#[test]
fn pruning_keeps_the_minimum_that_the_controller_gives_a_new_topic() {
    for (replication_factor, own, change_count) in [(3, "2", 0), (3, "3", 1), (2, "2", 1)] {
        let mut state = cluster();
        state.topics.retain(|name, _| name == "a_b");
        state.topics.get_mut("a_b").unwrap().replication_factor = replication_factor;
        let setting = Setting { own: Some(own.to_owned()), inherited: Some("1".to_owned()) };
        state.settings.insert(topic_resource("a_b"), [(REQUIRED_BROKER_KEY.to_owned(), setting)].into());
        assert_eq!(Plan::new(&"[topics.a_b]".parse().unwrap(), &state, PRUNE).changes.len(), change_count);
    }
}

#[test]
fn a_retention_that_a_restore_has_lifted_must_be_declared() {
    for (is_restored, text, expected) in
        [(true, "[topics.a_b]", true), (true, CLUSTER, false), (false, "[topics.a_b]", false)]
    {
        let mut state = cluster();
        state.topics.get_mut("a_b").unwrap().is_restored = is_restored;
        assert_eq!(Plan::new(&text.parse().unwrap(), &state, KEEP).has_lifted_retention, expected);
    }
}
