//! GetTelemetrySubscriptions and PushTelemetry, version 0 (KIP-714).
//!
//! Kafka serves these APIs only with a plug-in. Klamm exports the metrics at `/metrics` instead, and
//! advertises the APIs while a subscription exists.

use std::sync::Arc;

use klamm_host::Pool;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::get_telemetry_subscriptions::{
    GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse,
};
use klamm_protocol::messages::push_telemetry::{PushTelemetryRequest, PushTelemetryResponse};
use klamm_protocol::records::{Codec, CodecError, Scratch, decompress};

use super::context::RequestContext;
use crate::observability::telemetry::{ClientSubscription, PushedMetrics};

/// The accepted codecs, in order of preference.
const CODECS: [Codec; 4] = [Codec::Zstd, Codec::Lz4, Codec::Gzip, Codec::Snappy];

pub(super) async fn subscriptions(
    cx: RequestContext,
    request: GetTelemetrySubscriptionsRequest,
) -> GetTelemetrySubscriptionsResponse {
    let id = match request.client_instance_id {
        Uuid::ZERO => Uuid::from_random(cx.broker.host.random()),
        provided => provided,
    };
    let subscription = subscription_for(&cx, id);
    if let Err(error) =
        cx.broker.telemetry.clients().get_subscription(id, &subscription, cx.broker.host.mono())
    {
        return GetTelemetrySubscriptionsResponse { error_code: error.code(), ..Default::default() };
    }
    GetTelemetrySubscriptionsResponse {
        client_instance_id: id,
        subscription_id: subscription.id,
        accepted_compression_types: CODECS.map(|codec| codec as i8).into(),
        push_interval_ms: subscription.interval_ms.cast_signed(),
        telemetry_max_bytes: bytes_max(&cx) as i32,
        // A client pushes to different brokers over time, and deltas can be summed across all of them.
        delta_temporality: true,
        requested_metrics: subscription.metrics.into_iter().map(Into::into).collect(),
        ..Default::default()
    }
}

pub(super) async fn push(cx: RequestContext, request: PushTelemetryRequest) -> PushTelemetryResponse {
    PushTelemetryResponse {
        error_code: record_metrics(&cx, request).await.err().map_or(0, ErrorCode::code),
        ..Default::default()
    }
}

async fn record_metrics(cx: &RequestContext, request: PushTelemetryRequest) -> Result<(), ErrorCode> {
    let id = request.client_instance_id;
    let broker = &cx.broker;
    let bytes_max = bytes_max(cx);
    let subscription = subscription_for(cx, id);
    let now = broker.host.mono();

    let codec = broker.telemetry.clients().push(&request, &subscription, now)?;
    if request.metrics.len() > bytes_max {
        return Err(ErrorCode::TelemetryTooLarge);
    }
    if request.metrics.is_empty() || subscription.metrics.is_empty() {
        return Ok(());
    }

    let expires_at = subscription.expires_at(now);
    // The limit also applies to the decompressed size (CVE-2026-111073).
    let read = move || match decompress(codec, &request.metrics, bytes_max, &mut Scratch::default()) {
        Ok(data) => PushedMetrics::decode(&data, |name| subscription.includes(name))
            .map_err(|_| ErrorCode::InvalidRecord),
        Err(CodecError::TooLarge { .. }) => Err(ErrorCode::TelemetryTooLarge),
        Err(_) => Err(ErrorCode::InvalidRecord),
    };
    let report = cx.account.offload(&broker.host, Pool::Cpu, read).await?;

    let connection = Arc::downgrade(&cx.client_software);
    broker.telemetry.series().record(
        id,
        [&cx.client_id, client_software(cx)[0]],
        report,
        connection,
        now..expires_at,
    );
    Ok(())
}

fn subscription_for(cx: &RequestContext, id: Uuid) -> ClientSubscription {
    let [name, version] = client_software(cx);
    let port = cx.client_port.to_string();
    cx.broker.telemetry.subscription_for(
        &cx.broker.image.load(),
        [&id.to_string(), &cx.client_id, name, version, cx.session.identity.host(), &port],
    )
}

fn client_software(cx: &RequestContext) -> [&str; 2] {
    cx.client_software.get().map_or(["unknown"; 2], |reported| reported.each_ref().map(String::as_str))
}

fn bytes_max(cx: &RequestContext) -> usize {
    cx.broker.config.layers.integer("telemetry.max.bytes").unwrap_or(0) as usize
}
