//! `file`: files of any size.

pub mod corrupt;
mod transfer;

use std::ffi::{OsStr, OsString};

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::address::{self, Address};
use super::context::Context;
use super::failure::CliError;
use super::{parse, record_json, text};
use ratoon_api::documents::set_key;
use ratoon_api::types::{Expiry, Name, NodeId, Record, ScanOptions, ScanShow, Write};
use ratoon_api::v1::FileStorage;
use ratoon_client::{Client, File};

pub use transfer::print;

/// How many files of a directory are copied, moved or deleted concurrently.
const CONCURRENT: usize = 16;
/// Records in one page of a list, after a directory was skipped.
const PAGE_AFTER_DIRECTORY: u64 = 16;

const STORE_EXAMPLES: &str = "\
Every node needs the store's credentials in its environment. Each keeps a local cache, whose size is
the setting files.cache_bytes. Existing files stay where they are, and so does content that the
cluster already has.

Examples:
  ratoon file store media s3://company-media/ratoon
  ratoon file store media --nodes";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Upload a file from a local path, stdin or a URL.
    Put(transfer::PutArguments),
    /// Download a file, or a byte range of it.
    Get(transfer::GetArguments),
    /// Show the size, digests and metadata of a file.
    Stat {
        /// The collection.
        #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::collection_with_revision)]
        target: Address,
        /// The key of the file.
        key: OsString,
    },
    /// List files and directories: size, time, key.
    List {
        /// The collection.
        #[arg(value_name = "NS/NAME[@REVISION]", value_parser = address::collection_with_revision)]
        target: Address,
        /// Only keys with this prefix, like `docs/`.
        prefix: Option<OsString>,
        /// List the files in subdirectories recursively, instead of the subdirectories.
        #[arg(long, short)]
        recursive: bool,
    },
    /// Copy a file or directory within the cluster. The copy takes no space.
    Copy(Relocation),
    /// Move a file or directory within the cluster. Each file moves atomically.
    Move(Relocation),
    /// Delete a file or directory.
    Delete {
        /// The collection.
        #[arg(value_name = "NS/NAME", value_parser = address::collection)]
        target: Address,
        /// The key of the file or directory.
        key: OsString,
        /// Delete everything below the directory KEY.
        #[arg(long, short)]
        recursive: bool,
    },
    /// Show how much space files take, and where.
    Storage,
    /// List the files whose content is known to be lost.
    Corrupt,
    /// Store the new files of a namespace in an object store.
    #[command(after_help = STORE_EXAMPLES)]
    Store {
        /// The namespace.
        #[arg(value_parser = parse::namespace)]
        namespace: Name,
        /// s3://BUCKET/PREFIX, gs://..., az://..., or a directory that all nodes share.
        #[arg(value_parser = parse::store_url, required_unless_present = "nodes")]
        url: Option<String>,
        /// Store new files on the nodes again.
        #[arg(long, conflicts_with = "url")]
        nodes: bool,
    },
}

#[derive(Debug, Args)]
pub struct Relocation {
    /// The source collection: NS/NAME[@REVISION].
    #[arg(value_parser = address::collection_with_revision)]
    pub from: Address,
    /// The key of the file or directory.
    key: OsString,
    /// The destination collection, which may be the same.
    #[arg(value_parser = address::collection)]
    pub to: Address,
    /// The destination key. An existing file is replaced.
    new_key: OsString,
    /// Treat both keys as directories.
    #[arg(long, short)]
    pub recursive: bool,
}

impl Verb {
    pub fn reads(&self) -> bool {
        matches!(self, Verb::Get(_) | Verb::Stat { .. } | Verb::List { .. } | Verb::Storage)
    }
}

impl Relocation {
    /// The old and the new path. Fails if files cannot go from one to the other.
    pub fn paths(&self, context: &Context, deletes: bool) -> Result<(Bytes, Bytes), CliError> {
        let from = &self.from;
        let to = &self.to;
        let recursive = self.recursive;
        context.same_cluster(from.profile.as_deref(), to.profile.as_deref())?;
        let old = path(&self.key, recursive)?;
        let new = path(&self.new_key, recursive)?;
        let is_present = from.revision == ratoon_client::Revision::Now;
        let overlaps = old == new || recursive && (old.starts_with(&new) || new.starts_with(&old));
        if deletes && !is_present {
            return Err(CliError::usage(
                "a file cannot be moved out of the past",
                "use `ratoon file copy`",
            ));
        }
        if overlaps && is_present && from.collection == to.collection {
            return Err(CliError::usage(
                "source and target overlap",
                "go through another directory",
            ));
        }
        Ok((old, new))
    }
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    match verb {
        Verb::Put(arguments) => transfer::put(context, arguments).await,
        Verb::Get(arguments) => transfer::get(context, arguments).await,
        Verb::Stat { target, key } => {
            stat(context, &find(&context.client(&target)?, &target, &key).await?)
        }
        Verb::List { target, prefix, recursive } => {
            list(context, &target, parse::key_bound(&prefix.unwrap_or_default(), false)?, recursive)
                .await
        }
        Verb::Copy(relocation) => relocate(context, relocation, false).await,
        Verb::Move(relocation) => relocate(context, relocation, true).await,
        Verb::Delete { target, key, recursive } => {
            let client = context.client(&target)?;
            let delete =
                async |key: Bytes| match client.delete(&target.collection, key.clone()).await?
                    || recursive
                {
                    true => Ok(()),
                    false => Err(CliError::record_not_found(&target.collection, &key)),
                };
            let count =
                each_file(&client, &target, path(&key, recursive)?, recursive, delete).await?;
            context.output.result(
                json!({"files": count}),
                &format!("deleted {}", text::counted(count, "file")),
            )
        }
        Verb::Storage => {
            let storage = context.default_client()?.file_storage().await?;
            let stores = storage
                .stores
                .iter()
                .map(|(namespace, url)| format!("new files of {namespace} go to {url}"));
            let lines: Vec<_> = [storage_text(&storage)]
                .into_iter()
                .chain(stores)
                .chain(missing_packs(&storage))
                .collect();
            context.output.result(json!(storage), &lines.join("\n"))
        }
        Verb::Corrupt => corrupt::list(context).await,
        Verb::Store { namespace, url, .. } => {
            let timeout = context.global.timeout.unwrap_or(std::time::Duration::from_secs(60));
            let client = context.default_client()?.with_timeout(timeout);
            let index =
                client.set_file_store(&namespace, url.as_deref().unwrap_or_default()).await?;
            if url.is_some() {
                context
                    .output
                    .note("the store has the only copy of these files, and it is not encrypted");
            }
            let shown =
                format!("new files of {namespace} go to {}", url.as_deref().unwrap_or("the nodes"));
            context.output.result(
                json!({"namespace": namespace.as_str(), "url": url, "index": index}),
                &shown,
            )
        }
    }
}

pub fn storage_text(storage: &FileStorage) -> String {
    let [nodes, stores, dead] =
        [storage.bytes, storage.store_bytes, storage.dead_bytes].map(text::size);
    let saved = match storage.saved_bytes {
        0 => String::new(),
        bytes => format!("; compression saves {}", text::size(bytes)),
    };
    format!(
        "{nodes} on each node, {stores} in object stores; {dead} of this is deleted content{saved}"
    )
}

fn missing_packs(storage: &FileStorage) -> Vec<String> {
    let lacking = storage
        .held_packs
        .keys()
        .map(|node| (node, storage.lacking(NodeId(*node))))
        .filter(|it| it.1 > 0);
    lacking
        .map(|(node, count)| {
            format!("node {node} lacks {count} of {} packs of files", storage.packs)
        })
        .chain(corruption(storage))
        .collect()
}

pub fn corruption(storage: &FileStorage) -> Option<String> {
    let count = storage.corrupt_packs;
    (count > 0).then(|| format!("{count} packs have no intact copy, and backups may lack them: `ratoon file corrupt` lists their files"))
}

pub async fn find(client: &Client, target: &Address, key: &OsStr) -> Result<Record, CliError> {
    let key = parse::key(key, false)?;
    let found = client.get_at(&target.collection, key.clone(), &target.revision).await?;
    found.ok_or_else(|| CliError::record_not_found(&target.collection, &key))
}

fn stat(context: &Context, record: &Record) -> Result<(), CliError> {
    let document = record_json::encode_file(record, &File::of(record)?);
    let fields = document.as_object().into_iter().flatten().map(|(name, value)| {
        match (name.strip_suffix("_unix_ms"), value) {
            (Some(name), value) => format!("{name:14}{}", modified(value.as_u64().unwrap_or(0))),
            (None, serde_json::Value::String(value)) => {
                format!("{name:14}{}", text::printable(value.as_bytes()))
            }
            (None, value) => format!("{name:14}{value}"),
        }
    });
    let shown = fields.collect::<Vec<_>>().join("\n");
    context.output.result(document, &shown)
}

fn modified(unix_ms: u64) -> String {
    if unix_ms == 0 { "-".to_owned() } else { text::time(unix_ms) }
}

/// Lists files and directories. To skip a directory that extends beyond the page, it starts a new
/// scan after that directory.
async fn list(
    context: &Context,
    target: &Address,
    prefix: Bytes,
    is_recursive: bool,
) -> Result<(), CliError> {
    let client = context.client(target)?;
    let options = ScanOptions {
        prefix: prefix.clone(),
        revision: target.revision.clone(),
        ..ScanOptions::default()
    };
    let mut pages = client.scan_pages(&target.collection, options.clone());
    let mut limit = PAGE_AFTER_DIRECTORY;
    while let Some(page) = pages.next(limit).await? {
        let mut last = None;
        for record in &page.records {
            let relative = &record.key[prefix.len()..];
            let end = if is_recursive { None } else { memchr::memchr(b'/', relative) };
            let directory = end.map(|end| record.key.slice(..=prefix.len() + end));
            match &directory {
                Some(_) if directory == last => {}
                Some(key) => {
                    let mut document = json!({});
                    set_key(&mut document, "directory", key);
                    context.output.result(document, &format!("-\t-\t{}", text::escape(key)))?;
                }
                None => {
                    let file = File::of(record)?;
                    let line = format!(
                        "{}\t{}\t{}",
                        file.size,
                        modified(file.modified_unix_ms),
                        text::escape(&record.key)
                    );
                    context.output.result(record_json::encode_file(record, &file), &line)?;
                }
            }
            last = directory;
        }
        limit = u64::MAX;
        if let Some(start) = last.map(|directory| parse::prefix_end(&directory)) {
            pages.close().await;
            pages = client.scan_pages(&target.collection, ScanOptions { start, ..options.clone() });
            limit = PAGE_AFTER_DIRECTORY;
        }
    }
    Ok(())
}

/// The key of a file, or the prefix of the keys in a directory.
pub fn path(key: &OsStr, is_directory: bool) -> Result<Bytes, CliError> {
    let key = parse::key(key, false)?;
    Ok(if is_directory && !key.ends_with(b"/") { [&key, &b"/"[..]].concat().into() } else { key })
}

/// Runs `work` for the file at `path`, or for each file of the directory. Returns the number of
/// files, and fails if there is none.
async fn each_file(
    client: &Client,
    target: &Address,
    path: Bytes,
    is_directory: bool,
    work: impl AsyncFn(Bytes) -> Result<(), CliError>,
) -> Result<u64, CliError> {
    let options = ScanOptions {
        prefix: path.clone(),
        revision: target.revision.clone(),
        show: ScanShow::Keys,
        ..ScanOptions::default()
    };
    let keys = match is_directory {
        true => client.scan(&target.collection, options).map_ok(|record| record.key).boxed(),
        false => stream::iter([Ok(path.clone())]).boxed(),
    };
    let done = keys.map(async |key| work(key?).await).buffer_unordered(CONCURRENT);
    match done.try_fold(0, async |count, ()| Ok(count + 1)).await? {
        0 => Err(CliError::record_not_found(&target.collection, &path)),
        count => Ok(count),
    }
}

async fn relocate(
    context: &Context,
    relocation: Relocation,
    deletes: bool,
) -> Result<(), CliError> {
    let (old, new) = relocation.paths(context, deletes)?;
    let Relocation { from, to, recursive, .. } = relocation;
    let client = context.client(&from)?;
    let work = async |key: Bytes| {
        let (action, version) =
            client.copy_of_file(&from.collection, key.clone(), &from.revision).await?;
        let put = Write::new(&to.collection, [&new, &key[old.len()..]].concat(), action);
        let writes = if deletes {
            vec![put, Write::delete(&from.collection, key).if_version(version)]
        } else {
            // A copy from an earlier revision restores a file, even one that has expired since.
            vec![put.expires(Expiry::Never)]
        };
        Ok(client.write(writes).await.map(drop)?)
    };
    let count = each_file(&client, &from, old.clone(), recursive, work).await?;
    context.output.result(
        json!({"files": count}),
        &format!("{} {}", if deletes { "moved" } else { "copied" }, text::counted(count, "file")),
    )
}
