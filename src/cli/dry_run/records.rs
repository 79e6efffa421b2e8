//! Previews of commands that delete or overwrite records and files.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use super::{Loss, Preview, Rehearsed, refusal_of, refusal_of_write};
use crate::address::Address;
use crate::context::Context;
use crate::delete::{self, Deletion};
use crate::diff::{MergeArguments, ResetArguments};
use crate::failure::CliError;
use crate::file::Relocation;
use crate::text::{self, Listing};
use ratoon_api::limits::IMPORT_LISTED_MAX;
use ratoon_api::types::{
    Action, Code, CollectionName, DeleteRange, Failure, KeyBounds, Moment, OnConflict, Record,
    ScanOptions, ScanShow, Write,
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
    deleted: Listing,
    overwritten: Listing,
    conflicts: u64,
}

pub async fn write(
    context: &Context,
    (target, write): (Address, Write),
) -> Result<Preview, CliError> {
    let (client, name) = (context.client(&target)?, &target.collection);
    let old = client.get_at(name, write.key.clone(), &Moment::Now).await?;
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

/// The node counts, so that only the first keys cross the network.
async fn count_range(client: &Client, range: DeleteRange) -> Result<Option<Loss>, Failure> {
    let DeleteRange { collection, start, end } = range;
    let options = ScanOptions { start, end, show: ScanShow::Count, ..ScanOptions::default() };
    let (mut count, mut bytes) = (0, 0);
    let mut pages = client.scan_pages(&collection, options.clone());
    while let Some(page) = pages.next(u64::MAX).await? {
        count += page.count;
        bytes += page.count_bytes;
    }
    let first = ScanOptions { show: ScanShow::Keys, limit: IMPORT_LISTED_MAX as u32, ..options };
    let keys = client.scan(&collection, first).map_ok(|record| text::escape(&record.key));
    let names: Vec<String> = keys.try_collect().await?;
    // Other clients may have added keys between the two scans.
    let count = count.max(names.len() as u64);
    Ok(Loss::new("delete", "records", &collection).listing(Listing { count, names }, Some(bytes)))
}

pub async fn reset(context: &Context, arguments: ResetArguments) -> Result<Preview, CliError> {
    let (target, bounds) = (arguments.target()?, arguments.range.bounds()?.unwrap_or_default());
    let (client, name) = (context.client(target)?, &target.collection);
    let now_unix_ms = client.describe_collection(name).await?.now_unix_ms;
    let diff =
        context.patient(&client).diff(Some((name, &Moment::Now)), (name, &target.moment), true);
    let replacement =
        Replacement::of(diff.within(&bounds), OnConflict::Theirs, now_unix_ms).await?;
    let (collection, moment) = (Some(name.into()), (&target.moment).into());
    let KeyBounds { start, end } = bounds;
    let request = v1::ResetRangeRequest { collection, moment, start, end, ..Default::default() };
    Preview::of(&client, Rehearsed::ResetRange(request), replacement.into_losses(name)).await
}

pub async fn merge(context: &Context, arguments: MergeArguments) -> Result<Preview, CliError> {
    let (client, clone) = (context.client(&arguments.clone)?, &arguments.clone.collection);
    let described = client.describe_collection(clone).await?;
    let on_conflict = arguments.on_conflict();
    let diff = context.patient(&client).diff(None, (clone, &Moment::Now), true);
    let replacement = Replacement::of(diff, on_conflict, described.now_unix_ms).await?;
    let source = described.collection.and_then(|clone| clone.origin?.name);
    let source = ratoon_api::proto::collection_from(source)?;
    let conflicts = replacement.conflicts;
    let request = v1::MergeRequest {
        clone: Some(clone.into()),
        on_conflict: on_conflict.into(),
        ..Default::default()
    };
    let losses = replacement.into_losses(&source);
    let mut preview = Preview::of(&client, Rehearsed::Merge(request), losses).await?;
    if on_conflict == OnConflict::Refuse && conflicts > 0 {
        // The rehearsal of a large merge sees only the conflicts of its first step.
        let message =
            format!("{clone} has {} with its source", text::counted(conflicts, "conflict"));
        preview.refusal.get_or_insert(Failure::new(Code::MergeConflict, message).into());
    }
    Ok(preview)
}

impl Replacement {
    async fn of(
        mut diff: Diff,
        on_conflict: OnConflict,
        now_unix_ms: u64,
    ) -> Result<Self, Failure> {
        let mut replacement = Replacement::default();
        while let Some(page) = diff.next().await? {
            for v1::Difference { key, from, to, conflict } in page.differences {
                if conflict {
                    replacement.conflicts += 1;
                }
                if from.is_none() || (conflict && on_conflict == OnConflict::Ours) {
                    continue;
                }
                // A diff shows the records of an earlier moment even if they have expired since.
                let is_alive = |record: &Record| {
                    record.expires_unix_ms.is_none_or(|expires| expires > now_unix_ms)
                };
                match to.filter(is_alive) {
                    Some(_) => replacement.overwritten.push(|| text::escape(&key)),
                    None => replacement.deleted.push(|| text::escape(&key)),
                }
            }
        }
        Ok(replacement)
    }

    fn into_losses(self, target: &CollectionName) -> Vec<Loss> {
        let lists = [("delete", self.deleted), ("overwrite", self.overwritten)].into_iter();
        let loss = |(action, keys)| Loss::new(action, "records", target).listing(keys, None);
        lists.filter_map(loss).collect()
    }
}

pub async fn delete_files(
    context: &Context,
    target: &Address,
    path: Bytes,
    is_directory: bool,
) -> Result<Preview, CliError> {
    let (client, name) = (context.client(target)?, &target.collection);
    let mut tally = Tally::default();
    let mut found = std::pin::pin!(files(&client, target, &path, is_directory));
    while let Some(record) = found.try_next().await? {
        tally.add(&record);
    }
    let loss = tally.into_loss("delete", "files", name);
    let loss = loss.ok_or_else(|| CliError::record_not_found(name, &path))?;
    let refusal = refusal_of_write(&client, &Write::delete(name, path)).await?;
    Ok(Preview { losses: vec![loss], refusal })
}

/// The files that are moved are no loss; those that they replace are.
pub async fn relocate(
    context: &Context,
    relocation: Relocation,
    deletes: bool,
) -> Result<Preview, CliError> {
    let (old, new) = relocation.paths(context, deletes)?;
    let Relocation { from, to, recursive, .. } = relocation;
    let client = context.client(&from)?;
    let new_keys = files(&client, &from, &old, recursive)
        .map_ok(|record| Bytes::from([&new, &record.key[old.len()..]].concat()));
    let mut batches = std::pin::pin!(new_keys.chunks(LOOKUP_KEYS));
    let (mut replaced, mut has_files) = (Tally::default(), false);
    while let Some(keys) = batches.next().await {
        has_files = true;
        let keys: Vec<Bytes> = keys.into_iter().collect::<Result<_, _>>()?;
        let mut found = std::pin::pin!(client.multi_get(&to.collection, keys, &Moment::Now));
        while let Some(record) = found.try_next().await? {
            replaced.add(&record);
        }
    }
    if !has_files {
        return Err(CliError::record_not_found(&from.collection, &old));
    }
    // A deletion shows whether a collection accepts writes of this client.
    let mut refusal = refusal_of_write(&client, &Write::delete(&to.collection, new)).await?;
    if deletes && refusal.is_none() {
        refusal = refusal_of_write(&client, &Write::delete(&from.collection, old)).await?;
    }
    let loss = replaced.into_loss("overwrite", "files", &to.collection);
    Ok(Preview { losses: loss.into_iter().collect(), refusal })
}

/// The file at `path`, or all files below it.
fn files(
    client: &Client,
    target: &Address,
    path: &Bytes,
    is_directory: bool,
) -> stream::BoxStream<'static, Result<Record, Failure>> {
    let (name, moment) = (&target.collection, &target.moment);
    if !is_directory {
        return client.multi_get(name, vec![path.clone()], moment).boxed();
    }
    let options =
        ScanOptions { prefix: path.clone(), moment: moment.clone(), ..ScanOptions::default() };
    client.scan(name, options).boxed()
}
