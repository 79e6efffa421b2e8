//! Loads: the mechanism behind atomic imports, for writes that are too large for one batch.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use ratoon_api::parse::milliseconds;
use ratoon_api::proto::{Run, loaded_to, v1};
use ratoon_api::types::{Action, CollectionName, Failure, Index, Name, Note, Retry};
use tokio_util::task::AbortOnDropHandle;

use super::Client;
use super::cancel::CancelOnDrop;

/// Heartbeats per idle timeout.
const HEARTBEATS: u32 = 6;

/// Any number of puts and deletions in one collection, which readers see atomically: all of them or
/// none.
///
/// Other clients can write records meanwhile, but the load fails if they write a key that the load
/// also writes. Other changes of the collection wait. Dropping a `Load` cancels it.
/// [`Client::import`] divides an input into runs, and can also replace records.
///
/// ```no_run
/// # async fn example(client: ratoon_client::Client) -> Result<(), ratoon_client::Failure> {
/// use ratoon_client::{Action, Expiry, Note};
///
/// let idle = std::time::Duration::from_secs(60);
/// let load = client.begin_load(&"shop/prices".parse()?, Note::default(), idle).await?;
/// let price = Action::Put { value: "12".into(), content_type: String::new(), expiry: Expiry::Never };
/// load.write(vec![("apple".into(), price), ("pear".into(), Action::Delete)]).await?;
/// println!("{} records changed", load.publish().await?.changed);
/// # Ok(())
/// # }
/// ```
pub struct Load {
    target: Target,
    guard: CancelOnDrop,
    /// The records of all runs that the cluster has accepted.
    records: AtomicU64,
    _keeping_alive: AbortOnDropHandle<()>,
}

impl fmt::Debug for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Load").field("target", &self.target).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
struct Target {
    client: Client,
    namespace: Name,
    began_index: Index,
}

impl Client {
    /// Begins a [`Load`]. It needs only the permission `write`. The cluster cancels it if it does
    /// not hear from this client for the time `idle`, at most 10 minutes; a background task sends
    /// heartbeats in the meantime.
    ///
    /// # Errors
    ///
    /// [`Code::CollectionBusy`](crate::Code::CollectionBusy) if another load or a merge into the collection
    /// outlasts the timeout. [`Code::LimitReached`](crate::Code::LimitReached) if this client has 16 loads.
    pub async fn begin_load(
        &self,
        collection: &CollectionName,
        note: Note,
        idle: Duration,
    ) -> Result<Load, Failure> {
        self.begin_load_with(collection, note, idle, None).await
    }

    pub(super) async fn begin_load_with(
        &self,
        collection: &CollectionName,
        note: Note,
        idle: Duration,
        replace: Option<v1::Replacement>,
    ) -> Result<Load, Failure> {
        let request = v1::BeginLoadRequest {
            replace,
            collection: Some(collection.into()),
            note: Some(note),
            idle_ms: milliseconds(idle),
            ..v1::BeginLoadRequest::default()
        };
        let began_index = self.call(request).await?.index;
        let namespace = collection.namespace.clone();
        let target = Target { client: self.clone(), namespace, began_index };
        let keeping_alive = tokio::spawn(target.clone().keep_alive(idle / HEARTBEATS));
        let _keeping_alive = AbortOnDropHandle::new(keeping_alive);
        let abandoned = target.clone();
        let guard = CancelOnDrop::new(move || abandoned.cancel());
        Ok(Load { target, guard, records: AtomicU64::new(0), _keeping_alive })
    }
}

impl Load {
    /// Adds a *run*: puts and deletions within the limits of a batch, in any order. No key may be
    /// in two runs. Several calls may run concurrently. They are fastest if the keys of each run
    /// follow one another in the whole collection, so sort a large input first.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::write`]. The load goes on without the run.
    /// [`Code::ImportAborted`](crate::Code::ImportAborted) if the cluster has cancelled the load.
    pub async fn write(&self, writes: Vec<(Bytes, Action)>) -> Result<(), Failure> {
        self.send(loaded_to(writes)?).await
    }

    /// Like [`Load::write`], with much less CPU time for small records.
    ///
    /// # Errors
    ///
    /// The errors of [`Load::write`].
    pub async fn write_run(&self, run: Run) -> Result<(), Failure> {
        let request = run.into_packed_request();
        if request.record_count() == 0 {
            return Ok(());
        }
        self.send(request).await
    }

    async fn send(&self, run: v1::LoadRequest) -> Result<(), Failure> {
        let count = run.record_count() as u64;
        self.target.send(run).await?;
        self.records.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }

    /// Makes all runs visible to readers, and adds an import to the commit history of the collection.
    ///
    /// # Errors
    ///
    /// [`Code::ConditionFailed`](crate::Code::ConditionFailed) if the cluster has accepted a run
    /// whose call has not succeeded. [`Code::ImportAborted`](crate::Code::ImportAborted) if the
    /// cluster has cancelled the load.
    pub async fn publish(self) -> Result<v1::MergeResponse, Failure> {
        let records = self.records.into_inner();
        self.target.end(v1::EndLoadRequest { records, ..v1::EndLoadRequest::default() }).await?;
        self.guard.disarm();
        let Target { client, namespace, began_index } = self.target;
        let status = v1::MergeResponse { began_index, ..v1::MergeResponse::default() };
        client.await_merge(&namespace, status).await
    }

    /// Discards all runs. The collection is busy until the cluster has deleted them.
    pub async fn cancel(self) -> Result<(), Failure> {
        let cancelled = self.target.cancel().await;
        self.guard.disarm();
        cancelled
    }
}

impl Target {
    async fn send(&self, run: v1::LoadRequest) -> Result<(), Failure> {
        let namespace = self.namespace.to_string();
        let began_index = self.began_index;
        let request = v1::LoadRequest { namespace, began_index, ..run };
        self.client.call(request).await.map(drop)
    }

    async fn end(&self, end: v1::EndLoadRequest) -> Result<(), Failure> {
        let namespace = self.namespace.to_string();
        let began_index = self.began_index;
        let request = v1::EndLoadRequest { namespace, began_index, ..end };
        self.client.call(request).await.map(drop)
    }

    async fn cancel(self) -> Result<(), Failure> {
        self.end(v1::EndLoadRequest { cancel: true, ..v1::EndLoadRequest::default() }).await
    }

    /// Sends empty runs as heartbeats until the load has ended.
    async fn keep_alive(self, pause: Duration) {
        loop {
            tokio::time::sleep(pause).await;
            let sent = self.send(v1::LoadRequest::default()).await;
            if sent.is_err_and(|failure| failure.retry == Retry::Never) {
                return;
            }
        }
    }
}
