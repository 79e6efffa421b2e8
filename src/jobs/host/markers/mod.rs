//! Keeps two histories of one cluster from sharing an object store. A cluster deletes what it does
//! not know, and appends to what it finds, so a second history would destroy the data of the first.
//! It may come from a takeover, from a copied disk, or from a disk that was rolled back.
//!
//! Whoever uses a store leaves a *marker* there (`marker.rs`). Its number is committed before it is
//! stored, so a cluster can tell its own markers from all others (`store/cluster/incarnations.rs`).
//! Before it appends or deletes, it lists them:
//!
//! | it finds | so it | and the other side |
//! |---|---|---|
//! | an epoch that it has not replaced | stops | stops too, if they are rivals (`epochs.rs`) |
//! | a foreign head that came while this process was using the store | marks that as a copy | stops |
//! | any other foreign head | stops, and marks itself as a copy | goes on |
//! | the marker of a copy | deletes nothing until an operator dismisses that copy | has stopped |
//!
//! The second row recognises a copy of a running node, which finds nothing foreign at its start. So
//! that it does no harm until then, a new process waits for `NOTICE_TIME` after its first head before
//! it deletes, or adds to a backup. In the third row, the side that stops may be the original that
//! was merely started later. That is why the other side deletes nothing.
//!
//! A store must list an object once its write has completed, as S3, Google Cloud Storage, Azure and
//! local file systems do. A listing that lags delays the detection, and never causes a false one.

mod marker;
mod process;
mod sighting;

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use ratoon_api::objects::{Objects, PutMode};
use ratoon_model::proto::internal::v1::{AdvanceIncarnation, Fork, Incarnation, RecordFork};
use ratoon_model::types::{Code, Command, Failure, Index, ShownTime};
use ratoon_store::cluster::incarnations;
use ratoon_store::tables::DISMISSED_COPIES;

use self::process::StoreNotes;
use self::sighting::Sighting;
use super::Host;
use super::epochs::require_newest_epoch;

pub use marker::{Kind, Marker};
pub use process::{MarkerNotes, SeenCopy, incarnation, retain_stores, wait_for_original};

/// The pause between two listings of a store by the leader.
pub const LISTING_INTERVAL: Duration = Duration::from_secs(5);
/// The time in which a running original notices the head of a copy, and marks it.
const NOTICE_TIME: Duration = Duration::from_secs(12);
/// How long a leader keeps the heads of earlier processes. An original that cannot reach the store
/// for longer no longer finds its own head there, and so takes itself for the copy.
const HEADS_KEPT: Duration = Duration::from_mins(5);
const DESCRIPTION_CHARS_MAX: usize = 200;

/// An object store, as far as other histories of this cluster are concerned.
#[derive(Clone)]
pub struct SharedStore {
    host: Arc<dyn Host>,
    /// As the operator has given it.
    url: String,
    objects: Arc<dyn Objects>,
    /// Where the markers are.
    directory: String,
    notes: Arc<StoreNotes>,
}

/// What a cluster may do in a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Full,
    /// Another history may need what this one would delete.
    AppendOnly,
}

impl SharedStore {
    pub fn new(
        host: Arc<dyn Host>,
        url: &str,
        objects: Arc<dyn Objects>,
        directory: String,
    ) -> SharedStore {
        let notes = host.jobs().markers.of_store(url, &directory);
        SharedStore { host, url: url.to_owned(), objects, directory, notes }
    }

    /// Fails if another history has used the store. A recent listing counts. This suffices for an
    /// object with a name that no other history uses.
    pub async fn require_own(&self) -> Result<(), Failure> {
        let listed_at = self.notes.seen.lock().listed_at;
        let is_recent = listed_at.is_some_and(|at| self.host.instant() < at + NOTICE_TIME);
        if !is_recent {
            self.look(None).await?;
        }
        self.host.register().keyring.require_no_fork()
    }

    /// Fails if another history has used the store, or is about to. Call it before you delete, or
    /// write a name that a copy would write too.
    pub async fn claim(&self) -> Result<Access, Failure> {
        // Give an original that still runs a head to find, and the time to find it.
        if self.notes.seen.lock().claimed_at.is_none() {
            self.look(None).await?;
            self.record_write().await?;
        }
        let seen = self.notes.seen.lock().clone();
        if let Some(claimed_at) = seen.claimed_at
            && seen.has_predecessor
            && self.host.instant() < claimed_at + NOTICE_TIME
        {
            self.host.sleep(claimed_at + NOTICE_TIME - self.host.instant()).await;
        }

        let sighting = self.look(None).await?;
        let view = self.host.state()?;
        for copy in &sighting.copies {
            if DISMISSED_COPIES.get(&*view, &copy.id)?.is_none() {
                return Ok(Access::AppendOnly);
            }
        }
        // The operator may still choose a rival, whose packs have no rows here.
        let has_rival = !self.host.register().keyring.rivals().is_empty();
        Ok(if has_rival { Access::AppendOnly } else { Access::Full })
    }

    /// Judges the writer of an object as if its marker were listed. Returns whether it was a copy.
    pub async fn is_of_copy(&self, writer: Marker) -> Result<bool, Failure> {
        let sighting = self.look(Some(writer)).await?;
        let Kind::Head(head) = writer.kind else { return Ok(false) };
        Ok(writer.epoch == self.epoch() && !sighting.own.contains(&head))
    }

    /// Leaves a head that no copy from before this call has in its history. Concurrent calls share
    /// one head.
    pub async fn record_write(&self) -> Result<(), Failure> {
        let number = {
            let mut seen = self.notes.seen.lock();
            seen.requests += 1;
            seen.requests
        };
        let mut served = self.notes.served.lock().await;
        if *served < number {
            let requests = self.notes.seen.lock().requests;
            self.put_head().await?;
            *served = requests;
        }
        Ok(())
    }

    /// Leaves a new head, and returns it. Returns `None` while the cluster's level has no heads.
    pub async fn put_head(&self) -> Result<Option<Marker>, Failure> {
        self.require_own().await?;
        let Some((Incarnation { began_index, id, .. }, _)) = incarnation(&self.host).await? else {
            return Ok(None);
        };
        let head = process::advance(&self.host, AdvanceIncarnation { began_index, id }).await?;
        let marker = self.marker(Kind::Head(head));
        self.put(marker, self.describe_self().await).await?;
        self.notes.seen.lock().claimed_at.get_or_insert(self.host.instant());
        Ok(Some(marker))
    }

    /// The regular work in a store: looks for other histories, makes sure that this process has a
    /// head there, and deletes the markers that no longer matter. A store without any head gets
    /// one only if `may_begin` is true. Returns whether this process has a head.
    pub async fn visit(
        &self,
        may_begin: impl Future<Output = Result<bool, Failure>>,
    ) -> Result<bool, Failure> {
        let sighting = self.look(None).await?;
        if self.epoch() > 0 && !sighting.has_take_over {
            self.put(self.marker(Kind::TakeOver), String::new()).await?;
        }
        let Some((own, _)) = incarnation(&self.host).await? else { return Ok(false) };
        if !sighting.has_head_of(&own) {
            let is_wanted = !sighting.own.is_empty() || (self.host.leads() && may_begin.await?);
            if is_wanted {
                self.put_head().await?;
            }
            return Ok(is_wanted);
        }

        // A head makes the earlier ones of its incarnation needless.
        let (mut others, earlier) = sighting.last_and_earlier_heads();
        let head = |head| self.marker(Kind::Head(head));
        let mut needless: Vec<Marker> = earlier.into_iter().map(head).collect();

        // A copy that lacks one of the other heads also lacks a head that is committed now.
        others.retain(|head| head.id != own.id);
        let claimed_at = self.notes.seen.lock().claimed_at;
        let is_established = claimed_at.is_some_and(|at| at + HEADS_KEPT <= self.host.instant());
        if is_established && !(others.is_empty() && sighting.replaced.is_empty()) {
            self.put_head().await?;
            needless.extend(others.into_iter().map(head));
            needless.extend(sighting.replaced);
        }
        for markers in needless.chunks(16) {
            let names: Vec<String> = markers.iter().map(|marker| self.name(*marker)).collect();
            try_join_all(names.iter().map(|name| self.objects.delete(name))).await?;
        }
        Ok(true)
    }

    /// Lists the markers, and acts on them as the module's table says. Fails unless this cluster
    /// may go on using the store. `known` is a marker that another object has named.
    async fn look(&self, known: Option<Marker>) -> Result<Sighting, Failure> {
        let began = self.host.instant();
        let names = self.objects.list(&self.directory).await?;
        let markers: Vec<Marker> =
            names.iter().filter_map(|name| Marker::parse(name)).chain(known).collect();

        let judged = self.judge(&markers).await;
        self.notes.seen.lock().listed_at = judged.is_ok().then_some(began);
        let sighting = judged?;

        // A process that began after this one is a member of this cluster, and no original.
        if self.notes.seen.lock().claimed_at.is_none()
            && !sighting.own.is_empty()
            && let Some((own, _)) = incarnation(&self.host).await?
            && sighting.own.iter().any(|head| head.began_index < own.began_index)
        {
            self.notes.seen.lock().has_predecessor = true;
        }
        for copy in &sighting.copies {
            if !self.notes.seen.lock().copies.contains_key(&copy.id) {
                let description = self.describe(Kind::Copy(*copy)).await;
                self.notes.seen.lock().copies.insert(copy.id, description);
            }
        }
        Ok(sighting)
    }

    async fn judge(&self, markers: &[Marker]) -> Result<Sighting, Failure> {
        let host = &self.host;
        let epochs = markers.iter().map(|marker| marker.epoch).collect();
        if let Err(failure) = require_newest_epoch(host, epochs).await {
            // The rival that came first must stop too.
            let own = self.marker(Kind::TakeOver);
            if own.epoch > 0 && !markers.contains(&own) {
                self.put(own, String::new()).await?;
            }
            return Err(failure);
        }

        // A marker proves nothing against a state that lags, or that may be corrupt.
        let sight = || Ok::<_, Failure>(Sighting::of(&*host.state()?, self.epoch(), markers)?);
        let mut sighting = sight()?;
        if sighting.shows_fork() {
            host.catch_up().await?;
            sighting = sight()?;
        }
        if sighting.shows_fork()
            && let Some(doubt) = host.doubt()
        {
            return Err(Failure::new(Code::Unavailable, doubt));
        }

        // The other side has found this one to be the copy.
        if let Some(own) = sighting.own_copy {
            let by = sighting.foreign.first().copied();
            return Err(self.stop(by.map(Kind::Head), Some(own)).await);
        }
        if let Some(first) = sighting.foreign.first()
            && !self.was_here_first(&sighting).await?
        {
            return Err(self.stop(Some(Kind::Head(*first)), None).await);
        }
        if host.register().keyring.fork.is_some() {
            return Err(self.stop(None, None).await);
        }

        for head in std::mem::take(&mut sighting.foreign) {
            if sighting.copies.iter().all(|copy| copy.id != head.id) {
                let copy = Incarnation { markers: 0, ..head };
                let description = self.describe(Kind::Head(head)).await;
                self.put(self.marker(Kind::Copy(copy)), description).await?;
                sighting.copies.push(copy);
            }
        }
        Ok(sighting)
    }

    /// Whether this process was using the store before all foreign writers began. A successor of a
    /// process cannot begin while it runs, so these were started from a copy of its disk.
    async fn was_here_first(&self, sighting: &Sighting) -> Result<bool, Failure> {
        if self.notes.seen.lock().claimed_at.is_none() {
            return Ok(false);
        }
        let Some((own, _)) = incarnation(&self.host).await? else { return Ok(false) };
        for head in &sighting.foreign {
            let began_later = (own.began_index, own.id) < (head.began_index, head.id);
            if !began_later || self.is_shared(head)? {
                return Ok(false);
            }
        }
        // A machine that is rolled back with its memory also meets its successors. They have deleted
        // its head long ago.
        Ok(sighting.has_head_of(&own))
    }

    /// Whether both histories have this incarnation, as after a copy of a machine with its memory.
    fn is_shared(&self, head: &Incarnation) -> Result<bool, Failure> {
        Ok(incarnations::includes(&*self.host.state()?, &Incarnation { markers: 0, ..*head })?)
    }

    /// Makes the cluster refuse writes, and tells the other side. Returns the failure of the caller.
    /// `other` is a marker of that side, and `marked` says that the store knows this side as a copy.
    async fn stop(&self, other: Option<Kind>, marked: Option<Incarnation>) -> Failure {
        let stopping = async {
            // A follower may have started after the other side, while its leader is the original.
            if !self.host.leads() {
                return Ok(());
            }
            // The marker of a copy must name no incarnation that the other side has too.
            if let Some(Kind::Head(head)) = other
                && marked.is_none()
                && self.is_shared(&head)?
            {
                self.host.jobs().markers.end_incarnation().await;
            }
            let Some((own, _)) = incarnation(&self.host).await? else { return Ok(()) };

            if self.host.register().keyring.fork.is_none() {
                let other = match other {
                    Some(kind) => self.describe(kind).await,
                    None => "a node that was already running".to_owned(),
                };
                let fork = Some(Fork { url: self.url.clone(), other });
                self.host.commit(Command::from(RecordFork { fork })).await?;
            }
            if marked.is_none() {
                self.put(self.marker(Kind::Copy(own)), self.describe_self().await).await?;
            }
            Ok(())
        };
        if let Err(failure) = stopping.await {
            return failure;
        }
        let message = "another copy of this cluster has used the object store";
        Failure::new(Code::Diverged, message).hint("see `cluster_is_copy` in `ratoon status`")
    }

    /// The content of this process's markers, by which an operator can find the machine.
    async fn describe_self(&self) -> String {
        let status = self.host.status().await;
        let time = ShownTime(self.host.local_time().unix.as_millis());
        match status.unconfirmed_addresses.or(status.addresses) {
            Some(addresses) => format!("node {} at {} on {time}", status.id, addresses.api),
            None => format!("node {} on {time}", status.id),
        }
    }

    async fn describe(&self, kind: Kind) -> String {
        // The name of a marker decides, so its content may be missing.
        let Ok(Some(content)) = self.objects.get(&self.name(self.marker(kind)), None).await else {
            return "an unknown node".to_owned();
        };
        let text = String::from_utf8_lossy(&content);
        text.chars().filter(|it| !it.is_control()).take(DESCRIPTION_CHARS_MAX).collect()
    }

    async fn put(&self, marker: Marker, description: String) -> Result<(), Failure> {
        self.objects.put(&self.name(marker), vec![description.into()], PutMode::Overwrite).await
    }

    fn marker(&self, kind: Kind) -> Marker {
        Marker { epoch: self.epoch(), kind }
    }

    fn name(&self, marker: Marker) -> String {
        format!("{}/{marker}", self.directory)
    }

    fn epoch(&self) -> Index {
        self.host.register().keyring.epoch()
    }
}
