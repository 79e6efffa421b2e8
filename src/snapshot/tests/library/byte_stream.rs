//! The transport over one byte stream.

use std::future::ready;

use ratoon_snapshot::transport::byte_stream::{self, StreamConnector};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy, duplex, split};

use super::*;

/// yamux hands out whole frames of 64 KiB, and here one takes a minute.
#[tokio::test(start_paused = true)]
async fn a_link_that_is_slow_but_never_silent_does_not_count_as_stalled() {
    let root = tempfile::tempdir().unwrap();
    let config = |id: u64| Config::new(id, "anywhere", root.path().join(id.to_string()));
    let source = Transfers::start(config(1), tcp()).await.unwrap();
    let serving = source.clone();
    let connector = StreamConnector::new(move |_| ready(Ok(connect_slowly(serving.clone()))));
    let receiver = Transfers::start(config(2), connector).await.unwrap();

    let state = files(&[("state", 64 << 10)]);
    let offer = source.offer(&save(&source, 7, &state), 2).unwrap();
    assert_is(&timeout(PATIENCE, receiver.pull(offer)).await.unwrap().unwrap(), &state);
}

/// Connects to a source that sends 1 KiB/s.
fn connect_slowly(source: Transfers) -> DuplexStream {
    let ((client, near), (far, server)) = (duplex(1024), duplex(1024));
    let ((mut requests, mut to_client), (mut responses, mut to_server)) = (split(near), split(far));
    tokio::spawn(async move { source.serve(byte_stream::accept(server)).await });
    tokio::spawn(async move { copy(&mut requests, &mut to_server).await });
    tokio::spawn(async move {
        let mut packet = [0; 1024];
        while let Ok(length @ 1..) = responses.read(&mut packet).await
            && to_client.write_all(&packet[..length]).await.is_ok()
        {
            sleep(Duration::from_secs(1)).await;
        }
    });
    client
}
