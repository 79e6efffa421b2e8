//! Runs each node in a process of its own: the example executes itself again, and finds in its
//! environment which node it is.

use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs, io, thread};

use ratoon_snapshot::testing::tcp::TcpProxy;
use ratoon_snapshot::{Phase, SnapshotId, Transfers};
use serde::{Deserialize, Serialize};

use super::rpc::Endpoint;
use super::{Result, endpoint};

const ROUND_TRIP: Duration = Duration::from_millis(10);

/// A node, as the driver sees it. Dropping it kills the process with SIGKILL.
pub struct NodeProcess(Child);

impl NodeProcess {
    /// Also returns the link through which others pull the node's snapshots.
    pub async fn spawn(root: &Path, id: u64) -> Result<(NodeProcess, TcpProxy)> {
        let directory = root.join(id.to_string());
        fs::create_dir_all(&directory)?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let link = TcpProxy::open(&[listener.local_addr()?.to_string()], ROUND_TRIP).await?;

        // As with inetd, the node inherits its port, so no other program can take it meanwhile.
        // In a test binary, the child runs the only test, and must not capture its errors.
        let child = Command::new(env::current_exe()?)
            .arg("--nocapture")
            .env("STORY_NODE", id.to_string())
            .env("STORY_DIRECTORY", directory)
            .env("STORY_ADDRESS", &link.endpoints[0])
            .env("STORY_DRIVER", process::id().to_string())
            .stdin(OwnedFd::from(listener))
            .stdout(Stdio::null())
            .spawn()?;
        Ok((NodeProcess(child), link))
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What a node is started with.
#[derive(Clone)]
pub struct Setup {
    pub id: u64,
    pub directory: PathBuf,
    /// Where other nodes reach the [`listener`](Self::listener).
    pub address: String,
}

/// How far a node has got with its current or last pull.
#[derive(Serialize, Deserialize)]
pub struct Pull {
    pub snapshot: [u8; 32],
    pub index: u64,
    pub source: u64,
    pub is_pulling: bool,
    pub is_final: bool,
    pub done_bytes: u64,
}

impl Setup {
    /// Returns `None` in the driver.
    pub(super) fn of_this_process() -> Result<Option<Setup>> {
        let Ok(id) = env::var("STORY_NODE") else { return Ok(None) };
        let directory = env::var("STORY_DIRECTORY")?.into();
        let address = env::var("STORY_ADDRESS")?;

        // A driver that is killed cannot kill its nodes.
        let driver: u32 = env::var("STORY_DRIVER")?.parse()?;
        thread::spawn(move || {
            while parent_id() == driver {
                thread::sleep(Duration::from_millis(50));
            }
            process::exit(1);
        });
        Ok(Some(Setup { id: id.parse()?, directory, address }))
    }

    /// The port on which this node serves its snapshots.
    pub fn listener(&self) -> io::Result<tokio::net::TcpListener> {
        let listener = TcpListener::from(io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        listener.try_into()
    }

    /// The RPC methods of any node, including this one.
    pub fn endpoint(&self, id: u64) -> Endpoint {
        endpoint(&self.directory.with_file_name(""), id)
    }

    /// Lets the driver watch pulls, and compare snapshots.
    pub fn show(&self, transfers: &Transfers) -> Result<()> {
        let rpc = self.endpoint(self.id);
        rpc.serve("pull", transfers, |transfers, ()| async move {
            let progress = transfers.status().ok_or("nothing is being pulled")?;
            Ok(Pull {
                snapshot: progress.snapshot.0,
                index: progress.index,
                source: progress.source,
                is_pulling: progress.phase == Phase::Pulling,
                is_final: progress.phase.is_final(),
                done_bytes: progress.done_bytes,
            })
        })?;
        rpc.serve("locate", transfers, |transfers, id| async move {
            let snapshot = transfers.snapshot(SnapshotId(id)).ok_or("no such snapshot")?;
            Ok(snapshot.directory().map(Path::to_owned))
        })
    }
}
