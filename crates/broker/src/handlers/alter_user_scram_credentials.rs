//! AlterUserScramCredentials, version 0 (KIP-554). The salted password goes no further than this handler. The
//! controller receives only the keys that are derived from it.

use klamm_cluster::controller::{ScramChange, requests};
use klamm_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
};
use klamm_security::scram::Hash;

use super::context::AdminContext;
use crate::request::{CloseReason, error_code_and_message};

pub(super) async fn handle(
    cx: AdminContext,
    request: AlterUserScramCredentialsRequest,
) -> Result<AlterUserScramCredentialsResponse, CloseReason> {
    let deleted = request.deletions.iter().map(|deletion| ScramChange {
        user: deletion.name.to_string(),
        mechanism: deletion.mechanism,
        credential: None,
    });
    let upserted = request.upsertions.iter().map(|upsertion| {
        // The controller rejects unknown mechanisms.
        let hash = if upsertion.mechanism == Hash::Sha256 as i8 { Hash::Sha256 } else { Hash::Sha512 };
        let credential =
            Some(hash.credential(&upsertion.salt, &upsertion.salted_password, upsertion.iterations));
        ScramChange { user: upsertion.name.to_string(), mechanism: upsertion.mechanism, credential }
    });
    let command = requests::alter_scram(deleted.chain(upserted).collect());
    let results = cx.call_controller(command).await?.into_iter().map(|(user, result)| {
        let (error_code, error_message) = error_code_and_message(result);
        AlterUserScramCredentialsResult { user: user.into(), error_code, error_message }
    });
    Ok(AlterUserScramCredentialsResponse { results: results.collect(), ..Default::default() })
}
