//! Runs real edge processes on loopback addresses, with clients and tasks in the test's process.
#![cfg(test)]

mod access;
mod certificates;
mod client;
mod compression;
mod delivery;
mod lifecycle;
mod limits;
mod node;
mod pages;
mod program;
mod proxies;
mod quirks;
mod routing;
mod streams;
mod versions;
mod visits;

use std::time::Duration;

/// The bound of every wait.
const PATIENCE: Duration = Duration::from_secs(60);

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, work).await.expect("the wait has a bound")
}

async fn until(mut condition: impl AsyncFnMut() -> bool) {
    soon(async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}
