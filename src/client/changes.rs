//! Change feeds, diffs and merges.

use std::time::Duration;

use bytes::Bytes;
use ratoon_api::proto::{failure_from_proto, v1};
use ratoon_api::types::{
    Code, CollectionName, Consistency, Failure, Index, KeyBounds, MergeOptions, MergeRules, Name,
    Note, Retry, Revision, ScanOptions, ScanShow, Scope,
};
use tonic::Streaming;

use super::Client;
use super::call::Kind;
use super::read_tag::ReadTag;
use super::rpc;
use crate::status::failure_in_status;

/// A watch without a heartbeat for this time continues on a new stream.
const SILENCE_MAX: Duration = Duration::from_secs(120);
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Where a watch begins, and what it returns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchOptions {
    /// The first event comes after this revision. Ignored with a cursor.
    pub from: Revision,
    /// The cursor of the last event or response that an earlier watch has processed. Do not resume by
    /// `from`: several events can have one index.
    pub cursor: Bytes,
    /// Return each changed key at least once, with its newest value, instead of every version. This also
    /// works beyond the history, from the index of a named watch.
    pub latest: bool,
    /// Return all records as puts: at the beginning, and when a collection with records enters the scope.
    /// The event [`Ready`](v1::event::Kind::Ready) ends the initial content.
    pub with_content: bool,
    /// Whether the caller already has the content at `from`. Then `with_content` applies only to
    /// collections that enter the scope later.
    pub has_content: bool,
    /// Return only records whose keys begin with this; empty: all. A cursor belongs to its prefix.
    pub prefix: Bytes,
    /// Add to each put, deletion and expiry the record that it replaces. Not together with `latest`.
    pub with_previous: bool,
}

/// What [`Client::restore`] returns to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreOptions {
    /// The earlier revision. [`Revision::Now`] means just before the scope was dropped.
    pub revision: Revision,
    /// In a collection, restore only these keys.
    pub bounds: KeyBounds,
    /// Instead of a revision: a copy in another namespace, whose collections the restore may move.
    pub source: Option<Scope>,
    /// If `source` is from a backup of the same namespace: the index of the restore point. A dropped
    /// namespace then gets its grants back.
    pub backup_index: Index,
    /// The message and author for the log.
    pub note: Note,
}

impl From<Revision> for RestoreOptions {
    fn from(revision: Revision) -> RestoreOptions {
        RestoreOptions { revision, ..RestoreOptions::default() }
    }
}

/// A change feed, from [`Client::watch`]. It fails over to another node when its node fails.
pub struct Watch {
    client: Client,
    request: v1::WatchRequest,
    stream: Option<Streaming<v1::WatchResponse>>,
}

impl Watch {
    /// The next events, or a heartbeat without events. Cancellation safe. After a failure with
    /// [`Retry::Later`], another call resumes without a gap.
    ///
    /// # Errors
    ///
    /// [`Code::BelowGcHorizon`] if a change is no longer stored. [`Code::CollectionNotFound`] after the
    /// event that the watched collection was dropped.
    pub async fn next(&mut self) -> Result<v1::WatchResponse, Failure> {
        loop {
            let Some(stream) = &mut self.stream else {
                let request = self.request.clone();
                self.stream =
                    Some(self.client.call_as(Kind::Read, request, rpc::server_streaming).await?);
                continue;
            };
            if let Some(response) = next_message(stream).await? {
                self.request.cursor = response.cursor.clone();
                return Ok(response);
            }
            self.stream = None;
        }
    }
}

/// The next message of a stream. Returns `None` if the stream has ended or broken; the call may
/// then be retried.
pub(super) async fn next_message<T>(stream: &mut Streaming<T>) -> Result<Option<T>, Failure> {
    match tokio::time::timeout(SILENCE_MAX, stream.message()).await {
        Ok(Ok(Some(message))) => return Ok(Some(message)),
        Ok(Err(status)) => {
            if let Some(failure) = failure_in_status(&status).filter(|it| it.retry == Retry::Never)
            {
                return Err(failure);
            }
        }
        Ok(Ok(None)) | Err(_) => {}
    }
    tokio::time::sleep(RECONNECT_PAUSE).await;
    Ok(None)
}

/// A diff in progress, from [`Client::diff`]. If a collection has several pages, it takes temporary
/// tags like a scan. The diff of a namespace, a restore or a revert needs its revisions to stay within the
/// history.
pub struct Diff {
    client: Client,
    /// The request for the next page; `None` after the last page.
    request: Option<v1::DiffRequest>,
    tags: Vec<ReadTag>,
    /// The last page is kept here while the tags are dropped, in case that call is cancelled.
    last_page: Option<v1::DiffResponse>,
}

impl Diff {
    /// Limits the diff to a range of keys. Call it before the first page.
    pub fn within(mut self, bounds: &KeyBounds) -> Diff {
        if let Some(request) = &mut self.request {
            request.start = bounds.start.clone();
            request.end = bounds.end.clone();
        }
        self
    }

    /// The next page, which may be empty; `None` at the end. Cancellation safe.
    pub async fn next(&mut self) -> Result<Option<v1::DiffResponse>, Failure> {
        let Some(request) = &mut self.request else { return Ok(self.last_page.take()) };
        let page = self.client.call(request.clone()).await?;
        if page.cursor.is_empty() {
            self.request = None;
            self.last_page = Some(page);
            futures::future::join_all(self.tags.drain(..).map(ReadTag::close)).await;
            return Ok(self.last_page.take());
        }
        if self.tags.is_empty()
            && request.revert_index == 0
            && !request.restore
            && request.to.parse::<Scope>()?.name.is_some()
        {
            let mut tags = Vec::new();
            for (name, index) in [(&page.from, page.from_index), (&page.to, page.to_index)] {
                let name = ratoon_api::proto::collection_from(name.clone())?;
                tags.push(ReadTag::open(&self.client, &name, Revision::Index(index)).await?);
            }
            self.tags = tags;
        }
        request.cursor = page.cursor.clone();
        Ok(Some(page))
    }
}

impl Client {
    /// Follows the changes of a collection or a namespace, in the order of their commits. With
    /// [`Revision::Now`], the watch begins at the first call of [`Watch::next`], which returns
    /// immediately.
    pub fn watch(&self, scope: &Scope, options: WatchOptions) -> Watch {
        let WatchOptions { from, cursor, latest, with_content, has_content, prefix, with_previous } =
            options;
        let scope = scope.to_string();
        let from = (&from).into();
        let consistency = Some(self.consistency.into());
        let request = v1::WatchRequest {
            scope,
            from,
            cursor,
            latest,
            with_content,
            has_content,
            prefix,
            with_previous,
            consistency,
        };
        Watch { client: self.clone(), request, stream: None }
    }

    /// Opens a named watch, which retains the keys that change after its index, and returns that
    /// index. A new watch begins now. Read it with [`watch`](Client::watch) and `latest`.
    ///
    /// With `with_content`, a watch that is new or has lost changes returns `None` until it is
    /// advanced: read the content first. `bytes_max` limits the changes that it retains for one
    /// collection; a new watch has 1 GiB by default.
    pub async fn open_watch(
        &self,
        scope: &Scope,
        name: &Name,
        with_content: bool,
        bytes_max: Option<u64>,
    ) -> Result<Option<Index>, Failure> {
        let bytes_max = bytes_max.unwrap_or(0);
        let request = v1::SetWatchRequest { with_content, bytes_max, ..named_watch(scope, name) };
        let index = self.call(request).await?.watch_index;
        Ok((index > 0).then_some(index))
    }

    /// Records that the reader of a named watch has processed all changes up to an index.
    pub async fn advance_watch(
        &self,
        scope: &Scope,
        name: &Name,
        index: Index,
    ) -> Result<(), Failure> {
        let request = v1::SetWatchRequest { index, ..named_watch(scope, name) };
        self.call(request).await.map(drop)
    }

    /// Removes a named watch. Returns the log index.
    pub async fn drop_watch(&self, namespace: &Name, name: &Name) -> Result<Index, Failure> {
        let request = v1::SetWatchRequest { drop: true, ..named_watch(&namespace.into(), name) };
        Ok(self.call(request).await?.index)
    }

    /// The records that differ between two collections or two namespaces, each at a revision, in
    /// key order.
    pub fn diff(
        &self,
        (from, from_revision): (impl Into<Scope>, &Revision),
        (to, to_revision): (impl Into<Scope>, &Revision),
        keys_only: bool,
    ) -> Diff {
        let from = from.into().to_string();
        let from_revision = from_revision.into();
        let request = v1::DiffRequest { from, from_revision, keys_only, ..Default::default() };
        self.begin_diff(&to.into(), to_revision, request)
    }

    /// The changes that [`merge`](Client::merge) would write, and the conflicts that its rules
    /// leave unresolved.
    pub fn diff_of_merge(
        &self,
        clone: impl Into<Scope>,
        options: &MergeOptions,
        keys_only: bool,
    ) -> Diff {
        let rules = Some(options.rules.clone());
        let update = options.update;
        let request = v1::DiffRequest { rules, update, keys_only, ..Default::default() };
        self.begin_diff(&clone.into(), &options.revision, request)
    }

    /// The changes that [`revert`](Client::revert) would write, and the conflicts that its rules
    /// leave unresolved.
    pub fn diff_of_revert(
        &self,
        scope: &Scope,
        index: Index,
        rules: &MergeRules,
        keys_only: bool,
    ) -> Diff {
        let rules = Some(rules.clone());
        let request =
            v1::DiffRequest { rules, revert_index: index, keys_only, ..Default::default() };
        self.begin_diff(scope, &Revision::Now, request)
    }

    /// The changes that [`restore`](Client::restore) would write.
    pub fn diff_of_restore(
        &self,
        scope: &Scope,
        options: &RestoreOptions,
        keys_only: bool,
    ) -> Diff {
        let from = options.source.as_ref().map(Scope::to_string).unwrap_or_default();
        let request = v1::DiffRequest { from, restore: true, keys_only, ..Default::default() };
        self.begin_diff(scope, &options.revision, request).within(&options.bounds)
    }

    fn begin_diff(&self, to: &Scope, revision: &Revision, request: v1::DiffRequest) -> Diff {
        let consistency = Some(self.consistency.into());
        let request = v1::DiffRequest {
            to: to.to_string(),
            to_revision: revision.into(),
            consistency,
            ..request
        };
        Diff { client: self.clone(), request: Some(request), tags: Vec::new(), last_page: None }
    }

    /// One page of the log of a collection or a namespace, newest first: its tags, merges, imports,
    /// range deletions, drops, restores and reverts. Without a scope, it is the audit log of the
    /// cluster, which only administrators may read. `before` is `next` of the previous page, or 0.
    pub async fn log(
        &self,
        scope: Option<&Scope>,
        before: Index,
    ) -> Result<v1::LogResponse, Failure> {
        let scope = scope.map(Scope::to_string).unwrap_or_default();
        let request = v1::LogRequest { scope, before, consistency: Some(self.consistency.into()) };
        self.call(request).await
    }

    /// Merges a cloned collection or namespace into its source: writes what the clone has changed
    /// since it was created or last merged. With `update`, it merges in the other direction.
    /// Readers see all changes or none. Waits until the merge has completed, however long that
    /// takes. `options` may be just an [`OnConflict`](crate::OnConflict).
    ///
    /// # Errors
    ///
    /// [`Code::MergeConflict`] if both have changed a record and the rules do not resolve that.
    /// [`Code::ConditionFailed`] if a precondition does not hold, or the revision is before the
    /// last merge.
    pub async fn merge(
        &self,
        clone: impl Into<Scope>,
        options: impl Into<MergeOptions>,
    ) -> Result<v1::MergeResponse, Failure> {
        let clone = clone.into();
        let began = self.call(options.into().request(&clone)).await?;
        self.await_merge(&clone.namespace, began).await
    }

    /// Makes a collection or a namespace as it was at an earlier revision, also if it was dropped. It
    /// runs like [`merge`](Client::merge). Records that have expired since then stay expired. `options`
    /// may be just a [`Revision`].
    ///
    /// # Errors
    ///
    /// [`Code::BelowGcHorizon`] if the revision is no longer readable. [`Code::HasDependants`] if the
    /// restore would drop a collection that has tags. [`Code::ConditionFailed`] if there is no
    /// revision, and the scope has had several drops, or had no records. [`Code::RecordNotFound`]
    /// if the bounds contain no record, neither now nor at the revision.
    pub async fn restore(
        &self,
        scope: impl Into<Scope>,
        options: impl Into<RestoreOptions>,
    ) -> Result<v1::MergeResponse, Failure> {
        let scope = scope.into();
        let RestoreOptions { revision, bounds, source, backup_index, note } = options.into();
        let request = v1::RestoreRequest {
            scope: scope.to_string(),
            revision: (&revision).into(),
            start: bounds.start.clone(),
            end: bounds.end.clone(),
            source: source.as_ref().map(Scope::to_string).unwrap_or_default(),
            backup_index,
            note: Some(note),
            ..Default::default()
        };
        let began = self.call(request).await?;
        let restored = self.await_merge(&scope.namespace, began).await?;

        // A key that was deleted more than once is easily sought at the wrong revision.
        if let Some(collection) = scope.collection()
            && bounds != KeyBounds::default()
            && restored.changed == 0
        {
            self.require_records(&collection, bounds).await?;
        }
        Ok(restored)
    }

    /// Fails if a restore has left a range of keys empty.
    async fn require_records(
        &self,
        collection: &CollectionName,
        KeyBounds { start, end }: KeyBounds,
    ) -> Result<(), Failure> {
        let options = ScanOptions { start, end, show: ScanShow::Keys, ..ScanOptions::default() };
        let client = self.with_consistency(Consistency::Linearizable);
        let mut pages = client.scan_pages(collection, options);
        while let Some(page) = pages.next(1).await? {
            if !page.records.is_empty() {
                return Ok(());
            }
        }
        let message = format!("{collection} had no such record then, or it has expired since");
        let hint = format!("nothing was changed; `ratoon log {collection} KEY` lists the versions");
        Err(Failure::new(Code::RecordNotFound, message).hint(hint))
    }

    /// Undoes the entry at `index` in the [`log`](Client::log) of
    /// a collection or a namespace, and keeps later changes. It runs like [`merge`](Client::merge).
    /// In its rules, *ours* is the current content, and *theirs* is the content before that entry.
    ///
    /// # Errors
    ///
    /// [`Code::MergeConflict`] if a record was changed again later, and the rules do not resolve
    /// that. [`Code::ConditionFailed`] if the commit history has no such entry.
    /// [`Code::BelowGcHorizon`] if it is too old.
    pub async fn revert(
        &self,
        scope: &Scope,
        index: Index,
        rules: &MergeRules,
        note: Note,
    ) -> Result<v1::MergeResponse, Failure> {
        let request = v1::RevertRequest {
            scope: scope.to_string(),
            index,
            rules: Some(rules.clone()),
            note: Some(note),
            ..Default::default()
        };
        let began = self.call(request).await?;
        self.await_merge(&scope.namespace, began).await
    }

    pub(super) async fn poll_merge(
        &self,
        namespace: &Name,
        mut status: v1::MergeResponse,
    ) -> Result<v1::MergeResponse, Failure> {
        let began = status.began_index;
        let unknown = |reason: &str| {
            let message =
                format!("the merge began at index {began}, but its end is unknown: {reason}");
            Failure::new(Code::OutcomeUnknown, message)
                .hint("the log of the target shows whether it was done")
        };
        while status.index == 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
            let request = v1::DescribeMergeRequest {
                namespace: namespace.to_string(),
                began_index: began,
                consistency: Some(Consistency::Linearizable.into()),
            };
            let described = self.call(request).await;
            status = described.map_err(|failure| unknown(&failure.message))?;
        }
        status.failure.take().map_or(Ok(status), |failure| Err(failure_from_proto(failure)))
    }
}

fn named_watch(scope: &Scope, name: &Name) -> v1::SetWatchRequest {
    v1::SetWatchRequest { scope: scope.to_string(), name: name.to_string(), ..Default::default() }
}
