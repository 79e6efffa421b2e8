//! Accepts TCP connections.

use std::net::SocketAddr;
use std::time::Duration;

use slog::warn;
use tokio::net::{TcpListener, TcpStream};

use super::LogLimit;

/// Pause after a failed accept, for example when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Waits for the next connection. Cancellation safe.
pub async fn accept_tcp(listener: &TcpListener, log: &LogLimit) -> (TcpStream, SocketAddr) {
    // In a flood, the tasks of earlier connections must run before new ones evict them.
    tokio::task::yield_now().await;
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                ratoon_client::tune_tcp(&stream);
                return (stream, from);
            }
            Err(error) => {
                if let Some(logger) = log.admit("accept") {
                    warn!(logger, "cannot accept a connection"; "error" => %error);
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
