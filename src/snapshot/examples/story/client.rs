//! What the story asks of the nodes, and the client that asks.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::rpc::Blob;
use super::{FOUNDERS, Result, endpoint, ensure, retry};

/// The size of every value. One record fills a page of SQLite.
pub const VALUE_BYTES: usize = 4_000;

/// The request of the RPC method `command`. The reply is a [`Status`].
#[derive(Clone, Serialize, Deserialize)]
pub enum Command {
    Status,
    Put(Put),
    AddLearner(u64),
    TransferLeader(u64),
}

/// Writes the values of consecutive keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Put {
    pub first_key: u32,
    pub values: Blob,
}

impl Put {
    /// The values cannot be compressed, so each byte of them must cross the wire.
    pub(super) fn random(first_key: u32, records: u32) -> Put {
        let mut values = vec![0; records as usize * VALUE_BYTES];
        blake3::Hasher::new().update(&rand::random::<[u8; 8]>()).finalize_xof().fill(&mut values);
        Put { first_key, values: Blob(values) }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Status {
    pub is_leader: bool,
    pub term: u64,
    /// The index of the last entry that was removed from the log.
    pub compacted: u64,
    pub applied: u64,
    pub last_index: u64,
}

#[derive(Clone)]
pub(super) struct Client {
    pub root: PathBuf,
}

impl Client {
    pub async fn send(&self, id: u64, command: Command) -> io::Result<Status> {
        endpoint(&self.root, id).call("command", command).await
    }

    pub async fn status(&self, id: u64) -> io::Result<Status> {
        self.send(id, Command::Status).await
    }

    /// A deposed leader may not know it yet, so the highest term decides.
    pub async fn leader(&self) -> Result<u64> {
        let mut leaders = Vec::new();
        for id in FOUNDERS {
            if let Ok(Status { is_leader: true, term, .. }) = self.status(id).await {
                leaders.push((term, id));
            }
        }
        Ok(leaders.iter().max().ok_or("no node leads")?.1)
    }

    /// Repeats a command until a leader has applied it. Returns that leader's applied index.
    pub async fn commit(&self, command: Command) -> Result<u64> {
        retry("a command is committed", || async {
            let leader = self.leader().await?;
            let proposed = self.send(leader, command.clone()).await?;
            loop {
                let status = self.status(leader).await?;
                ensure(status.is_leader && status.term == proposed.term, "it was deposed")?;
                if status.applied >= proposed.last_index {
                    return Ok(status.applied);
                }
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await
    }
}
