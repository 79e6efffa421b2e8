//! `namespace create|list|quota|protect|unprotect|drop`.

use clap::{Args, Subcommand};
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::undo::{self, Undo};
use super::{describe, parse, text};
use ratoon_api::types::{Code, Failure, Name, NamespacePattern};
use ratoon_api::v1;
use ratoon_client::Client;

const QUOTA_EXAMPLES: &str = "\
Writes beyond the quota fail with quota_exceeded. A pattern limits the sum of all namespaces that it
matches.

Examples:
  ratoon namespace quota lab 20GiB
  ratoon namespace quota 'lab-*' 100GiB
  ratoon namespace quota lab none";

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
    /// List all namespaces.
    List,
    /// Set the storage quota of a namespace, which includes its history and its files.
    #[command(after_help = QUOTA_EXAMPLES)]
    Quota {
        /// Name of the namespace, or a prefix followed by `*`. The namespace need not exist yet.
        #[arg(value_parser = pattern)]
        name: NamespacePattern,
        /// A size such as 20GiB, or `none`.
        #[arg(value_parser = quota_limit)]
        limit: u64,
    },
    /// Protect a namespace: only merges and reverts may change it, and its tags are kept.
    #[command(after_help = PROTECT_EXAMPLES)]
    Protect {
        /// Name of the namespace.
        #[arg(value_parser = parse::namespace)]
        name: Name,
    },
    /// Remove the protection of a namespace, allowing all changes again.
    Unprotect {
        /// Name of the namespace.
        #[arg(value_parser = parse::namespace)]
        name: Name,
    },
    /// Drop a namespace.
    #[command(after_help = DROP_EXAMPLES)]
    Drop(DropArguments),
}

const PROTECT_EXAMPLES: &str = "\
All other changes fail with read_only, even for owners and administrators. Only an administrator can
protect and unprotect a namespace. Protecting it removes the TTL of the namespace and of the cloned
collections in it; records still expire.

Examples:
  ratoon namespace protect shop";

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
                Ok(index) => (Some(index), format!("created namespace {name}")),
                Err(failure) if if_not_exists && failure.code == Code::AlreadyExists => {
                    (None, format!("namespace {name} exists already"))
                }
                Err(failure) => return Err(failure.into()),
            };
            output.result(json!({"namespace": name.as_str(), "index": index}), &text)
        }
        Verb::Drop(arguments) => drop_namespace(context, arguments).await,
        Verb::Quota { name, limit } => {
            let index = context.default_client()?.set_quota(name.clone(), limit).await?;
            let text = match limit {
                0 => format!("{} has no quota", name.described()),
                limit => format!("{} may store {}", name.described(), text::size(limit)),
            };
            output.result(
                json!({"namespace": name.to_string(), "bytes_max": limit, "index": index}),
                &text,
            )
        }
        Verb::Protect { name } => set_protection(context, &name, true).await,
        Verb::Unprotect { name } => set_protection(context, &name, false).await,
        Verb::List => {
            let namespaces = context.default_client()?.list_namespaces().await?;
            let rows = namespaces.iter().map(|namespace| {
                vec![
                    namespace.name.clone(),
                    text::time(namespace.created_unix_ms),
                    quota_text(namespace.quota.as_ref()),
                    namespace.source.clone().unwrap_or_default(),
                    namespace.expires_unix_ms.map(text::time).unwrap_or_default(),
                    if namespace.is_protected { "yes".to_owned() } else { String::new() },
                ]
            });
            let table = text::table(
                &["NAMESPACE", "CREATED", "QUOTA", "CLONE OF", "EXPIRES", "PROTECTED"],
                &[],
                rows.collect(),
            );
            context
                .list_result(namespaces.is_empty(), json!({"namespaces": namespaces}), &table)
                .await
        }
    }
}

async fn drop_namespace(context: &Context, arguments: DropArguments) -> Result<(), CliError> {
    let client = context.default_client()?;
    let affected = arguments.affected(&client).await?;
    let DropArguments { name, recursive, purge } = arguments;
    let index = if recursive {
        client.drop_namespace_recursively(&name, purge).await?
    } else {
        client.drop_namespace(&name).await?
    };

    // The drop has succeeded, so this must not fail the command.
    match remaining_grants(&client, &name).await {
        Ok(Some(note)) => context.output.note(&note),
        Ok(None) => {}
        Err(failure) => {
            context.output.note(&format!("cannot list the grants for {name}: {}", failure.message))
        }
    }

    let done = if purge { "purged" } else { "dropped" };
    let mut lines = vec![format!("{done} namespace {name}")];
    lines.extend(
        affected.iter().map(|collection| format!("  {}", describe::with_records(collection))),
    );
    let history_ms =
        if purge { None } else { affected.iter().map(v1::Collection::history_ms).min() };
    let undo = history_ms
        .map(|ms| Undo::revert(context, None, &(&name).into(), index).within(ms).by_admin());
    let document = json!({"namespace": name.as_str(), "index": index});
    undo::report(context, document, &lines.join("\n"), undo)
}

/// Names the clients that would get access to a new namespace with this name. The cluster shows other
/// clients only to an administrator.
async fn remaining_grants(client: &Client, name: &Name) -> Result<Option<String>, Failure> {
    let prefix = format!("{name}=");
    let mut clients = client.list_clients().await?;
    clients.retain(|client| client.grants.iter().any(|grant| grant.starts_with(&prefix)));
    let names: Vec<String> = clients.into_iter().map(|client| client.name).collect();
    Ok((!names.is_empty()).then(|| {
        format!(
            "the grants of these clients also apply to a new namespace {name}: {}",
            names.join(", ")
        )
    }))
}

async fn set_protection(
    context: &Context,
    name: &Name,
    is_protected: bool,
) -> Result<(), CliError> {
    let index = context.default_client()?.set_protection(name, is_protected).await?;
    let state = if is_protected { "protected" } else { "not protected" };
    let document =
        json!({"namespace": name.as_str(), "is_protected": is_protected, "index": index});
    context.output.result(document, &format!("namespace {name} is {state}"))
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
    shown
}

fn pattern(text: &str) -> Result<NamespacePattern, String> {
    text.parse().map_err(|failure: Failure| failure.message)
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
