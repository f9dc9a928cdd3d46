//! AlterUserScramCredentials, version 0 (KIP-554). The salted password goes no further than this handler. The
//! controller receives only the keys that are derived from it.

use klamm_cluster::controller::{ScramChange, questions};
use klamm_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
};
use klamm_security::scram::Hash;

use super::context::AdminContext;
use crate::request::{CloseReason, told};
use klamm_host::Host;

pub(super) async fn handle<H: Host>(
    cx: AdminContext<H>,
    request: AlterUserScramCredentialsRequest,
) -> Result<AlterUserScramCredentialsResponse, CloseReason> {
    let deleted = request.deletions.iter().map(|it| ScramChange {
        user: it.name.to_string(),
        mechanism: it.mechanism,
        credential: None,
    });
    let set = request.upsertions.iter().map(|it| {
        // The controller rejects unknown mechanisms.
        let hash = if it.mechanism == Hash::Sha256 as i8 { Hash::Sha256 } else { Hash::Sha512 };
        let credential = Some(hash.credential(&it.salt, &it.salted_password, it.iterations));
        ScramChange { user: it.name.to_string(), mechanism: it.mechanism, credential }
    });
    let question = questions::alter_scram(deleted.chain(set).collect());
    let results = cx.decide(question).await?.into_iter().map(|(user, result)| {
        let (error_code, error_message) = told(result);
        AlterUserScramCredentialsResult { user: user.into(), error_code, error_message }
    });
    Ok(AlterUserScramCredentialsResponse { results: results.collect(), ..Default::default() })
}
