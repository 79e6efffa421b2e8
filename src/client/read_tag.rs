//! Temporary tags for paginated reads: while such a read goes on, garbage collection keeps the
//! revision that it shows, however short the history of the collection is.
//!
//! A read goes on without a tag if the cluster refuses one. It then fails only if its revision is
//! collected before its end.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_api::types::{Code, CollectionName, Consistency, Failure, Name, Retry, Revision};
use ratoon_api::v1;
use tokio::task::JoinHandle;

use super::Client;
use super::detached::detached;

/// The tag of a crashed reader expires after this time.
const TTL: Duration = Duration::from_secs(120);
const RENEWAL: Duration = Duration::from_secs(30);
/// Timeout for creating or dropping a tag, which is best effort.
const CALL_MAX: Duration = Duration::from_secs(2);

/// Keeps a revision of a collection readable until it is closed or dropped.
#[derive(Default)]
pub(super) struct ReadTag(Option<Renewed>);

struct Renewed {
    tag: Tag,
    renewal: JoinHandle<()>,
}

#[derive(Clone)]
struct Tag {
    client: Client,
    collection: CollectionName,
    name: Name,
}

impl ReadTag {
    /// Tags the revision that a read shows.
    ///
    /// # Errors
    ///
    /// [`Code::BelowGcHorizon`] if this revision has just been collected.
    pub(super) async fn open(
        client: &Client,
        collection: &CollectionName,
        revision: Revision,
    ) -> Result<ReadTag, Failure> {
        // Stale reads must work without a leader, and creating a tag is a write.
        if client.consistency != Consistency::Linearizable {
            return Ok(ReadTag(None));
        }
        let tag = Tag {
            client: client.with_timeout(client.options.timeout.min(CALL_MAX)),
            collection: collection.clone(),
            name: Name::temporary_tag(rand::random()),
        };
        detached(ReadTag::request(tag, revision)).await
    }

    async fn request(tag: Tag, revision: Revision) -> Result<ReadTag, Failure> {
        match tag.create(&revision).await {
            Ok(()) => {
                let renewal = tokio::spawn(tag.clone().renew());
                Ok(ReadTag(Some(Renewed { tag, renewal })))
            }
            Err(failure) if failure.code == Code::BelowGcHorizon => Err(failure),
            Err(_) => Ok(ReadTag(None)),
        }
    }

    pub(super) async fn close(mut self) {
        if let Some(renewed) = self.0.take() {
            // The task is lost only if the runtime is shutting down. The tag then expires.
            let _closed = tokio::spawn(renewed.close()).await;
        }
    }
}

impl Drop for ReadTag {
    fn drop(&mut self) {
        if let (Some(renewed), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current())
        {
            runtime.spawn(renewed.close());
        }
    }
}

impl Renewed {
    async fn close(self) {
        let Tag { client, collection, name } = &self.tag;
        // If this fails, the tag expires.
        let _ignored = client.drop_tag(collection, name).await;
    }
}

impl Drop for Renewed {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

impl Tag {
    async fn create(&self, revision: &Revision) -> Result<(), Failure> {
        let Tag { client, collection, name } = self;
        let request = v1::CreateTagRequest {
            collection: Some(collection.into()),
            tag: name.to_string(),
            revision: revision.into(),
            ttl_ms: milliseconds(TTL),
            ..Default::default()
        };
        client.call(request).await.map(drop)
    }

    /// Renews the tag until it is gone. A renewal names the tag as its own revision, so it cannot
    /// bring back a tag that was dropped.
    async fn renew(self) {
        let revision = Revision::Tag(self.name.clone());
        loop {
            tokio::time::sleep(RENEWAL).await;
            if self.create(&revision).await.is_err_and(|failure| failure.retry == Retry::Never) {
                return;
            }
        }
    }
}
