//! The oracle of the replication workload. It remembers what a reader saw after every entry of both
//! clusters, and checks each entry against that.
//!
//! It trusts plain writes and scans, which the model checks. It computes merges, diffs and the roles of
//! the clusters by itself, from whole maps.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use ratoon_api::parse::milliseconds;
use ratoon_core::features::branches::{self, Against, DiffOptions};
use ratoon_core::features::mirrors;
use ratoon_core::features::mirrors::messages::Page;
use ratoon_core::store::catalog;
use ratoon_core::store::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use ratoon_core::store::read::{self, log};
use ratoon_history::random::Random;
use ratoon_model::kv::View;
use ratoon_model::proto;
use ratoon_model::proto::internal::v1::{
    ReceivePage, ReplicationProgress, ReportReplicationFailure,
};
use ratoon_model::proto::v1::{self, ReplicationState};
use ratoon_model::types::{
    Capability, Code, CollectionName, Command, Failure, Index, Record, ReplicationAction, Revision,
    ScanOptions, Scope,
};

use super::actors::{collection, name};
use super::merges::{Kind, Merge};
use super::{NAMESPACE, Plan};
use crate::cluster::Entry;
use crate::figures::Figures;
use crate::model::draw::is_about_collection;
use crate::model::fields::{collection_in, revision_in, scope_of};
use crate::responses::is_running;

/// Values by key, each with whether it expires.
pub type Records = BTreeMap<Bytes, (Bytes, bool)>;

#[derive(Clone, PartialEq, Debug)]
pub struct Shown {
    pub id: u64,
    pub records: Records,
    label: Option<String>,
    /// Readers see an earlier index, and its time.
    is_frozen: bool,
    /// The keys that have expired since that time, and that reads of the present omit.
    pub hidden: BTreeSet<Bytes>,
}

/// The collections of a namespace by name.
pub type Content = BTreeMap<String, Shown>;

pub fn entry_of(record: Record) -> (Bytes, (Bytes, bool)) {
    (record.key, (record.value, record.expires_unix_ms.is_some()))
}

/// Whether two contents are equal, apart from records that may have expired in one of them.
pub fn is_similar(one: &Records, other: &Records) -> bool {
    let fits = |one: &Records, other: &Records| {
        one.iter().all(|(key, value)| other.get(key).map_or(value.1, |other| other == value))
    };
    fits(one, other) && fits(other, one)
}

/// The time by which the source of a page lets records expire. It lags if the first page that the source itself
/// received as a mirror was delayed by an outage.
fn lineage_ms(command: &Command) -> u64 {
    let Command::ReceivePage(received) = command else { return u64::MAX };
    let page = <Page as prost::Message>::decode(&received.page[..]).unwrap_or_default();
    page.time.map_or(u64::MAX, |time| time.ms.cast_unsigned())
}

fn scan(
    view: &dyn View,
    name: &CollectionName,
    revision: Revision,
) -> Result<(Records, Index), Failure> {
    let page = read::scan(view, name, &ScanOptions { revision, ..ScanOptions::default() })?;
    Ok((page.records.into_iter().map(entry_of).collect(), page.index))
}

/// The keys of a revision that have a TTL, including those that a step of the clock hides. A merge
/// copies these, too, and they return if the clock is corrected.
fn expiring_keys(view: &dyn View, name: &CollectionName, revision: &Revision) -> BTreeSet<Bytes> {
    let mut keys = BTreeSet::new();
    let budget = ScanBudget { rows: usize::MAX, bytes: u64::MAX };
    if let Ok((_, read_view)) = read::read_view::resolve(view, name, revision)
        && let Ok(mut all) = MergeIterator::new(view, &read_view, &Keys::default(), false, budget)
    {
        while let Ok(Next::Record(record)) = all.next() {
            keys.extend(record.expires.map(|_| record.key));
        }
    }
    keys
}

/// The keys of the newest revision that a read of the present omits. Only an expiry explains that.
fn hidden_keys(
    view: &dyn View,
    name: &CollectionName,
    newest: &Records,
) -> Result<BTreeSet<Bytes>> {
    let (present, _) = scan(view, name, Revision::Now)?;
    ensure!(
        is_similar(&present, newest) && present.keys().all(|key| newest.contains_key(key)),
        "{name} shows {present:?}, but its newest revision has {newest:?}"
    );
    Ok(newest.keys().filter(|key| !present.contains_key(*key)).cloned().collect())
}

#[derive(Default)]
struct Cluster {
    /// The content at each index.
    past: Vec<Rc<Content>>,
    /// How far its monotonic clock has lagged behind the time of day, after outages of all its nodes.
    clock_lag_ms: u64,
    /// Whether its feature level lacks `Capability::ExpiryByTimeOfDay`.
    lacks_set_backs: bool,
    replication: v1::Replication,
    is_primary: bool,
    is_read_only: bool,
    /// Whether the cluster was fenced (made to reject writes) since it was last promoted.
    was_fenced: bool,
    /// When the operator last dropped its replication, which also removes a fence.
    dropped_at: Index,
    /// When it last stopped accepting writes. What had expired by then stays expired.
    frozen_unix_ms: u64,
    /// It has published content since it last accepted writes.
    has_published: bool,
    /// The last own index that a promoted mirror has.
    promoted_at: Option<Index>,
    /// The epoch and the id of the collection that its current replication has last published.
    followed: Option<(u64, u64)>,
    has_remote: bool,
    has_namespace: bool,
    /// The merge base of each clone, by the clone's id.
    bases: BTreeMap<u64, Records>,
    /// The running merges, by the name of the target.
    merges: BTreeMap<String, Merge>,
}

pub struct Oracle {
    plan: Plan,
    clusters: [Cluster; 2],
    /// Whether a clock has stepped at level 4, where only the reads of its own cluster follow that.
    pub has_unrecorded_steps: bool,
}

impl Oracle {
    pub fn new(plan: Plan) -> Oracle {
        let cluster = |is_primary| Cluster {
            past: vec![Rc::default(), Rc::default()],
            is_primary,
            ..Cluster::default()
        };
        Oracle { plan, clusters: [cluster(true), cluster(false)], has_unrecorded_steps: false }
    }

    pub fn replication(&self, at: usize) -> &v1::Replication {
        &self.clusters[at].replication
    }

    pub fn is_primary(&self, at: usize) -> bool {
        self.clusters[at].is_primary
    }

    pub fn has_remote(&self, at: usize) -> bool {
        self.clusters[at].has_remote
    }

    pub fn has_namespace(&self, at: usize) -> bool {
        self.clusters[at].has_namespace
    }

    pub fn is_merging(&self) -> bool {
        self.clusters.iter().any(|cluster| !cluster.merges.is_empty())
    }

    pub fn names(&self, at: usize) -> Vec<&str> {
        self.now(at).keys().map(String::as_str).collect()
    }

    pub fn at(&self, at: usize, index: Index) -> &Content {
        &self.clusters[at].past[index as usize]
    }

    fn now(&self, at: usize) -> &Rc<Content> {
        self.clusters[at].past.last().expect("a cluster begins with an entry")
    }

    fn is_replicated(&self, name: &str) -> bool {
        self.plan.scope.name.as_ref().is_none_or(|linked| linked.as_str() == name)
    }

    fn content(&self, view: &dyn View, namespace: &str) -> Result<Content> {
        let mut content = Content::new();
        let applied = read::applied(view)?;
        let listed = read::list_collections(view, Some(&name(namespace)), &Bytes::new(), |_| true);
        for listed in listed.unwrap_or_default().collections {
            let name = proto::collection_from(listed.name)?;
            let (records, index) = scan(view, &name, Revision::Index(applied))?;
            let hidden = hidden_keys(view, &name, &records)?;
            let has_watermark = catalog::collection(view, &name)?.watermark.is_some();
            ensure!(has_watermark || hidden.is_empty(), "{name} hides {hidden:?} too early");
            let is_counted =
                listed.inexact || self.plan.expiring > 0 || listed.records == records.len() as u64;
            ensure!(
                is_counted,
                "{name} counts {} records, but has {}",
                listed.records,
                records.len()
            );
            let label = listed.settings.and_then(|settings| settings.schema_label);
            content.insert(
                name.name.to_string(),
                Shown {
                    id: listed.collection_id,
                    records,
                    label,
                    is_frozen: index < applied,
                    hidden,
                },
            );
        }
        Ok(content)
    }

    /// Whether the linked collections are equal. With `is_exact`, the same records must have expired.
    fn is_copy(&self, copy: &Content, source: &Content, is_exact: bool) -> bool {
        copy.keys().chain(source.keys()).filter(|name| self.is_replicated(name)).all(|name| {
            let Some((copy, source)) = copy.get(name).zip(source.get(name)) else { return false };
            match is_exact && !source.is_frozen {
                true => copy.records == source.records && copy.label == source.label,
                false => is_similar(&copy.records, &source.records),
            }
        })
    }

    pub fn check(
        &mut self,
        at: usize,
        entry: &Entry,
        view: &dyn View,
        figures: &mut Figures,
    ) -> Result<()> {
        let before = self.now(at).clone();
        let now = self.content(view, NAMESPACE)?;
        let now = if now == *before { before.clone() } else { Rc::new(now) };
        let replication =
            mirrors::next_request(view, &self.plan.scope, read::time(view)?, &Default::default())
                .map(|it| it.0);
        let cluster = &mut self.clusters[at];
        cluster.past.push(now.clone());
        let time = read::time(view)?;
        cluster.clock_lag_ms =
            cluster.clock_lag_ms.max(milliseconds(time.assumed - time.monotonic));
        let old_replication =
            std::mem::replace(&mut cluster.replication, replication.unwrap_or_default());
        let done = if entry.reply.is_ok() { own_command(entry) } else { None };
        match done {
            Some(Command::SetRemote(_)) => cluster.has_remote = true,
            Some(Command::CreateNamespace(create)) if create.name == NAMESPACE => {
                cluster.has_namespace = true;
            }
            Some(Command::CreateClone(clone)) => {
                let name = scope_of(&clone.target).name.expect("it clones only collections");
                let clone = &now[name.as_str()];
                cluster.bases.insert(clone.id, clone.records.clone());
            }
            _ => {}
        }
        let was_read_only = cluster.is_read_only;
        cluster.lacks_set_backs = !Capability::ExpiryByTimeOfDay.is_in(read::feature_level(view)?);
        self.has_unrecorded_steps |= self.clusters.iter().any(|it| it.lacks_set_backs)
            && self.clusters.iter().any(|it| it.clock_lag_ms > 0);

        let has_published = match done {
            Some(command) if is_about_replication(command) => {
                self.check_replication(at, command, &old_replication, view, figures)?
            }
            _ => false,
        };
        let merged = self.check_merges(at, entry, &before, view, figures)?;
        let is_trusted = done.is_some_and(|command| {
            matches!(command, Command::Batch(_) | Command::DeleteRange(_))
                || is_about_collection(command)
        }) || has_replaced_collection(entry, view);
        for name in before.keys().chain(now.keys()) {
            let [old, new] = [&before, &now].map(|content| content.get(name).map(|it| &it.records));
            let is_read_only =
                self.is_replicated(name) && was_read_only && self.clusters[at].is_read_only;
            let is_permitted = match old.zip(new) {
                _ if has_published && self.is_replicated(name) => true,
                Some((old, new)) if is_read_only && self.has_unrecorded_steps => {
                    is_similar(old, new)
                }
                _ if is_read_only => old == new,
                _ if is_trusted && !self.clusters[at].merges.contains_key(name) => true,
                Some(_) if merged.contains(name) => true,
                Some((old, new)) => {
                    let [mut old, mut new] = [old, new].map(Records::clone);
                    for key in written_keys(done, name) {
                        old.remove(&key);
                        new.remove(&key);
                    }
                    is_similar(&old, &new)
                }
                None => name.contains("lost"),
            };
            ensure!(
                is_permitted,
                "readers of {name} see a change that is not published: {old:?} -> {new:?}"
            );
        }
        Ok(())
    }

    /// Checks that the source of a mirror really was unchanged up to the index that a heartbeat has confirmed.
    pub fn check_heartbeat(&self, at: usize, shown: &v1::Replication) -> Result<()> {
        let is_confirmed = shown.source_index > self.replication(at).source_index;
        if is_confirmed && shown.state() == ReplicationState::Following {
            let copy = self.now(at);
            let source = self.at(1 - at, shown.source_index);
            ensure!(
                self.is_copy(copy, source, self.plan.expiring == 0),
                "a heartbeat has missed a change up to {}: {copy:?}, {source:?}",
                shown.source_index
            );
        }
        Ok(())
    }

    /// Checks the effect of a command on a replication. Returns whether the command has published
    /// content.
    fn check_replication(
        &mut self,
        at: usize,
        command: &Command,
        old: &v1::Replication,
        view: &dyn View,
        figures: &mut Figures,
    ) -> Result<bool> {
        let replication = self.replication(at).clone();
        let is_page = matches!(command, Command::ReceivePage(_));
        let becomes = |state| replication.state() == state && old.state() != state;
        if is_action(command, ReplicationAction::Drop) {
            self.clusters[at].dropped_at = read::applied(view)?;
        } else if !self.clusters[at].is_read_only {
            self.clusters[at].frozen_unix_ms = read::time(view)?.unix.as_millis();
        }
        let has_published = is_page
            && (replication.source_index != old.source_index || becomes(ReplicationState::Copied));
        if has_published {
            let copy = self.now(at);
            let source = self.at(1 - at, replication.source_index);
            // After an outage, records expire late at the source.
            let source_ms =
                replication.source_unix_ms.saturating_sub(self.clusters[1 - at].clock_lag_ms);
            let is_later = source_ms.min(lineage_ms(command)) >= self.clusters[at].frozen_unix_ms;
            let has_same_time = self.plan.has_one_clock && is_later && !self.has_unrecorded_steps;
            let is_exact = replication.is_mirror && (has_same_time || self.plan.expiring == 0);
            ensure!(
                self.is_copy(copy, source, is_exact),
                "the copy differs from its source at {}: {copy:?}, {source:?}",
                replication.source_index
            );
            self.check_same_source(at, &replication)?;
            self.clusters[at].has_published = true;
            figures.publications += 1;
        }
        let has_repaired =
            replication.received.is_some_and(|received| received.repaired_ranges > 0);
        ensure!(
            !has_repaired || (self.plan.expiring > 0 && !self.plan.has_one_clock),
            "the copy differs from its source by a range sum"
        );
        if becomes(ReplicationState::Promoted) {
            ensure!(
                self.clusters[at].has_published,
                "a promotion gives up all writes since the last one"
            );
            // An operator may have removed the fence since the page was read.
            let is_planned = is_page
                && self.replication(1 - at).state() == ReplicationState::Fenced
                && self.clusters[1 - at].dropped_at <= replication.source_index;
            ensure!(
                !is_page || self.clusters[1 - at].was_fenced,
                "a promotion leaves two writable clusters"
            );
            ensure!(
                !is_planned || self.is_copy(self.now(at), self.now(1 - at), false),
                "a promotion loses writes"
            );
            *(if is_page {
                &mut figures.planned_promotions
            } else {
                &mut figures.forced_promotions
            }) += 1;
            let other = &mut self.clusters[1 - at];
            other.promoted_at = (other.is_primary
                || other.replication.state() == ReplicationState::Fenced)
                .then_some(replication.source_index);
        } else if is_page
            && replication.epoch > old.epoch
            && let Some(watermark) = self.clusters[at].promoted_at.take()
        {
            self.check_lost(at, watermark, view)?;
            figures.failbacks += 1;
        }
        self.track_role(at, command, becomes);
        Ok(has_published)
    }

    /// Checks that the mirror of a collection does not replace its content with the content of a
    /// later collection with the same name.
    fn check_same_source(&mut self, at: usize, replication: &v1::Replication) -> Result<()> {
        let Some(name) = &self.plan.scope.name else { return Ok(()) };
        let Some(source) = self.at(1 - at, replication.source_index).get(name.as_str()) else {
            return Ok(());
        };
        let id = source.id;
        if let Some((epoch, earlier_id)) =
            self.clusters[at].followed.replace((replication.epoch, id))
        {
            ensure!(
                epoch != replication.epoch || earlier_id == id,
                "a mirror follows a namesake of its source"
            );
        }
        Ok(())
    }

    /// Notes whether the cluster takes writes after a command.
    fn track_role(
        &mut self,
        at: usize,
        command: &Command,
        becomes: impl Fn(ReplicationState) -> bool,
    ) {
        let cluster = &mut self.clusters[at];
        (cluster.is_primary, cluster.is_read_only) = match command {
            Command::StartReplication(options) => {
                cluster.followed = None;
                if options.overwrite > 0 || !cluster.is_read_only {
                    cluster.promoted_at = None;
                }
                (false, true)
            }
            _ if matches!(command, Command::Fence(_))
                || is_action(command, ReplicationAction::Fence) =>
            {
                cluster.has_published = false;
                cluster.was_fenced = true;
                (false, true)
            }
            _ if is_action(command, ReplicationAction::Drop) => (at == 0, false),
            _ if becomes(ReplicationState::Promoted) => {
                cluster.was_fenced = false;
                (true, false)
            }
            _ if becomes(ReplicationState::Copied) || becomes(ReplicationState::Failed) => {
                (false, false)
            }
            _ => (cluster.is_primary, cluster.is_read_only),
        };
    }

    /// Checks that, at the beginning of a failback, a clone keeps what the promoted mirror lacks.
    fn check_lost(&self, at: usize, watermark: Index, view: &dyn View) -> Result<()> {
        let kept = match self.replication(at).lost.parse::<Scope>() {
            Ok(Scope { name: Some(name), .. }) => {
                [("a".to_owned(), self.now(at)[name.as_str()].clone())].into()
            }
            Ok(Scope { namespace, .. }) => self.content(view, namespace.as_str())?,
            Err(_) => self.at(at, watermark).clone(),
        };
        ensure!(
            self.is_copy(&kept, self.now(at), false),
            "a failback does not keep the lost writes"
        );
        Ok(())
    }

    /// The merge, restore or load that an entry requests, with the name of its target.
    fn plan_merge(
        &mut self,
        at: usize,
        entry: &Entry,
        before: &Content,
        view: &dyn View,
    ) -> Option<(String, Merge)> {
        let mut expiring = BTreeSet::new();
        let (target, theirs, kind) = match own_command(entry)? {
            Command::Merge(merge) => {
                let scope: Scope = merge.clone.parse().ok()?;
                let target = branches::source_of(view, &scope).ok()?.collection()?;
                expiring = expiring_keys(view, &scope.collection()?, &Revision::Now);
                let clone = &before[scope.name?.as_str()];
                let bases = &mut self.clusters[at].bases;
                if target.namespace.as_str() != NAMESPACE {
                    // The oracle does not see whether this merge moves the base.
                    bases.remove(&clone.id);
                    return None;
                }
                let on_conflict = merge.rules.as_ref()?.on_conflict();
                let kind = Kind::Merge {
                    clone: clone.id,
                    base: bases.get(&clone.id).cloned(),
                    on_conflict,
                };
                (target, clone.records.clone(), kind)
            }
            Command::Restore(restore) if restore.revision.is_some() => {
                let target = restore.scope.parse().ok()?;
                let revision = revision_in(&restore.revision);
                expiring = expiring_keys(view, &target, &revision);
                let theirs = scan(view, &target, revision).ok()?.0;
                (target, theirs, Kind::Restore)
            }
            Command::BeginLoad(load) => {
                (collection_in(&load.collection), Records::new(), Kind::Load)
            }
            _ => return None,
        };
        Some((target.name.to_string(), Merge::new(entry.index, theirs, kind).ignoring(expiring)))
    }

    /// Checks the merges after an entry. Returns the collections in which this entry has published
    /// a merge.
    fn check_merges(
        &mut self,
        at: usize,
        entry: &Entry,
        before: &Content,
        view: &dyn View,
        figures: &mut Figures,
    ) -> Result<BTreeSet<String>> {
        let mut published = BTreeSet::new();
        let running = std::mem::take(&mut self.clusters[at].merges);
        for (target, mut merge) in
            running.into_iter().chain(self.plan_merge(at, entry, before, view))
        {
            let Some(Shown { records: ours, .. }) = before.get(&target) else { continue };
            merge.observe(ours);
            let failure = if merge.began_index == entry.index && !is_running(&entry.reply) {
                entry.reply.as_ref().err().map(|failure| failure.code)
            } else {
                let status = branches::describe_merge(view, &name(NAMESPACE), merge.began_index)?;
                match status {
                    v1::MergeResponse { index: 0, .. } => {
                        self.clusters[at].merges.insert(target, merge);
                        continue;
                    }
                    v1::MergeResponse { failure: Some(_), .. } => figures.rollbacks += 1,
                    _ => figures.staged_merges += 1,
                }
                status.failure.and_then(|failure| Code::parse(&failure.code))
            };
            if let Some(code) = failure {
                merge.check_failure(code)?;
                continue;
            }
            if has_replaced_collection(entry, view) {
                continue;
            }
            let next_base = merge.check_result(ours, &self.now(at)[&target].records)?;
            self.clusters[at].bases.extend(next_base);
            published.insert(target);
            figures.merges += 1;
        }
        Ok(published)
    }

    /// Reads two earlier revisions, which must be unchanged, and their diff.
    pub fn check_past(
        &self,
        at: usize,
        view: &dyn View,
        random: &mut Random,
        figures: &mut Figures,
    ) -> Result<()> {
        let applied = read::applied(view)?;
        let mut sides = Vec::new();
        let current: Vec<_> = self.at(at, applied).iter().collect();
        while sides.len() < 2 && !current.is_empty() {
            let (name, Shown { id, .. }) = random.pick(&current);
            let name = collection(name);
            let tags = read::list_tags(view, &name)?;
            let tag = if !tags.is_empty() && random.chance(300) { tags.last() } else { None };
            let index =
                tag.map_or((applied + 1).saturating_sub(random.magnitude(1, 100)), |tag| tag.index);
            let Some(then) = self.at(at, index).values().find(|it| it.id == *id) else {
                return Ok(());
            };
            match scan(view, &name, Revision::Index(index)) {
                Ok((records, _)) if records == then.records => sides.push((name, index, records)),
                Ok((records, _))
                    if (!self.plan.has_one_clock || self.has_unrecorded_steps)
                        && is_similar(&records, &then.records) =>
                {
                    return Ok(());
                }
                Err(failure)
                    if failure.code == Code::BelowGcHorizon && tag.is_none() && index < applied =>
                {
                    return Ok(());
                }
                other => bail!("readers of {name}@{index} see {other:?} instead of {then:?}"),
            }
        }
        let [(from, from_index, old), (to, to_index, new)] = &sides[..] else { return Ok(()) };
        let options = DiffOptions {
            against: Against::Other(from.into(), Revision::Index(*from_index)),
            to: (to.into(), Revision::Index(*to_index)),
            bounds: Default::default(),
            cursor: Bytes::new(),
            keys_only: false,
        };
        let mut patched = old.clone();
        for v1::Difference { key, from, to, .. } in branches::diff(view, &options)?.differences {
            let [from, to] = [from, to].map(|record| record.map(|it| entry_of(it).1));
            let differs = from != to || from.as_ref().is_some_and(|(_, expires)| *expires);
            ensure!(differs && patched.remove(&key) == from, "a diff invents {key:?}: {options:?}");
            patched.extend(to.map(|to| (key, to)));
        }
        ensure!(patched == *new, "a diff misses a key: {options:?}, {patched:?}, {new:?}");
        figures.diffs += 1;
        Ok(())
    }
}

/// Returns the command of an entry if it belongs to this workload. Other workloads clone, merge and
/// mirror collections, too, in their own namespaces.
pub fn own_command(entry: &Entry) -> Option<&Command> {
    entry.command.as_ref().filter(|command| {
        let subject = match command {
            Command::CreateClone(v1::CreateCloneRequest { target: scope, .. })
            | Command::Merge(v1::MergeRequest { clone: scope, .. })
            | Command::Restore(v1::RestoreRequest { scope, .. })
            | Command::StartReplication(v1::StartReplicationRequest { scope, .. })
            | Command::ChangeReplication(v1::ChangeReplicationRequest { scope, .. })
            | Command::ReceivePage(ReceivePage { scope, .. })
            | Command::ReplicationProgress(ReplicationProgress { scope, .. })
            | Command::ReportReplicationFailure(ReportReplicationFailure { scope, .. }) => {
                return scope.split('/').next() == Some(NAMESPACE);
            }
            Command::BeginLoad(load) => &load.collection,
            _ => return true,
        };
        collection_in(subject).namespace.as_str() == NAMESPACE
    })
}

/// Whether an entry has published a restore that gave a name back to an earlier collection. The oracle
/// follows collections by their names, so it cannot predict that result.
fn has_replaced_collection(entry: &Entry, view: &dyn View) -> bool {
    if !matches!(entry.command, Some(Command::Restore(_) | Command::AdvanceMerge(_))) {
        return false;
    }
    let Ok(log) = log::log(view, &(&name(NAMESPACE)).into(), entry.index + 1) else {
        return false;
    };
    log.entries.iter().any(|logged| {
        let is_restore =
            logged.index == entry.index && logged.kind() == v1::log_entry::Kind::Restore;
        is_restore && (logged.added || logged.renamed_from.is_some())
    })
}

/// The keys that a command has written in a collection of the namespace.
fn written_keys(done: Option<&Command>, target: &str) -> BTreeSet<Bytes> {
    let Some(Command::Batch(batch)) = done else { return BTreeSet::new() };
    let writes =
        batch.writes.iter().filter(|write| collection_in(&write.collection) == collection(target));
    writes.map(|write| write.key.clone()).collect()
}

fn is_about_replication(command: &Command) -> bool {
    matches!(
        command,
        Command::StartReplication(_)
            | Command::ChangeReplication(_)
            | Command::ReceivePage(_)
            | Command::ReplicationProgress(_)
            | Command::ReportReplicationFailure(_)
            | Command::Fence(_)
            | Command::Upload(_)
    )
}

fn is_action(command: &Command, action: ReplicationAction) -> bool {
    matches!(command, Command::ChangeReplication(change) if change.action() == action)
}
