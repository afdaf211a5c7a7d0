use http_body_util::{BodyExt, StreamBody};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::*;

/// Creates a body, and a channel through which the test sends the body's content.
fn channel_body() -> (mpsc::Sender<Result<Frame<Bytes>, Status>>, Body) {
    let (feed, frames) = mpsc::channel(64);
    (feed, Body::new(StreamBody::new(ReceiverStream::new(frames))))
}

async fn send_text(feed: &mpsc::Sender<Result<Frame<Bytes>, Status>>, text: &'static str) {
    feed.send(Ok(Frame::data(Bytes::from_static(text.as_bytes())))).await.unwrap();
}

async fn receive(attempt: &mut AttemptBody) -> Bytes {
    attempt.frame().await.unwrap().unwrap().into_data().unwrap()
}

#[tokio::test]
async fn only_the_newest_forwarding_attempt_can_read_the_request_body() {
    let (feed, body) = channel_body();
    let replay = ReplayBody::new(body);
    let mut first = replay.attempt().unwrap();
    send_text(&feed, "one").await;
    assert_eq!(receive(&mut first).await, "one");
    let mut second = replay.attempt().unwrap();
    assert!(first.frame().await.unwrap().is_err(), "two readers would share the data");
    send_text(&feed, "two").await;
    assert_eq!(receive(&mut second).await, "one");
    assert_eq!(receive(&mut second).await, "two");
    let trailers = HeaderMap::from_iter([(http::header::TE, "x".parse().unwrap())]);
    feed.send(Ok(Frame::trailers(trailers.clone()))).await.unwrap();
    drop(feed);
    assert_eq!(second.frame().await.unwrap().unwrap().into_trailers().unwrap(), trailers);
    let third = replay.attempt().unwrap().collect().await.unwrap();
    assert_eq!(third.trailers(), Some(&trailers));
    assert_eq!(third.to_bytes(), "onetwo");
}

#[tokio::test]
async fn oversized_request_body_cannot_be_replayed() {
    let (feed, body) = channel_body();
    let replay = ReplayBody::new(body);
    let mut first = replay.attempt().unwrap();
    let (chunk, mut length) = (Bytes::from(vec![7; 1 << 20]), 0);
    for _ in 0..6 {
        feed.send(Ok(Frame::data(chunk.clone()))).await.unwrap();
        length += receive(&mut first).await.len();
    }
    assert_eq!(length, 6 << 20);
    assert!(replay.0.lock().stored.is_empty());
    assert!(replay.attempt().is_none());
}

#[tokio::test]
async fn request_body_is_not_buffered_after_the_response_starts() {
    let (feed, body) = channel_body();
    let replay = ReplayBody::new(body);
    let mut only = replay.attempt().unwrap();
    replay.stop_storing();
    send_text(&feed, "one").await;
    assert_eq!(receive(&mut only).await, "one");
    assert!(replay.0.lock().stored.is_empty());
    drop(feed);
    assert!(only.frame().await.is_none());
}

#[tokio::test]
async fn empty_request_body_is_reported_as_complete() {
    assert!(ReplayBody::new(Body::empty()).attempt().unwrap().is_end_stream());
}

#[tokio::test]
async fn response_ends_with_an_error_when_leadership_is_lost() {
    let (feed, body) = channel_body();
    let mut answer = WhileLeading::new(body, std::future::ready(()));
    send_text(&feed, "done").await;
    assert_eq!(answer.frame().await.unwrap().unwrap().into_data().unwrap(), "done");
    let trailers = answer.frame().await.unwrap().unwrap().into_trailers().unwrap();
    let status = Status::from_header_map(&trailers).unwrap();
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert!(status.message().contains("the leader of the swarm has changed"), "{status}");
    assert!(answer.frame().await.is_none() && answer.is_end_stream());
}

#[tokio::test]
async fn failed_forwarding_attempt_leaves_the_request_body_intact() {
    for attempts in 0..2 {
        let (feed, body) = channel_body();
        let replay = ReplayBody::new(body);
        send_text(&feed, "one").await;
        for _ in 0..attempts {
            assert_eq!(receive(&mut replay.attempt().unwrap()).await, "one");
        }
        let body = replay.into_body().unwrap();
        send_text(&feed, "two").await;
        drop(feed);
        assert_eq!(body.collect().await.unwrap().to_bytes(), "onetwo", "after {attempts} attempts");
    }
}
