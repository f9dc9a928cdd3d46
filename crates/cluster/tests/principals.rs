//! Tests that an invalid ACL or credential fails without affecting the others, and that the number of
//! delegation tokens is limited.

use klamm_cluster::controller::{AclFilter, ControllerCommand, ControllerReply, ScramChange, TokenChange};
use klamm_cluster::image::{AclEntry, DelegationToken, ScramCredential, Secret};
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::error_code::ErrorCode::*;
use klamm_protocol::time::WallMs;

use crate::reassignment::cluster;
use crate::world::World;

#[test]
fn only_valid_acls_are_stored_and_duplicates_are_stored_once() {
    let acl = |(resource_type, name, pattern_type, principal): (i8, &str, i8, &str)| AclEntry {
        resource_type,
        resource_name: name.into(),
        pattern_type,
        principal: principal.into(),
        host: "*".into(),
        operation: 3,
        permission_type: 3,
    };
    let valid = (2, "t", 3, "User:a");
    let acls =
        [(4, "t", 3, "User:a"), (2, "", 3, "User:a"), (2, "t", 1, "User:a"), (2, "t", 3, "a"), valid, valid];
    let mut world = cluster();
    let reply = world.execute(ControllerCommand::CreateAcls(acls.map(acl).into()));
    let ControllerReply::CreateAcls(results) = reply else { panic!("{reply:?}") };
    let codes: Vec<_> =
        results.into_iter().map(|result| result.err().map_or(None, |error| error.code)).collect();
    assert_eq!(codes, [InvalidRequest, InvalidRequest, InvalidRequest, InvalidRequest, None, None]);
    assert_eq!(world.replayed().acls().len(), 1);
}

proptest::proptest! {
    #[test]
    #[ignore = "slow"]
    fn a_filter_selects_what_it_matches(
        acls in proptest::collection::vec(("[ab*]{1,2}", 3..=4_i8, "User:[ab]{1,2}"), 0..12),
        filters in proptest::collection::vec((proptest::option::of("[ab*]{1,3}"), 1..=4_i8, proptest::option::of("User:[ab]")), 4),
    ) {
        let acl = |(name, pattern_type, principal): (String, i8, String)| AclEntry {
            resource_type: 2,
            resource_name: name.into(),
            pattern_type,
            principal: principal.into(),
            host: "*".into(),
            operation: 3,
            permission_type: 3,
        };
        let mut world = cluster();
        world.execute(ControllerCommand::CreateAcls(acls.into_iter().map(acl).collect()));

        for (resource_name, pattern_type, principal) in filters {
            let filter = AclFilter { resource_type: 1, resource_name, pattern_type, principal, host: Option::None, operation: 1, permission_type: 1 };
            let image = world.replayed();
            let matching = image.acls().iter().filter(|(_, acl)| filter.matches(acl)).map(|(id, acl)| (*id, acl));
            proptest::prop_assert!(filter.select(&image).into_iter().eq(matching));
            world.execute(ControllerCommand::DeleteAcls(vec![filter]));
        }
    }
}

#[test]
fn only_valid_scram_credentials_are_stored() {
    let secret = || Secret(vec![1].into());
    let change = |(user, mechanism, iterations): (&str, i8, i32)| ScramChange {
        user: user.to_owned(),
        mechanism,
        credential: (iterations > 0).then(|| ScramCredential {
            salt: secret(),
            stored_key: secret(),
            server_key: secret(),
            iterations,
        }),
    };
    let changes = [
        ("a", 1, 4_096),
        ("a", 2, 4_096),
        ("b", 3, 4_096),
        ("b", 1, 4_096),
        ("c", 1, 4_095),
        ("d", 1, 0),
        ("e", 1, 4_096),
    ];

    let mut world = cluster();
    let reply = world.execute(ControllerCommand::AlterScram(changes.map(change).into()));
    let ControllerReply::AlterScram(results) = reply else { panic!("{reply:?}") };

    let codes: Vec<_> =
        results.into_iter().map(|(_, result)| result.err().map_or(None, |error| error.code)).collect();
    assert_eq!(
        codes,
        [DuplicateResource, UnsupportedSaslMechanism, UnacceptableCredential, ResourceNotFound, None]
    );
    assert_eq!(world.replayed().scram().len(), 1);
}

#[test]
fn a_user_loses_its_tokens_with_its_last_credential() {
    let mut world = cluster();
    let secret = || Secret(vec![1].into());
    let credential =
        ScramCredential { salt: secret(), stored_key: secret(), server_key: secret(), iterations: 4_096 };
    for (id, owner, requester) in
        [("1", "User:a", "User:b"), ("2", "User:b", "User:a"), ("3", "User:b", "User:b")]
    {
        let change = TokenChange::Create(DelegationToken {
            owner: owner.into(),
            requester: requester.into(),
            renewers: Vec::new(),
            issue_timestamp_ms: 0,
            max_timestamp_ms: 9,
            expiration_timestamp_ms: 9,
        });
        world.execute(ControllerCommand::ChangeToken { id: id.to_owned(), change, now: WallMs(0) });
    }

    for (mechanism, is_set, token_count) in [(1, true, 3), (2, true, 3), (1, false, 3), (2, false, 1)] {
        let change =
            ScramChange { user: "a".to_owned(), mechanism, credential: is_set.then(|| credential.clone()) };
        world.execute(ControllerCommand::AlterScram(vec![change]));
        assert_eq!(world.replayed().tokens().len(), token_count);
    }
}

#[test]
fn a_requester_is_limited_to_ten_thousand_tokens() {
    let mut world = cluster();
    let create = |world: &mut World, id: i32, requester: &str| {
        let token = DelegationToken {
            owner: "User:a".into(),
            requester: requester.into(),
            renewers: Default::default(),
            issue_timestamp_ms: 0,
            max_timestamp_ms: 9,
            expiration_timestamp_ms: 9,
        };
        let id = id.to_string();
        let change = TokenChange::Create(token);
        let reply = world.execute(ControllerCommand::ChangeToken { id, change, now: WallMs(0) });
        matches!(reply, ControllerReply::ChangeToken(Ok(_)))
    };
    assert!(create(&mut world, 0, "User:a"));
    let Some((_, MetadataRecord::DelegationToken(mut record))) = world.log.pop() else {
        panic!("expected a token")
    };
    for id in 1..9_999 {
        record.token_id = id.to_string().into();
        world.controller.apply(world.image().next_offset(), &record.clone().into());
    }

    let created = [(-1, "User:a"), (-2, "User:a"), (-3, "User:b")]
        .map(|(id, requester)| create(&mut world, id, requester));
    assert_eq!(created, [true, false, true]);
}
