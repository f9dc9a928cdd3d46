//! Slow, silent and failing stores.

use tokio::time::{Instant, timeout};

use super::*;

const COMPLETION: &str = "<CompleteMultipartUpload";

#[tokio::test(start_paused = true)]
async fn a_slow_upload_is_sent_once() {
    for (delay_seconds, blanks) in [(400, 0), (0, 100)] {
        let server = Server::new(move |request| {
            if request.contains(COMPLETION) { Reply { delay_seconds, blanks, ..ok() } } else { ok() }
        });
        upload(&server.s3(), 8 << 20).await.unwrap();
        assert_eq!(server.count(""), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn small_operations_fail_within_a_minute() {
    for (delay_seconds, blanks, attempts_min) in [(9_999, 0, 3), (0, 9_999, 1)] {
        let server = Server::new(move |_| Reply { delay_seconds, blanks, ..ok() });
        let bucket = server.s3();
        let limit = Duration::from_secs(61);

        timeout(limit, bucket.get("k", 0..1)).await.unwrap().unwrap_err();
        timeout(limit, bucket.put("k", "v".into())).await.unwrap().unwrap_err();
        assert!(server.count("GET ") >= attempts_min);
    }
}

#[tokio::test(start_paused = true)]
async fn only_transient_failures_are_repeated_and_not_forever() {
    for step in ["partNumber", COMPLETION] {
        for (status, seconds, succeeds) in
            [(503, 200, true), (404, 200, true), (0, 200, true), (503, 400, false), (403, 3, false)]
        {
            let end = Instant::now() + Duration::from_secs(seconds);
            let server = Server::new(move |request| {
                if request.contains(step) && Instant::now() < end { reply(status, "") } else { ok() }
            });
            assert_eq!(upload(&server.s3(), 9).await.is_ok(), succeeds, "{step} {status}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_completion_counts_if_the_object_has_the_right_size() {
    let server = Server::new(|request| match request {
        _ if request.contains(COMPLETION) => reply(404, "<Code>NoSuchUpload</Code>"),
        _ if request.starts_with("GET") => {
            Reply { headers: "content-range: bytes 0-0/9\r\n", ..reply(206, "x") }
        }
        _ => ok(),
    });
    upload(&server.s3(), 9).await.unwrap();
    upload(&server.s3(), 10).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn dropping_an_operation_stops_its_transfer() {
    let server = Server::new(|_| ok());
    let bucket = server.s3();
    timeout(Duration::from_secs(5), upload(&bucket, 8 << 20)).await.unwrap_err();

    sleep(Duration::from_secs(999)).await;
    assert_eq!(server.count("partNumber"), 0);
    bucket.abort_dropped_uploads().await.unwrap();
    assert_eq!(server.count("DELETE"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_abort_is_repeated_until_it_succeeds() {
    let end = Instant::now() + Duration::from_secs(100);
    let server = Server::new(move |request| {
        if request.starts_with("DELETE") && Instant::now() < end { reply(404, "") } else { ok() }
    });
    let bucket = server.s3();
    upload(&bucket, 1).await.unwrap();
    bucket.begin_upload("other").await.unwrap().abort().await.unwrap_err();
    bucket.abort_dropped_uploads().await.unwrap_err();

    tokio::time::sleep_until(end).await;
    for _ in 0..2 {
        bucket.abort_dropped_uploads().await.unwrap();
        assert_eq!(server.count("DELETE"), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_bare_404_is_not_a_deletion() {
    for scheme in ["s3", "gs", "az"] {
        let bucket = Server::new(|_| reply(404, "no route")).open(with_keys(scheme), &[]).unwrap();
        assert!(matches!(bucket.delete("NoSuchKey").await, Err(StoreError::Failed(_))), "{scheme}");
    }
    for scheme in ["s3", "gs"] {
        let server = Server::new(|_| reply(404, "<Code>NoSuchKey</Code>"));
        server.open(with_keys(scheme), &[]).unwrap().delete("k").await.unwrap();
    }
}
