//! Tickets, with which a receiver proves who it is.
//!
//! An offer travels in a Raft message, which the application trusts. It has a *ticket*: a MAC of the
//! receiver's id under a secret of the source. The receiver begins each stream with it:
//!
//! ```text
//! magic │ version │ group │ node │ ticket │ the request...
//!   7        1       16      8      32
//! ```
//!
//! So a stranger gets nothing, and one receiver cannot close the connection or move the pin of another.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use data_encoding::BASE64URL_NOPAD;

use crate::ClusterId;
use crate::transport::{Connection, Connector, SnapshotSource, Stream};

const MAGIC: &[u8; 7] = b"ratsnap";
/// The version of everything on a stream.
const VERSION: u8 = 1;
pub(super) const GREETING_BYTES: usize = 64;

/// The key of a source's tickets. It survives restarts, as its offers do.
pub(super) struct Secret([u8; 32]);

impl Secret {
    pub fn load_or_create(path: &Path) -> io::Result<Secret> {
        match fs::read(path).map(TryInto::try_into) {
            Ok(Ok(secret)) => return Ok(Secret(secret)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // A crash may have cut the file. A lost secret costs only a new offer.
            Ok(Err(_)) | Err(_) => {}
        }

        let mut secret = [0; 32];
        getrandom::fill(&mut secret).map_err(|error| io::Error::other(error.to_string()))?;
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        file.write_all(&secret)?;
        file.sync_all()?;
        Ok(Secret(secret))
    }

    fn ticket(&self, receiver: u64) -> blake3::Hash {
        blake3::keyed_hash(&self.0, &receiver.to_be_bytes())
    }

    /// The address of this node with the ticket of one receiver.
    pub fn address_for(&self, receiver: u64, address: &str) -> String {
        format!("{}@{address}", BASE64URL_NOPAD.encode(self.ticket(receiver).as_bytes()))
    }

    /// The comparison takes constant time.
    pub fn admits(&self, greeting: &Greeting) -> bool {
        self.ticket(greeting.node) == greeting.ticket
    }
}

pub(super) struct Greeting {
    pub cluster: ClusterId,
    pub node: u64,
    ticket: [u8; 32],
}

impl Greeting {
    fn encode(&self) -> Bytes {
        [&MAGIC[..], &[VERSION], &self.cluster.0, &self.node.to_be_bytes(), &self.ticket]
            .concat()
            .into()
    }

    /// The error is for the receiver.
    pub fn decode(bytes: &[u8; GREETING_BYTES]) -> Result<Greeting, String> {
        let mut rest = bytes.strip_prefix(MAGIC).ok_or("this port serves snapshots")?;
        let version = rest.get_u8();
        if version != VERSION {
            return Err(format!("it speaks version {VERSION} of the protocol, and not {version}"));
        }

        let cluster = ClusterId(rest.get_u128().to_be_bytes());
        let node = rest.get_u64();
        let mut ticket = [0; 32];
        rest.copy_to_slice(&mut ticket);
        Ok(Greeting { cluster, node, ticket })
    }
}

/// Takes the ticket off the address of a source, and presents it on each stream.
pub(super) struct TicketConnector {
    pub inner: Arc<dyn Connector>,
    pub cluster: ClusterId,
    pub node: u64,
}

#[async_trait]
impl Connector for TicketConnector {
    async fn connect(&self, source: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        // A store that is a source by itself has no ticket.
        let Some((ticket, address)) = split(&source.address) else {
            return self.inner.connect(source).await;
        };
        let source = SnapshotSource { node: source.node, address: address.to_owned() };
        let inner = self.inner.connect(&source).await?;
        let greeting = Greeting { cluster: self.cluster, node: self.node, ticket }.encode();
        Ok(Arc::new(TicketConnection { inner, greeting }))
    }
}

fn split(address: &str) -> Option<([u8; 32], &str)> {
    let (ticket, address) = address.split_once('@')?;
    Some((BASE64URL_NOPAD.decode(ticket.as_bytes()).ok()?.try_into().ok()?, address))
}

struct TicketConnection {
    inner: Arc<dyn Connection>,
    greeting: Bytes,
}

#[async_trait]
impl Connection for TicketConnection {
    async fn open(&self) -> io::Result<Stream> {
        let (mut send, receive) = self.inner.open().await?;
        send.write(self.greeting.clone()).await?;
        Ok((send, receive))
    }

    async fn accept(&self) -> io::Result<Stream> {
        self.inner.accept().await
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }

    async fn closed(&self) -> String {
        self.inner.closed().await
    }
}
