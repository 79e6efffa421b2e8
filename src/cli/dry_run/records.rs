//! Previews of commands that delete or overwrite records and files.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use super::{Loss, Preview, Rehearsed, refusal_of, refusal_of_write};
use crate::address::Address;
use crate::context::Context;
use crate::copy::{self, Mode};
use crate::delete::{self, Deletion};
use crate::describe::full_name;
use crate::diff::merge::{Merge, ResetArguments};
use crate::diff::revert::Revert;
use crate::failure::CliError;
use crate::text::{self, Listing};
use ratoon_api::diff::{CollectionChange, CollectionChanges};
use ratoon_api::limits::IMPORT_LISTED_MAX;
use ratoon_api::proto::collection_from;
use ratoon_api::types::{
    Action, CollectionName, DeleteRange, Failure, KeyBounds, Record, Revision, ScanOptions,
    ScanShow, Write,
};
use ratoon_api::v1;
use ratoon_client::{Client, Diff};

/// Keys that are looked up in one call.
const LOOKUP_KEYS: usize = 1_000;

/// Records with their sizes, including the content of files.
#[derive(Default)]
struct Tally {
    keys: Listing,
    bytes: u64,
}

impl Tally {
    fn add(&mut self, record: &Record) {
        self.keys.push(|| text::escape(&record.key));
        self.bytes += record.key.len() as u64 + record.content_bytes();
    }

    fn into_loss(
        self,
        action: &'static str,
        kind: &'static str,
        of: &CollectionName,
    ) -> Option<Loss> {
        Loss::new(action, kind, of).listing(self.keys, Some(self.bytes))
    }
}

/// What a merge or a reset does to its target.
#[derive(Default)]
struct Replacement {
    /// The keys that it deletes and that it overwrites in each collection.
    losses: BTreeMap<CollectionName, [Listing; 2]>,
    /// The collections that it drops or renames.
    collections: Vec<Loss>,
    conflicts: u64,
}

pub async fn write(
    context: &Context,
    (target, write): (Address, Write),
) -> Result<Preview, CliError> {
    let client = context.client(&target)?;
    let name = &target.collection;
    let old = client.get_at(name, write.key.clone(), &Revision::Now).await?;
    let mut refusal = refusal_of_write(&client, &write).await?;
    let is_deletion = write.action == Action::Delete;
    if is_deletion && old.is_none() {
        refusal.get_or_insert(CliError::record_not_found(name, &write.key));
    }
    let mut tally = Tally::default();
    old.iter().for_each(|record| tally.add(record));
    let loss = tally.into_loss(if is_deletion { "delete" } else { "overwrite" }, "records", name);
    Ok(Preview { losses: loss.into_iter().collect(), refusal })
}

pub async fn delete(context: &Context, arguments: delete::Arguments) -> Result<Preview, CliError> {
    match arguments.deletion()? {
        Deletion::One(deletion) => write(context, (arguments.target, deletion)).await,
        Deletion::Range(range) => {
            let client = context.client(&arguments.target)?;
            let refusal = refusal_of(&client, Rehearsed::DeleteRange((&range).into())).await?;
            let loss = count_range(&context.patient(&client), range).await?;
            Ok(Preview { losses: loss.into_iter().collect(), refusal })
        }
    }
}

/// Counts the records in a range. The node does the counting, so only the first keys cross the
/// network.
async fn count_range(client: &Client, range: DeleteRange) -> Result<Option<Loss>, Failure> {
    let DeleteRange { collection, start, end } = range;
    let options = ScanOptions { start, end, show: ScanShow::Count, ..ScanOptions::default() };
    let mut count = 0;
    let mut bytes = 0;
    let mut pages = client.scan_pages(&collection, options.clone());
    while let Some(page) = pages.next(u64::MAX).await? {
        count += page.count;
        bytes += page.count_content_bytes;
    }
    let first = ScanOptions { show: ScanShow::Keys, limit: IMPORT_LISTED_MAX as u32, ..options };
    let keys = client.scan(&collection, first).map_ok(|record| text::escape(&record.key));
    let names: Vec<String> = keys.try_collect().await?;
    // Other clients may have added keys between the two scans.
    let count = count.max(names.len() as u64);
    Ok(Loss::new("delete", "records", &collection).listing(Listing { count, names }, Some(bytes)))
}

pub async fn reset(context: &Context, arguments: ResetArguments) -> Result<Preview, CliError> {
    let target = arguments.target()?;
    let bounds = arguments.range.bounds()?.unwrap_or_default();
    let client = context.client(target)?;
    let name = &target.collection;
    let now_unix_ms = client.describe_collection(name).await?.now_unix_ms;
    let diff =
        context.patient(&client).diff((name, &Revision::Now), (name, &target.revision), true);
    let replacement = Replacement::of(diff.within(&bounds), now_unix_ms).await?;
    let collection = Some(name.into());
    let revision = (&target.revision).into();
    let KeyBounds { start, end } = bounds;
    let request = v1::ResetRangeRequest { collection, revision, start, end, ..Default::default() };
    Preview::of(&client, Rehearsed::ResetRange(request), replacement.into_losses()).await
}

pub async fn merge(context: &Context, merge: Merge) -> Result<Preview, CliError> {
    let Merge { profile, clone, options } = &merge;
    let client = context.client_of(profile.as_deref())?;
    let diff = context.patient(&client).diff_of_merge(clone.clone(), options, true);
    // The diff of a merge leaves out what has expired.
    let replacement = Replacement::of(diff, 0).await?;
    let conflicts = replacement.conflicts;
    let command = options.clone().request(clone);
    let mut preview =
        Preview::of(&client, Rehearsed::Merge(command), replacement.into_losses()).await?;
    if conflicts > 0 {
        preview.refuse_conflicts(merge.conflicts(conflicts));
    }
    Ok(preview)
}

pub async fn revert(context: &Context, revert: Revert) -> Result<Preview, CliError> {
    let Revert { profile, scope, index, rules, .. } = &revert;
    let client = context.client_of(profile.as_deref())?;
    let diff = context.patient(&client).diff_of_revert(scope, *index, rules, true);
    let replacement = Replacement::of(diff, 0).await?;
    let conflicts = replacement.conflicts;
    let request = v1::RevertRequest {
        scope: scope.to_string(),
        index: *index,
        rules: Some(rules.clone()),
        ..Default::default()
    };
    let mut preview =
        Preview::of(&client, Rehearsed::Revert(request), replacement.into_losses()).await?;
    if conflicts > 0 {
        preview.refuse_conflicts(revert.conflicts(conflicts));
    }
    Ok(preview)
}

impl Preview {
    /// Makes `all` the preview's refusal, unless the command is refused for another reason. The
    /// rehearsal alone is not enough: it reports only one conflict, and covers only the first step
    /// of a large merge.
    fn refuse_conflicts(&mut self, all: Failure) {
        self.refusal.take_if(|refusal| refusal.code == all.code.as_str());
        self.refusal.get_or_insert(all.into());
    }
}

impl Replacement {
    async fn of(mut diff: Diff, now_unix_ms: u64) -> Result<Self, Failure> {
        let mut replacement = Replacement::default();
        // A diff shows the records of an earlier revision even if they have expired since.
        let is_alive =
            |record: &Record| record.expires_unix_ms.is_none_or(|expires| expires > now_unix_ms);
        let mut changes = CollectionChanges::default();
        while let Some(page) = diff.next().await? {
            if let Some(change) = changes.in_page(&page) {
                replacement.add_collection(change, page.from.as_ref());
            }
            if page.from.is_none() {
                continue;
            }
            let [deleted, overwritten] =
                replacement.losses.entry(collection_from(page.from)?).or_default();
            for v1::Difference { key, from, to, conflict } in page.differences {
                if conflict {
                    replacement.conflicts += 1;
                }
                match (from, to.filter(is_alive)) {
                    (None, _) => {}
                    (Some(_), Some(_)) => overwritten.push(|| text::escape(&key)),
                    (Some(_), None) => deleted.push(|| text::escape(&key)),
                }
            }
        }
        Ok(replacement)
    }

    fn add_collection(&mut self, change: CollectionChange, target: Option<&v1::CollectionName>) {
        let loss = |action| Loss::new(action, "collection", full_name(target));
        if change.is_conflict() {
            self.conflicts += 1;
        } else if let Some(new_name) = change.new_name {
            self.collections.push(loss("rename").note(format!("to {new_name}")));
        } else if target.is_some() {
            self.collections.push(loss("drop"));
        }
    }

    fn into_losses(self) -> Vec<Loss> {
        let mut losses = self.collections;
        for (target, lists) in self.losses {
            for (action, keys) in ["delete", "overwrite"].into_iter().zip(lists) {
                losses.extend(Loss::new(action, "records", &target).listing(keys, None));
            }
        }
        losses
    }
}

/// Previews `copy` or `move`. Only overwritten files count as lost, not moved files.
pub async fn relocate(
    context: &Context,
    arguments: copy::Arguments,
    mode: Mode,
) -> Result<Preview, CliError> {
    let (old, new) = arguments.paths(context, mode)?;
    let copy::Arguments { from, to, recursive, .. } = arguments;
    let client = context.client(&from)?;
    let new_keys = files(&client, &from, &old, recursive)
        .map_ok(|record| Bytes::from([&new, &record.key[old.len()..]].concat()));
    let mut batches = std::pin::pin!(new_keys.chunks(LOOKUP_KEYS));
    let mut replaced = Tally::default();
    let mut has_files = false;
    while let Some(keys) = batches.next().await {
        has_files = true;
        let keys: Vec<Bytes> = keys.into_iter().collect::<Result<_, _>>()?;
        let mut found = std::pin::pin!(client.multi_get(&to.collection, keys, &Revision::Now));
        while let Some(record) = found.try_next().await? {
            replaced.add(&record);
        }
    }
    if !has_files {
        return Err(CliError::record_not_found(&from.collection, &old));
    }
    // Rehearse a delete to find out whether this client may write to the collection.
    let mut refusal = refusal_of_write(&client, &Write::delete(&to.collection, new)).await?;
    if mode == Mode::Move && refusal.is_none() {
        refusal = refusal_of_write(&client, &Write::delete(&from.collection, old)).await?;
    }
    let loss = replaced.into_loss("overwrite", "records", &to.collection);
    Ok(Preview { losses: loss.into_iter().collect(), refusal })
}

/// The file at `path`, or all files below it.
fn files(
    client: &Client,
    target: &Address,
    path: &Bytes,
    is_directory: bool,
) -> stream::BoxStream<'static, Result<Record, Failure>> {
    let name = &target.collection;
    let revision = &target.revision;
    if !is_directory {
        return client.multi_get(name, vec![path.clone()], revision).boxed();
    }
    let options =
        ScanOptions { prefix: path.clone(), revision: revision.clone(), ..ScanOptions::default() };
    client.scan(name, options).boxed()
}
