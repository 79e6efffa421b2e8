//! A circuit breaker for object stores with packs: detects that a store is down or hung, and aborts
//! the calls that wait for it.
//!
//! The duration of a call cannot tell a hung store from a large pack on a slow link. A *probe* can: it is
//! a tiny request with a short deadline. Each node probes its stores regularly, and whenever a call
//! fails or takes long. While the last probe has failed, all calls to that store fail with its reason,
//! and the node reports `store_unreachable`. An outage never changes a row.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{Either, join_all, select};
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_api::objects::{Listing, Objects, PutMode};
use ratoon_jobs::host::{Host, Job, JobStep, Place};
use ratoon_model::types::{Code, Failure, Instant, ShownDuration};
use ratoon_store::read;

use super::{Packs, state};
use crate::PackNotes;
use crate::notes::StoreHealth;

const PROBE_EVERY: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting call asks for a probe, and the job looks for such requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node proves that it can write to a store that gets new packs.
const WRITE_PROBE_EVERY: Duration = Duration::from_mins(10);
/// An empty directory to list.
const PROBE_DIRECTORY: &str = "probes";

/// The job that sends the probes.
pub struct StoreProbes {
    packs: Packs,
    due_at: Instant,
}

/// A store whose calls are aborted when a probe fails.
#[derive(Clone)]
struct Watched {
    host: Arc<dyn Host>,
    place: Place,
    objects: Arc<dyn Objects>,
}

impl Packs {
    pub(super) fn objects(&self, place: &Place) -> Result<Arc<dyn Objects>, Failure> {
        let objects = self.host.objects(place)?;
        Ok(match place {
            Place::Store(_) => {
                Arc::new(Watched { host: self.host.clone(), place: place.clone(), objects })
            }
            _ => objects,
        })
    }
}

impl StoreProbes {
    pub fn new(host: Arc<dyn Host>) -> StoreProbes {
        StoreProbes { packs: Packs::new(host), due_at: Instant::ZERO }
    }

    /// Returns the stores that must be probed. A store that gets no new packs and has no old packs
    /// is left out, because it may be gone permanently.
    fn needed_stores(&self) -> Result<BTreeMap<Place, String>, Failure> {
        let view = self.packs.host.state()?;
        let stores = state::stores(&*view)?;
        let emptied = self.packs.host.notes::<PackNotes>().emptied_stores.lock().clone();
        let mut needed = BTreeMap::new();
        for url in stores.used {
            if !emptied.contains(&url) || stores.current.values().any(|current| *current == url) {
                needed.insert(Place::Store(state::packs_url(&url, read::cluster(&*view)?.0)), url);
            }
        }
        Ok(needed)
    }

    async fn probe(&self, place: Place, before: StoreHealth) {
        let host = &self.packs.host;
        // Unlike a read, a listing fails if the whole bucket is missing.
        let listing = async { host.objects(&place)?.list(PROBE_DIRECTORY).await.map(drop) };
        let outage = self.failure_of(&before.url, listing).await;
        let is_down = outage.is_some();
        update(host, &place, |health| health.outage = outage);
        if is_down {
            return;
        }
        if let Some((name, _)) = before.read_failure {
            let reading = async { host.objects(&place)?.get(&name, Some(0..1)).await.map(drop) };
            let failure = self.failure_of(&before.url, reading).await;
            update(host, &place, |health| health.read_failure = Some(name).zip(failure));
        }
        let is_write_due = before.write_due_at <= host.instant() && self.gets_packs(&before.url);
        if before.write_failure.is_some() || is_write_due {
            let writing = async {
                let objects = host.objects(&place)?;
                let name = format!("probe-{}", host.id());
                objects.put(&name, vec!["ratoon".into()], PutMode::Overwrite).await?;
                objects.delete(&name).await
            };
            let failure = self.failure_of(&before.url, writing).await;
            update(host, &place, |health| {
                health.write_failure = failure;
                health.write_due_at = host.instant() + WRITE_PROBE_EVERY;
            });
        }
    }

    /// Whether some namespace stores its new packs there. A former store may be read-only.
    fn gets_packs(&self, url: &str) -> bool {
        let Ok(view) = self.packs.host.state() else { return false };
        state::stores(&*view).is_ok_and(|stores| stores.current.values().any(|it| it == url))
    }

    async fn failure_of(
        &self,
        url: &str,
        probe: impl Future<Output = Result<(), Failure>>,
    ) -> Option<Failure> {
        match select(pin!(probe), self.packs.host.sleep(PROBE_TIMEOUT)).await {
            Either::Left((result, _)) => result.err(),
            Either::Right(_) => {
                let message =
                    format!("{url} has not answered for {}", ShownDuration(PROBE_TIMEOUT));
                Some(Failure::new(Code::StoreFailed, message))
            }
        }
    }
}

#[async_trait]
impl Job for StoreProbes {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = self.packs.host.clone();
        let needed = self.needed_stores()?;
        let are_all_due = self.due_at <= host.instant();
        if are_all_due {
            self.due_at = host.instant() + PROBE_EVERY;
        }
        host.notes::<PackNotes>().stores.lock().retain(|place, _| needed.contains_key(place));
        let mut probes = Vec::new();
        for (place, url) in needed {
            let mut stores = host.notes::<PackNotes>().stores.lock();
            let health = stores
                .entry(place.clone())
                .or_insert(StoreHealth { url, ..StoreHealth::default() });
            if are_all_due || health.wants_probe || health.failure().is_some() {
                health.wants_probe = false;
                probes.push(self.probe(place, health.clone()));
            }
        }
        join_all(probes).await;
        Ok(JobStep::Idle { pause: POLL_INTERVAL })
    }
}

fn update(host: &Arc<dyn Host>, place: &Place, change: impl FnOnce(&mut StoreHealth)) {
    if let Some(health) = host.notes::<PackNotes>().stores.lock().get_mut(place) {
        change(health);
    }
}

impl Watched {
    fn outage(&self) -> Option<Failure> {
        self.host.notes::<PackNotes>().stores.lock().get(&self.place)?.outage.clone()
    }

    /// Removes the URL of the store from a failure, if the cluster uses several stores. Namespaces
    /// share equal content, so a read may go to another tenant's store, whose URL must not appear
    /// in a response or in the status of a mirror.
    fn for_reader(&self, failure: Failure) -> Failure {
        match self.host.state().map(|view| state::stores(&*view)) {
            Ok(Ok(stores)) if stores.used.len() == 1 => failure,
            _ => Failure::new(failure.code, "the object store with this content cannot be read")
                .hint("`ratoon status` shows an operator which store it is, and why"),
        }
    }

    fn request_probe(&self) {
        update(&self.host, &self.place, |health| health.wants_probe = true);
    }

    async fn watch<T>(
        &self,
        mut call: impl Future<Output = Result<T, Failure>> + Unpin,
    ) -> Result<T, Failure> {
        loop {
            if let Some(outage) = self.outage() {
                return Err(outage);
            }
            match select(&mut call, self.host.sleep(POLL_INTERVAL)).await {
                Either::Left((result, _)) => return result.inspect_err(|_| self.request_probe()),
                Either::Right(_) => self.request_probe(),
            }
        }
    }
}

#[async_trait]
impl Objects for Watched {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        let result = self.watch(self.objects.put(name, pieces, mode)).await;
        update(&self.host, &self.place, |health| health.write_failure = result.clone().err());
        result
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let failure = match self.watch(self.objects.get(name, range)).await {
            Ok(bytes) => return Ok(bytes),
            Err(failure) => failure,
        };
        update(&self.host, &self.place, |health| {
            health.read_failure = Some((name.to_owned(), failure.clone()));
        });
        Err(self.for_reader(failure))
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.watch(self.objects.list(directory)).await
    }

    async fn scan(&self, directory: &str) -> Result<Listing, Failure> {
        let names = self.watch(self.objects.scan(directory)).await?;
        let watched = stream::try_unfold((self.clone(), names), |(store, mut names)| async move {
            let name = store.watch(names.try_next()).await?;
            Ok(name.map(|name| (name, (store, names))))
        });
        Ok(watched.boxed())
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.watch(self.objects.delete(name)).await
    }
}
