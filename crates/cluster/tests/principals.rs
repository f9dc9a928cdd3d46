//! A malformed ACL or credential fails alone.

use klamm_cluster::controller::{ControllerCommand, ControllerReply, ScramChange};
use klamm_cluster::image::{AclEntry, ScramCredential, Secret};
use klamm_protocol::error_code::ErrorCode::*;

use crate::reassignment::cluster;

#[test]
fn a7_only_sound_acls_are_stored_and_each_once() {
    let acl = |(resource_type, name, pattern_type, principal): (i8, &str, i8, &str)| AclEntry {
        resource_type,
        resource_name: name.into(),
        pattern_type,
        principal: principal.into(),
        host: "*".into(),
        operation: 3,
        permission_type: 3,
    };
    let sound = (2, "t", 3, "User:a");
    let acls =
        [(4, "t", 3, "User:a"), (2, "", 3, "User:a"), (2, "t", 1, "User:a"), (2, "t", 3, "a"), sound, sound];
    let mut world = cluster();
    let reply = world.ask(ControllerCommand::CreateAcls(acls.map(acl).into()));
    let ControllerReply::CreateAcls(results) = reply else { panic!("{reply:?}") };
    let codes: Vec<_> = results.into_iter().map(|it| it.err().map_or(None, |error| error.code)).collect();
    assert_eq!(codes, [InvalidRequest, InvalidRequest, InvalidRequest, InvalidRequest, None, None]);
    assert_eq!(world.replayed().acls().len(), 1);
}

#[test]
fn s5_only_sound_credentials_are_stored() {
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
    let changes =
        [("a", 1, 4_096), ("a", 2, 4_096), ("b", 3, 4_096), ("c", 1, 4_095), ("d", 1, 0), ("e", 1, 4_096)];
    let mut world = cluster();
    let reply = world.ask(ControllerCommand::AlterScram(changes.map(change).into()));
    let ControllerReply::AlterScram(results) = reply else { panic!("{reply:?}") };
    let codes: Vec<_> =
        results.into_iter().map(|(_, it)| it.err().map_or(None, |error| error.code)).collect();
    assert_eq!(
        codes,
        [DuplicateResource, UnsupportedSaslMechanism, UnacceptableCredential, ResourceNotFound, None]
    );
    assert_eq!(world.replayed().scram().len(), 1);
}
