//! Client library of ratoon, a Raft-replicated key-value and file store.
//!
//! A [`Client`] knows all nodes of a cluster. It fails over to another node, retries a call until
//! it succeeds or times out, and ensures that a retried write is executed once.
//!
//! ```no_run
//! use ratoon_client::{Client, CollectionName, Failure, Profile};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Failure> {
//!     let client = Client::connect(&Profile::load("default")?)?;
//!     let users: CollectionName = "default/users".parse()?;
//!
//!     let version = client.put(&users, "alice", r#"{"age": 33}"#).await?;
//!     let record = client.get(&users, "alice").await?.expect("it was just written");
//!     assert_eq!(record.version, version);
//!     Ok(())
//! }
//! ```
//!
//! # Connecting
//!
//! A [`Profile`] contains the API endpoints of a cluster and the certificates for mutual
//! authentication. `ratoon client create` writes one for an application; copy it to
//! `~/.config/ratoon/profiles/` on the machine of the application, or build a `Profile` from your
//! own secret store. [`Client::connect`] returns immediately and connects on the first call. A
//! client is cheap to clone, and its clones share connections and sessions: create one for the
//! whole application.
//!
//! The client renews its certificate when the cluster asks for that, also after it has expired. It
//! saves the new certificate in the file of the profile, if it may write there. In the same way it
//! follows the cluster when nodes are added, removed or moved: see
//! [`ClientOptions::follows_cluster`].
//!
//! # Records
//!
//! A collection maps keys (1 byte to 4 KiB) to values (up to 4 MiB), both of any bytes. [`get`](Client::get),
//! [`put`](Client::put), [`delete`](Client::delete) and [`patch`](Client::patch) work on one record,
//! [`scan`](Client::scan) on a range in key order:
//!
//! ```no_run
//! # async fn example(client: ratoon_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use futures::TryStreamExt;
//! use ratoon_client::ScanOptions;
//!
//! let users = "default/users".parse()?;
//! let options = ScanOptions { prefix: "a".into(), ..ScanOptions::default() };
//! let mut records = std::pin::pin!(client.scan(&users, options));
//! while let Some(record) = records.try_next().await? {
//!     println!("{} bytes under {:?}", record.value.len(), record.key);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Files
//!
//! A file is a record of any size. Both directions stream, and resume after broken connections:
//!
//! ```no_run
//! # async fn example(client: ratoon_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use futures::TryStreamExt;
//! use std::io::Write;
//!
//! let models = "lab/models".parse()?;
//! let content = tokio_util::io::ReaderStream::new(tokio::fs::File::open("weights.bin").await?);
//! client.put_file::<Box<dyn std::error::Error>>(&models, "v2", content.err_into()).await?;
//!
//! let mut download = client.get_file(&models, "v2").await?.expect("it was just written");
//! while let Some(data) = download.next().await? {
//!     std::io::stdout().write_all(&data)?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Batches and compare-and-set
//!
//! [`Client::write`] executes several writes atomically, also in several collections. A write can
//! have a precondition on the current state of its key. If a precondition is not met, nothing is
//! written and the call fails with [`Code::ConditionFailed`]:
//!
//! ```no_run
//! # async fn example(client: ratoon_client::Client) -> Result<(), ratoon_client::Failure> {
//! use ratoon_client::{Code, CollectionName, Write};
//!
//! let stock: CollectionName = "shop/stock".parse()?;
//! let orders: CollectionName = "shop/orders".parse()?;
//! loop {
//!     let apples = client.get(&stock, "apples").await?.expect("apples are in stock");
//!     let left = std::str::from_utf8(&apples.value).unwrap().parse::<u64>().unwrap() - 1;
//!     let written = client
//!         .write([
//!             Write::put(&stock, "apples", left.to_string()).if_version(apples.version),
//!             Write::put(&orders, "4711", "1 apple").if_absent(),
//!         ])
//!         .await;
//!     match written {
//!         // Somebody else took an apple in between: read again.
//!         Err(failure) if failure.code == Code::ConditionFailed => continue,
//!         written => return written.map(|_| ()),
//!     }
//! }
//! # }
//! ```
//!
//! # Counters and locks
//!
//! ```no_run
//! # async fn example(client: ratoon_client::Client) -> Result<(), ratoon_client::Failure> {
//! use ratoon_client::Write;
//!
//! let jobs = "shop/jobs".parse()?;
//! let number = client.increment(&jobs, "runs", 1).await?;
//!
//! let lock = client.lock(&jobs, "billing", std::time::Duration::from_secs(10)).await?;
//! // This write is refused if the lock was lost.
//! client.write([lock.guard(), Write::put(&jobs, "last-run", number.to_string())]).await?;
//! lock.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Consistency
//!
//! A read sees every write that was acknowledged before the read began
//! ([`Consistency::Linearizable`]). [`Client::with_consistency`] returns a client with stale reads:
//! the called node serves them from its own state, without contacting a quorum. With `min_index`,
//! such a read waits until the node has applied a given write:
//!
//! ```no_run
//! # async fn example(client: ratoon_client::Client) -> Result<(), ratoon_client::Failure> {
//! # use ratoon_client::Consistency;
//! # let users = "default/users".parse()?;
//! let version = client.put(&users, "alice", "1").await?;
//! let stale = client.with_consistency(Consistency::Stale { min_index: version });
//! assert!(stale.get(&users, "alice").await?.is_some());
//! # Ok(())
//! # }
//! ```
//!
//! A node that is partitioned from the others still serves stale reads. [`Client::data_age`] tells
//! how old its data is.
//!
//! Earlier states can be read, too, as far back as the collection's history reaches: see [`Revision`].
//!
//! # Watching changes
//!
//! [`Client::watch`] returns every committed change once and in order, or an error if the history no
//! longer has it. Store the cursor together with what you derive from the events:
//!
//! ```no_run
//! # async fn example(client: ratoon_client::Client) -> Result<(), ratoon_client::Failure> {
//! let options = ratoon_client::WatchOptions { with_content: true, ..Default::default() };
//! let mut watch = client.watch(&"default/users".parse()?, options);
//! loop {
//!     let response = watch.next().await?;
//!     for event in &response.events {
//!         println!("{:?} at index {}: {:?}", event.kind(), event.index, event.record);
//!     }
//!     println!("after a restart, continue at {:?}", response.cursor);
//! }
//! # }
//! ```
//!
//! # Concurrent requests
//!
//! Share one client between tasks. It sends their gets and small writes on one stream, without
//! waiting for more, and each still has its own response, retries and timeout. Unconditional puts
//! of different keys that are ready at the same time also share a Raft log entry, and so a version.
//! See [`ClientOptions::multiplexes`].
//!
//! # Retries and sessions
//!
//! Each call has a timeout ([`ClientOptions::timeout`], 30 s), within which the client retries
//! failed attempts, on other endpoints first. Writes use *sessions*: the cluster remembers the last
//! response of each session, so a write whose response was lost is not executed again when it is
//! retried. The client opens sessions on demand, one for each concurrent write.
//!
//! # Cancellation
//!
//! Every future may be dropped at any await. A write of records, collections, clients or settings that is
//! dropped or times out is executed before the next write of this client or its clones, or never.
//! Concurrent writes to one key take effect in the order of their first polls; only unconditional
//! increments may overtake each other.
//!
//! A cancelled `next` skips nothing. A [`FileWriter`] or an [`Upload`] refuses to continue after a cancelled call.
//!
//! # Errors
//!
//! Every call fails with a [`Failure`]: a [`Code`] for programs, a message and a hint for people, and
//! [`Failure::retry`]:
//!
//! | `retry` | meaning | what to do |
//! |---|---|---|
//! | [`Retry::Never`] | The cluster rejected the call, for example `condition_failed` or `collection_not_found`. Nothing was changed. | Change the request. |
//! | [`Retry::Later`] | No node could execute the call in time, for example `unavailable`. Nothing was changed. | Retry later, or with more time. |
//! | [`Retry::Unknown`] | The call timed out without a response. A write may or may not have been executed. | Read the affected keys, then decide. |
//!
//! # Cargo
//!
//! The client depends on `ratoon-api`, which contains the messages and types, but neither on
//! RocksDB nor on Raft.

#![warn(missing_docs)]

mod administration;
mod call;
mod cancel;
mod changes;
mod chunks;
mod collections;
mod detached;
mod discovery;
mod endpoints;
mod files;
pub mod import;
mod load;
mod lock;
mod methods;
mod multiplexer;
mod pages;
mod profile;
mod put_groups;
mod read_tag;
mod records;
mod remote_pages;
mod renewal;
mod replication;
mod rpc;
mod session;
pub mod status;
mod tcp;
mod transfer;
mod verifier;
mod write_order;

/// The generated gRPC client of each service, without retries or sessions.
pub mod grpc {
    #![allow(missing_docs, clippy::all, clippy::too_many_lines)]
    include!(concat!(env!("OUT_DIR"), "/client/ratoon.v1.rs"));
}

#[cfg(test)]
mod grpc_server {
    #![allow(missing_docs, clippy::all, clippy::too_many_lines)]
    include!(concat!(env!("OUT_DIR"), "/server/ratoon.v1.rs"));
}

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use self::endpoints::{Endpoints, Route};
use self::put_groups::PutGroups;
use self::renewal::Credentials;
use self::session::Sessions;
use self::tcp::Proxies;
use self::write_order::WriteOrder;

pub use self::changes::{Diff, RestoreOptions, Watch, WatchOptions};
pub use self::chunks::RemoteChunks;
pub use self::files::Download;
pub use self::load::Load;
pub use self::lock::Lock;
#[doc(hidden)]
pub use self::pages::Pages;
pub use self::profile::Profile;
pub use self::remote_pages::{PackedPages, PageReader, PageWriter};
pub use self::tcp::tune_tcp;
pub use ratoon_api::files::{File, FileWriter, Upload};
pub use ratoon_api::proto::Run;
pub use ratoon_api::types::{
    Action, CloneCollection, Code, CollectionName, Condition, Consistency, CreateTag, DeleteRange,
    Dependants, Expiry, Failure, Grants, HistoryOptions, Index, KeyBounds, KeyVersion,
    MergeOptions, MergeRules, Name, NamespacePattern, NodeId, Note, OnConflict, Record,
    ReplicationAction, Resolution, Retry, Revision, ScanOptions, ScanPage, ScanShow, Scope,
    SettingsChange, SnapshotId, TokenId, Write, WriteBatch,
};
pub use ratoon_api::v1::{self, BatchResponse as Written};

/// Timeouts of a [`Client`], its number of concurrent writes, and its choice of endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// Total time for one call with all its retries. For the content of files, the longest time
    /// without progress. Default: 30 s.
    pub timeout: Duration,
    /// Time for one attempt at one endpoint, after which the client tries the next. Default: 10 s.
    /// It is shorter if there would not be time for an attempt at every endpoint, and grows once
    /// all of them have timed out. A write waits longer while its node reports that it is ready.
    pub attempt_timeout: Duration,
    /// Time after which a call fails if the cluster is down: nothing listens at any endpoint, or a
    /// majority of the voters is unreachable. Default: 30 s.
    pub outage_timeout: Duration,
    /// Concurrent writes; further ones wait. Each write in flight uses a session in the cluster,
    /// also while it waits for a retry. So writes to a busy collection can delay those to others.
    /// Default: 256.
    pub writes_max: usize,
    /// Adds the addresses that the nodes advertise to the endpoints, and saves them in [`Profile::file`].
    /// A client whose endpoints no node advertises, such as a tunnel or a load balancer, keeps them as they
    /// are. Default: true.
    pub follows_cluster: bool,
    /// Sends concurrent gets and small writes on one stream, and concurrent unconditional puts as one batch.
    /// That is several times cheaper than a call for each. Turn it off if every put must get a version of its
    /// own, or if gets of large values over a slow link must not delay other requests. Default: true.
    pub multiplexes: bool,
}

impl Default for ClientOptions {
    fn default() -> Self {
        ClientOptions {
            timeout: ratoon_api::retry::TIMEOUT,
            attempt_timeout: ratoon_api::retry::ATTEMPT_TIMEOUT,
            outage_timeout: Duration::from_secs(30),
            writes_max: 256,
            follows_cluster: true,
            multiplexes: true,
        }
    }
}

/// A connection to a cluster. Clones are cheap and share connections and sessions.
///
/// All methods that change something return when the change is committed by a quorum of the voters
/// and synced to their disks. The [crate page](crate) explains retries and errors.
#[derive(Clone)]
pub struct Client {
    endpoints: Arc<Endpoints>,
    sessions: Arc<Sessions>,
    /// Held by the write that fences all sessions in doubt; see `session.rs`. A pinned copy of the
    /// client has its own lock, because its node may be down.
    fencing: Arc<tokio::sync::Mutex<()>>,
    write_order: Arc<WriteOrder>,
    put_groups: Arc<PutGroups>,
    options: ClientOptions,
    consistency: Consistency,
    /// See `data_age`; `u64::MAX`: unknown.
    data_age_ms: Arc<AtomicU64>,
    on_wait: Option<Arc<Report>>,
    /// Cancels the merges, restores and imports of this client.
    cancellation: Option<CancellationToken>,
}

/// Receives the reason why a call is still waiting.
type Report = dyn Fn(&str) + Send + Sync;

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints()).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client with the default options. It connects on the first call.
    ///
    /// # Errors
    ///
    /// [`Code::InvalidArgument`] if the profile has no endpoint, a malformed one, or unusable certificates.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn connect(profile: &Profile) -> Result<Client, Failure> {
        Client::connect_with(profile, ClientOptions::default())
    }

    /// Like [`connect`](Client::connect), with explicit options.
    pub fn connect_with(profile: &Profile, options: ClientOptions) -> Result<Client, Failure> {
        Client::connect_by(profile, options, Route::default())
    }

    /// Like [`connect`](Client::connect), through the proxy that `HTTPS_PROXY` and `NO_PROXY` choose.
    /// Nodes call other clusters this way. Other clients are usually in the network of their cluster.
    /// The client sends no pings while a call has waited for less than `silence`.
    #[doc(hidden)]
    pub fn connect_to_remote(profile: &Profile, silence: Duration) -> Result<Client, Failure> {
        let route = Route { proxies: Proxies::from_environment(), silence };
        Client::connect_by(profile, ClientOptions::default(), route)
    }

    fn connect_by(
        profile: &Profile,
        options: ClientOptions,
        route: Route,
    ) -> Result<Client, Failure> {
        let credentials = Arc::new(Credentials::new(profile, route));
        let endpoints = Arc::new(Endpoints::new(credentials, &profile.endpoints)?);
        let sessions = Arc::new(Sessions::new(options.writes_max));
        Ok(Client {
            endpoints,
            sessions,
            fencing: Arc::default(),
            write_order: Arc::default(),
            put_groups: Arc::default(),
            options,
            consistency: Consistency::Linearizable,
            data_age_ms: Arc::new(AtomicU64::new(u64::MAX)),
            on_wait: None,
            cancellation: None,
        })
    }

    /// A copy of this client with another total time per call.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        let attempt_timeout = self.options.attempt_timeout.min(timeout);
        let outage_timeout = timeout;
        let options =
            ClientOptions { timeout, attempt_timeout, outage_timeout, ..self.options.clone() };
        Client { options, ..self.clone() }
    }

    /// A copy of this client with another time after which a call fails if the cluster is down.
    pub fn with_outage_timeout(&self, outage_timeout: Duration) -> Client {
        Client { options: ClientOptions { outage_timeout, ..self.options.clone() }, ..self.clone() }
    }

    /// A copy of this client that calls `report` with the reason when a call takes longer than a
    /// second, and immediately if the cluster is down. The same reason may be reported repeatedly.
    pub fn on_wait(&self, report: impl Fn(&str) + Send + Sync + 'static) -> Client {
        Client { on_wait: Some(Arc::new(report)), ..self.clone() }
    }

    /// A copy of this client whose reads have another consistency.
    pub fn with_consistency(&self, consistency: Consistency) -> Client {
        Client { consistency, ..self.clone() }
    }

    /// A copy of this client that only uses `endpoint` (`host:port`), for stale reads from a
    /// certain node and for operations on the called node.
    ///
    /// # Errors
    ///
    /// [`Code::InvalidArgument`] if the endpoint is malformed.
    pub fn pinned(&self, endpoint: &str) -> Result<Client, Failure> {
        let endpoints = Arc::new(self.endpoints.only(endpoint)?);
        let options = ClientOptions { follows_cluster: false, ..self.options.clone() };
        Ok(Client {
            endpoints,
            options,
            fencing: Arc::default(),
            put_groups: Arc::default(),
            ..self.clone()
        })
    }

    /// How old the data in the last response may be: the time since the node that sent it was up to
    /// date. Only stale reads return old data. `None` before the first response.
    pub fn data_age(&self) -> Option<Duration> {
        let age_ms = self.data_age_ms.load(Ordering::Relaxed);
        (age_ms != u64::MAX).then(|| Duration::from_millis(age_ms))
    }

    /// The current endpoints of this client, `host:port` each.
    pub fn endpoints(&self) -> Vec<String> {
        self.endpoints.addresses()
    }
}
