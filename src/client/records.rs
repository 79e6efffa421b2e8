//! Records: reads, writes, scans and the history of a key.

use bytes::Bytes;
use futures::FutureExt;
use futures::Stream;
use futures::stream;
use ratoon_api::limits;
use ratoon_api::types::{
    Code, CollectionName, DeleteRange, Failure, HistoryOptions, Index, KeyVersion, Record,
    Revision, ScanOptions, ScanPage, Write, WriteBatch,
};
use ratoon_api::v1;

use super::call::{Kind, missing};
use super::read_tag::ReadTag;
use super::write_order::Ticket;
use super::{Client, Pages, Written};

impl Client {
    /// The record of a key; `None` if it does not exist.
    pub async fn get(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
    ) -> Result<Option<Record>, Failure> {
        self.get_at(collection, key, &Revision::Now).await
    }

    /// The record of a key at `revision`; `None` if it did not exist then.
    ///
    /// # Errors
    ///
    /// [`Code::BelowGcHorizon`] if the collection's history does not reach back that far.
    pub async fn get_at(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        revision: &Revision,
    ) -> Result<Option<Record>, Failure> {
        let request = v1::GetRequest {
            collection: Some(collection.into()),
            key: key.into(),
            consistency: Some(self.consistency.into()),
            revision: revision.into(),
        };
        let send = |choice, request| self.multiplex(choice, request).boxed();
        let answer =
            self.call_within(Kind::Read, request, self.usual_times(Kind::Read), send).await;
        match answer {
            Ok(answer) => answer.record.map(Some).ok_or_else(|| missing("record")),
            Err(failure) if failure.code == Code::RecordNotFound => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// The records of several keys, all read at `revision`, in the order of `keys`. Missing records
    /// are omitted.
    ///
    /// The stream fetches pages on demand and ends after the first error.
    pub fn multi_get(
        &self,
        collection: &CollectionName,
        keys: impl Into<Vec<Bytes>>,
        revision: &Revision,
    ) -> impl Stream<Item = Result<Record, Failure>> + Send + 'static {
        self.multi_get_with(collection, keys.into(), revision, false)
    }

    /// Like [`multi_get`](Client::multi_get), but with the BLAKE3 hash of each value instead of the
    /// value.
    pub fn multi_get_digests(
        &self,
        collection: &CollectionName,
        keys: impl Into<Vec<Bytes>>,
        revision: &Revision,
    ) -> impl Stream<Item = Result<Record, Failure>> + Send + 'static {
        self.multi_get_with(collection, keys.into(), revision, true)
    }

    fn multi_get_with(
        &self,
        collection: &CollectionName,
        keys: Vec<Bytes>,
        revision: &Revision,
        digests_only: bool,
    ) -> impl Stream<Item = Result<Record, Failure>> + Send + 'static {
        let client = self.clone();
        let collection = collection.clone();
        let revision = revision.clone();
        let keys = keys.into_iter();
        let page = Vec::new().into_iter();
        let read = MultiGet {
            client,
            collection,
            keys,
            revision,
            digests_only,
            expired_unix_ms: 0,
            tag: None,
            page,
        };
        stream::try_unfold(read, |mut read| async move {
            Ok(read.next().await?.map(|record| (record, read)))
        })
    }

    /// Stores a value, replacing an existing one. Returns the version of the record.
    ///
    /// [`write`](Client::write) with [`Write::put`] also takes a precondition, a content type and
    /// an expiry.
    pub async fn put(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Index, Failure> {
        Ok(self.write([Write::put(collection, key, value)]).await?.version)
    }

    /// Merges a JSON document into the value of a key (RFC 7396) atomically. A missing value counts
    /// as `{}`.
    ///
    /// # Errors
    ///
    /// [`Code::NotJson`] if the value or the patch is not JSON.
    pub async fn patch(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        patch: impl Into<Bytes>,
    ) -> Result<Written, Failure> {
        self.write([Write::patch(collection, key, patch)]).await
    }

    /// Adds to the value of a key atomically and exactly once, and returns the sum. The value is a decimal
    /// integer; a missing one counts as 0.
    ///
    /// For a counter that expires, [`write`](Client::write) a [`Write::increment`] with [`Write::expires`].
    ///
    /// # Errors
    ///
    /// [`Code::NotInteger`] if the value is no integer, or if the sum does not fit into 64 bits.
    pub async fn increment(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        by: i64,
    ) -> Result<i64, Failure> {
        let written = self.write([Write::increment(collection, key, by)]).await?;
        written.sums.first().copied().ok_or_else(|| missing("sum"))
    }

    /// Deletes a record. Returns whether it existed.
    pub async fn delete(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
    ) -> Result<bool, Failure> {
        let written = self.write([Write::delete(collection, key)]).await?;
        written.existed.first().copied().ok_or_else(|| missing("result for the key"))
    }

    /// Deletes a range of keys in constant time. Returns the log index, which
    /// [`revert`](Client::revert) takes, or `None` if the range had no records.
    ///
    /// # Errors
    ///
    /// [`Code::InvalidArgument`] if the bounds select every key: see [`delete_all`](Client::delete_all).
    pub async fn delete_range(&self, range: &DeleteRange) -> Result<Option<Index>, Failure> {
        let request = v1::DeleteRangeRequest::from(range);
        // A node of 0.5 would empty the collection.
        request.require_range_or_all()?;
        let deleted = self.call(request).await?;
        Ok((!deleted.was_empty).then_some(deleted.index))
    }

    /// Empties a collection in constant time. Returns the log index, which
    /// [`revert`](Client::revert) takes.
    ///
    /// # Errors
    ///
    /// [`Code::Incompatible`] if the node runs ratoon 0.5. Nothing is deleted then.
    pub async fn delete_all(&self, collection: &CollectionName) -> Result<Index, Failure> {
        let collection = Some(collection.into());
        let request = v1::DeleteRangeRequest { collection, all: true, ..Default::default() };
        match self.call(request).await {
            Ok(deleted) => Ok(deleted.index),
            Err(failure) if failure.code == Code::Incompatible => Err(failure.hint(
                "nothing was deleted; nodes before 0.6 lack the field `all`, so upgrade them, or \
                 empty the collection with a client of their release",
            )),
            Err(failure) => Err(failure),
        }
    }

    /// Executes a batch atomically and exactly once. It may span collections, but contain each key
    /// only once. It follows the earlier writes of this client to the same keys.
    ///
    /// # Errors
    ///
    /// [`Code::ConditionFailed`] if the precondition of a write does not hold.
    pub async fn write(&self, batch: impl Into<WriteBatch>) -> Result<Written, Failure> {
        let batch: WriteBatch = batch.into();
        let ticket = self.write_order.enqueue(&batch.writes);
        if ticket.is_at_front() {
            return self.send_writes(&batch.writes, &ticket).await;
        }
        let client = self.after_earlier_writes(ticket.reach_front()).await?;
        client.send_writes(&batch.writes, &ticket).await
    }

    async fn send_writes(&self, writes: &[Write], ticket: &Ticket) -> Result<Written, Failure> {
        match writes {
            [write] => self.write_one(write, ticket).await,
            writes => self.send_batch(writes.iter().map(Into::into).collect()).await,
        }
    }

    pub(super) async fn send_batch(&self, writes: Vec<v1::Write>) -> Result<Written, Failure> {
        let request = v1::BatchRequest { writes, session: None };
        let limit = self.attempt_max(Kind::Session);
        self.write_in_session_at(limit, request, |choice, request| {
            self.multiplex(choice, request).boxed()
        })
        .await
        .map_err(|failed| failed.failure)
    }

    /// The records of a collection in key order, all read at the same revision. `options.limit`
    /// bounds the number of records; 0 means no bound.
    ///
    /// The stream fetches pages on demand and ends after the first error.
    pub fn scan(
        &self,
        collection: &CollectionName,
        options: ScanOptions,
    ) -> impl Stream<Item = Result<Record, Failure>> + Send + 'static {
        let left = (options.limit > 0).then_some(u64::from(options.limit));
        let scan = Scan {
            pages: self.scan_pages(collection, options),
            left,
            page: Vec::new().into_iter(),
        };
        stream::try_unfold(scan, |mut scan| async move {
            Ok(scan.next().await?.map(|record| (record, scan)))
        })
    }

    /// Like [`scan`](Client::scan), page by page. `options.limit` is ignored.
    pub fn scan_pages(&self, collection: &CollectionName, options: ScanOptions) -> Pages {
        Pages::new(self.clone(), collection.clone(), options)
    }

    pub(super) async fn scan_page(
        &self,
        collection: &CollectionName,
        options: &ScanOptions,
    ) -> Result<ScanPage, Failure> {
        let request = options.request(collection, self.consistency);
        self.call(request).await
    }

    /// The versions of a key, newest first, as far back as the collection's history reaches.
    /// `options.limit` bounds their number; 0 means no bound.
    ///
    /// The stream ends with [`Code::BelowGcHorizon`] if it gets to versions that were collected
    /// after it began.
    pub fn history(
        &self,
        collection: &CollectionName,
        options: HistoryOptions,
    ) -> impl Stream<Item = Result<KeyVersion, Failure>> + Send + 'static {
        let left = if options.limit > 0 { options.limit } else { u32::MAX };
        let client = self.clone();
        let collection = collection.clone();
        let page = Vec::new().into_iter();
        let history = History { client, collection, options, left, page, ended: false };
        stream::try_unfold(history, |mut history| async move {
            Ok(history.next().await?.map(|version| (version, history)))
        })
    }
}

/// State of a scan.
struct Scan {
    pages: Pages,
    /// Remaining number of records; None: no bound.
    left: Option<u64>,
    /// The rest of the current page.
    page: std::vec::IntoIter<Record>,
}

impl Scan {
    async fn next(&mut self) -> Result<Option<Record>, Failure> {
        loop {
            if let Some(record) = self.page.next() {
                self.left = self.left.map(|left| left.saturating_sub(1));
                return Ok(Some(record));
            }
            match self.pages.next(self.left.unwrap_or(u64::MAX)).await? {
                Some(page) => self.page = page.records.into_iter(),
                None => return Ok(None),
            }
        }
    }
}

/// State of a read of several keys.
struct MultiGet {
    client: Client,
    collection: CollectionName,
    /// Keys that were not looked up yet.
    keys: std::vec::IntoIter<Bytes>,
    /// The revision to read. From the second page on, it is the index of the first page.
    revision: Revision,
    digests_only: bool,
    /// Records that expire up to this time had expired when the first page was read.
    expired_unix_ms: u64,
    /// The read's temporary tag; `None` while there has been only one page.
    tag: Option<ReadTag>,
    /// The rest of the current page.
    page: std::vec::IntoIter<Record>,
}

impl MultiGet {
    async fn next(&mut self) -> Result<Option<Record>, Failure> {
        loop {
            if let Some(record) = self.page.next() {
                return Ok(Some(record));
            }
            if self.keys.as_slice().is_empty() {
                if let Some(tag) = self.tag.take() {
                    tag.close().await;
                }
                return Ok(None);
            }
            self.fetch().await?;
        }
    }

    async fn fetch(&mut self) -> Result<(), Failure> {
        let left = self.keys.as_slice();
        let keys = &left[..left.len().min(limits::SCAN_PAGE_RECORDS_MAX)];
        let request = v1::MultiGetRequest {
            collection: Some((&self.collection).into()),
            keys: keys.to_vec(),
            consistency: Some(self.client.consistency.into()),
            revision: (&self.revision).into(),
            digests_only: self.digests_only,
        };
        let mut answer = self.client.call(request).await?;

        let answered = answer.answered as usize;
        if !(1..=keys.len()).contains(&answered) {
            let message = "the node answered for a wrong number of keys";
            return Err(Failure::new(Code::Internal, message));
        }

        let shown = match &self.revision {
            Revision::Now => Revision::Index(answer.index),
            revision => revision.clone(),
        };
        if answered < left.len() && self.tag.is_none() {
            match ReadTag::open(&self.client, &self.collection, shown.clone()).await {
                Ok(tag) => self.tag = Some(tag),
                // Nothing was returned yet: read the same keys again, at the current index.
                Err(_) if self.revision == Revision::Now => return Ok(()),
                Err(failure) => return Err(failure),
            }
        }

        self.client.consistency = self.client.consistency.not_before(answer.index);
        self.revision = shown;
        self.keys.by_ref().take(answered).for_each(drop);
        answer.records.retain(|it| it.expires_unix_ms.is_none_or(|end| end > self.expired_unix_ms));
        self.expired_unix_ms = self.expired_unix_ms.max(answer.expired_unix_ms);
        self.page = answer.records.into_iter();
        Ok(())
    }
}

/// State of a history read.
struct History {
    client: Client,
    collection: CollectionName,
    options: HistoryOptions,
    /// Remaining number of versions.
    left: u32,
    /// The rest of the current page.
    page: std::vec::IntoIter<KeyVersion>,
    ended: bool,
}

impl History {
    async fn next(&mut self) -> Result<Option<KeyVersion>, Failure> {
        loop {
            if self.left == 0 {
                return Ok(None);
            }
            if let Some(version) = self.page.next() {
                self.left -= 1;
                return Ok(Some(version));
            }
            if self.ended {
                return Ok(None);
            }
            self.options.limit = self.left.min(limits::HISTORY_PAGE_VERSIONS_MAX as u32);
            let request = self.options.request(&self.collection, self.client.consistency);
            let page = self.client.call(request).await?;
            self.client.consistency = self.client.consistency.not_before(page.index);
            self.ended = page.cursor.is_empty();
            self.options.cursor = page.cursor;
            self.page = page.versions.into_iter();
        }
    }
}
