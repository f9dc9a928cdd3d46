//! SaslHandshake and SaslAuthenticate when no authentication is expected: on a listener without SASL, or
//! after the client has authenticated.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};

pub(crate) async fn handshake<C>(_: C, _: SaslHandshakeRequest) -> SaslHandshakeResponse {
    SaslHandshakeResponse { error_code: ErrorCode::IllegalSaslState.code(), ..Default::default() }
}

pub(crate) async fn authenticate<C>(_: C, _: SaslAuthenticateRequest) -> SaslAuthenticateResponse {
    let error_message = Some("SaslAuthenticate request received after successful authentication".into());
    SaslAuthenticateResponse {
        error_code: ErrorCode::IllegalSaslState.code(),
        error_message,
        ..Default::default()
    }
}
