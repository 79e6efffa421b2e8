//! `namespace create|list|set|drop`.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};

use super::context::Context;
use super::failure::CliError;
use super::output::document;
use super::undo::{self, UndoCommand};
use super::{describe, parse, text};
use ratoon_api::types::{Code, Failure, Name, NamespacePattern};
use ratoon_api::v1;
use ratoon_client::Client;

/// Default timeout of `set`. A node needs a while to find out that an object store is down.
const STORE_PROBE_TIMEOUT: Duration = Duration::from_secs(60);

const SET_EXAMPLES: &str = "\
Owners may set --ttl. The other settings are only for administrators. `ratoon namespace list` shows
them all.

A quota includes history and files, and writes beyond it fail with quota_exceeded. It may be set
before the namespace exists. For a pattern, it limits the sum of all namespaces that match.

In a protected namespace, all changes but merges and reverts fail with read_only, even for owners
and administrators, and tags are kept. Protecting it removes the TTL of the namespace and of the
cloned collections in it; records still expire.

For a file store, every node needs the store's credentials in its environment. Each keeps a local
cache, whose size is the setting files.cache_bytes. Existing files stay where they are, and so does
content that the cluster already has.

Examples:
  ratoon namespace set lab --quota 20GiB
  ratoon namespace set 'lab-*' --quota 100GiB
  ratoon namespace set shop --protected true
  ratoon namespace set media --file-store s3://company-media/ratoon
  ratoon namespace set pr-17 --ttl 2d";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create an empty namespace.
    Create {
        /// Name of the namespace: a-z 0-9 . _ -, at most 63 characters.
        #[arg(value_parser = parse::namespace)]
        name: Name,
        /// Succeed if the namespace exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List all namespaces with their settings.
    List,
    /// Change the quota, protection, file store or TTL of a namespace.
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArguments),
    /// Drop a namespace.
    #[command(after_help = DROP_EXAMPLES)]
    Drop(DropArguments),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
pub struct SetArguments {
    /// Name of the namespace; for a quota, also a prefix followed by `*`.
    #[arg(value_parser = pattern)]
    name: NamespacePattern,
    /// Limit what it may store: a size such as 20GiB, or `none`.
    #[arg(long, group = "setting", value_name = "SIZE", value_parser = quota_limit)]
    quota: Option<u64>,
    /// Whether only merges and reverts may change it.
    #[arg(long, group = "setting", value_name = "BOOL")]
    protected: Option<bool>,
    /// Where new files go: s3://BUCKET/PREFIX, gs://..., az://..., a directory that all nodes share,
    /// or `nodes`.
    #[arg(long, group = "setting", value_name = "URL", value_parser = file_store)]
    file_store: Option<String>,
    /// For a clone: purge it after this time, counted from now, or `never`. A purged clone cannot be
    /// restored.
    #[arg(long, group = "setting", value_name = "DURATION", value_parser = parse::clone_ttl_ms)]
    ttl: Option<u64>,
}

impl SetArguments {
    pub fn request(&self) -> v1::ConfigureNamespaceRequest {
        v1::ConfigureNamespaceRequest {
            namespace: self.name.to_string(),
            quota_bytes: self.quota,
            is_protected: self.protected,
            file_store: self.file_store.clone(),
            ttl_ms: self.ttl,
            session: None,
        }
    }
}

const DROP_EXAMPLES: &str = "\
Clones of its collections in other namespaces keep their records.

Examples:
  ratoon namespace drop lab                       only if it is empty
  ratoon namespace drop lab --recursive           an administrator can restore it
  ratoon namespace drop pr-17 --recursive --purge";

#[derive(Debug, Args)]
pub struct DropArguments {
    /// Name of the namespace.
    #[arg(value_parser = parse::namespace)]
    pub name: Name,
    /// Drop its collections, too.
    #[arg(long, short)]
    pub recursive: bool,
    /// Free the space of its collections immediately. They cannot be restored.
    #[arg(long, requires = "recursive")]
    pub purge: bool,
}

impl DropArguments {
    /// The collections that the command drops.
    pub async fn affected(&self, client: &Client) -> Result<Vec<v1::Collection>, Failure> {
        if self.recursive {
            client.list_collections(Some(&self.name)).await
        } else {
            Ok(Vec::new())
        }
    }
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        Verb::Create { name, if_not_exists } => {
            let created = context.default_client()?.create_namespace(&name).await;
            let (index, text) = match created {
                Ok(index) => (index, format!("created namespace {name}")),
                Err(failure) if if_not_exists && failure.code == Code::AlreadyExists => {
                    (0, format!("namespace {name} exists already"))
                }
                Err(failure) => return Err(failure.into()),
            };
            output.response(&v1::CreateNamespaceResponse { index }, &text)
        }
        Verb::Drop(arguments) => drop_namespace(context, arguments).await,
        Verb::Set(arguments) => set(context, arguments.request()).await,
        Verb::List => list(context).await,
    }
}

async fn set(context: &Context, request: v1::ConfigureNamespaceRequest) -> Result<(), CliError> {
    let name = request.namespace.clone();
    let has_store = request.file_store.as_ref().is_some_and(|url| !url.is_empty());
    let mut client = context.default_client()?;
    if has_store {
        client = client.with_timeout(context.global.timeout.unwrap_or(STORE_PROBE_TIMEOUT));
    }

    let response = client.call(request).await?;
    if has_store {
        context.output.note("the store has the only copy of new files, and it is not encrypted");
    }
    let shown = format!("changed namespace {name}");
    context.output.response(&response, &shown)
}

async fn list(context: &Context) -> Result<(), CliError> {
    let listed = context.default_client()?.call(v1::ListNamespacesRequest::default()).await?;
    let v1::ListNamespacesResponse { namespaces, quotas, .. } = &listed;

    let rows = namespaces.iter().map(|namespace| {
        vec![
            namespace.name.clone(),
            text::time(namespace.created_unix_ms),
            quota_text(namespace.quota.as_ref()),
            namespace.source.clone().unwrap_or_default(),
            namespace.expires_unix_ms.map(text::time).unwrap_or_default(),
            if namespace.is_protected { "yes".to_owned() } else { String::new() },
            namespace.file_store.clone().unwrap_or_default(),
        ]
    });
    let header =
        ["NAMESPACE", "CREATED", "QUOTA", "CLONE OF", "EXPIRES", "PROTECTED", "FILE STORE"];
    let mut shown = text::table(&header, &[], rows.collect());

    // A row has only the tightest quota of its namespace, and a quota may match no namespace at all.
    for (pattern, quota) in quotas {
        let has_row = namespaces.iter().any(|namespace| {
            let tightest = namespace.quota.as_ref();
            tightest.is_some_and(|it| it.pattern.as_ref().unwrap_or(&namespace.name) == pattern)
        });
        if !has_row {
            shown += &format!("\n{pattern} has a quota of {}", text::size(quota.bytes_max));
        }
    }

    context.list_result(namespaces.is_empty(), document(&listed), &shown).await
}

async fn drop_namespace(context: &Context, arguments: DropArguments) -> Result<(), CliError> {
    let client = context.default_client()?;
    let affected = arguments.affected(&client).await?;
    let DropArguments { name, recursive, purge } = arguments;
    let request =
        v1::DropNamespaceRequest { name: name.to_string(), recursive, purge, session: None };
    let response = client.call(request).await?;

    let done = if purge { "purged" } else { "dropped" };
    let mut lines = vec![format!("{done} namespace {name}")];
    lines.extend(
        affected.iter().map(|collection| format!("  {}", describe::with_records(collection))),
    );
    let history_ms =
        if purge { None } else { affected.iter().map(v1::Collection::history_ms).min() };
    let undo = history_ms.map(|ms| {
        UndoCommand::revert(context, None, &(&name).into(), response.index)
            .within(Duration::from_millis(ms))
            .by_admin()
    });
    undo::report(context, document(&response), &lines.join("\n"), undo)
}

/// Formats a quota as `1.50 GiB of 20.00 GiB for lab-*`; empty if there is none.
pub fn quota_text(quota: Option<&v1::Quota>) -> String {
    let Some(quota) = quota else { return String::new() };
    let mut shown = format!("{} of {}", text::size(quota.used_bytes), text::size(quota.bytes_max));
    if let Some(pattern) = &quota.pattern {
        shown += &format!(" for {pattern}");
    }
    if quota.uploaded_bytes > 0 {
        shown += &format!(" ({} in unfinished uploads)", text::size(quota.uploaded_bytes));
    }
    if quota.deleted_bytes > 0 {
        shown += &format!(", and {} of deleted files", text::size(quota.deleted_bytes));
    }
    shown
}

fn pattern(text: &str) -> Result<NamespacePattern, String> {
    text.parse().map_err(|failure: Failure| failure.message)
}

/// Parses the URL of a file store. `nodes` becomes the empty URL, as in the API.
fn file_store(text: &str) -> Result<String, String> {
    if text == "nodes" { Ok(String::new()) } else { parse::store_url(text) }
}

/// Parses the size of a quota. `none` becomes 0, which means no limit.
fn quota_limit(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(0),
        size => match parse::byte_count(size)? {
            0 => Err("a quota is at least 1 byte; `none` removes it".to_owned()),
            bytes => Ok(bytes),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_of_zero_is_refused_instead_of_removing_the_limit() {
        assert_eq!((quota_limit("1KiB"), quota_limit("none")), (Ok(1024), Ok(0)));
        assert!(quota_limit("0").is_err());
    }
}
