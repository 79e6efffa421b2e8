//! `backup`. The cluster writes backups. The CLI reads them directly, so reading works without a
//! cluster.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::progress::Progress;
use super::{describe, parse, text};
use crate::node_commands::{BackupSource, NodeCommand};
use ratoon_api::proto::failure_from_proto;
use ratoon_api::types::{Code, Digest, Failure};
use ratoon_api::v1::{Backup, BackupAction, ListBackupsRequest, SetBackupRequest};

const POLL: Duration = Duration::from_millis(200);

const CREATE_EXAMPLES: &str = "\
A backup covers the whole cluster, and is incremental: the leader uploads only what the store lacks.
Any node can become the leader, so every node needs the store's credentials in its environment, or
must see the same directory.

Examples:
  ratoon backup key backup.key
  ratoon backup create s3://company-backups/ratoon --key-file backup.key
  ratoon backup schedule s3://company-backups/ratoon --key-file backup.key --keep 14d";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Generate a backup key and write it to a file. No backup can be restored without its key.
    Key {
        /// The file to create. An existing file is never overwritten.
        file: PathBuf,
        /// Succeed if the file contains a key already.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Back up the cluster now, and wait until the backup completes.
    #[command(after_help = CREATE_EXAMPLES)]
    Create(Destination),
    /// Back up the cluster continuously, and wait for the first backup.
    #[command(after_help = CREATE_EXAMPLES)]
    Schedule {
        #[command(flatten)]
        destination: Destination,
        /// The interval between backups; 0s stops the schedule.
        #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse::duration_or_none)]
        every: Duration,
    },
    /// List the cluster's backup destinations, or the restore points at a URL.
    List {
        /// Read this store instead of asking the cluster.
        #[arg(value_parser = parse::store_url, requires = "key_file")]
        url: Option<String>,
        /// The key file from `ratoon backup key`.
        #[arg(long, value_name = "FILE", requires = "url")]
        key_file: Option<PathBuf>,
    },
    /// Verify the backups: read all their objects, and restore one backup into a temporary directory.
    Verify(BackupSource),
    /// Repair files whose content the cluster has lost, from a backup. No record changes.
    Repair(BackupSource),
    /// Back up the cluster, then immediately delete the restore points older than --keep.
    Prune(Destination),
    /// Remove a destination from the cluster. Its backups stay in the store.
    Forget {
        /// The destination.
        #[arg(value_parser = parse::store_url)]
        url: String,
    },
}

#[derive(Debug, Args)]
pub struct Destination {
    /// s3://BUCKET/PREFIX, gs://..., az://..., or a directory.
    #[arg(value_parser = parse::store_url)]
    pub url: String,
    /// The key file from `ratoon backup key`; needed only for a new destination.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Retention period of restore points; the newest never expires. It is saved for the
    /// destination, but `prune` applies it only once [initially: 30d].
    #[arg(long, value_name = "DURATION", value_parser = parse::duration_or_none)]
    pub keep: Option<Duration>,
    /// Rate limit from now on, in bytes per second, for example 20MB; 0 means no limit.
    #[arg(long, value_parser = parse::byte_rate)]
    rate: Option<u64>,
}

impl Destination {
    pub fn request(
        &self,
        action: BackupAction,
        every: Option<Duration>,
    ) -> Result<SetBackupRequest, CliError> {
        let key = self.key_file.as_deref().map(read_key).transpose()?.unwrap_or_default();
        let [every_ms, keep_ms] = [every, self.keep].map(|time| time.map(parse::milliseconds));
        Ok(SetBackupRequest {
            key,
            every_ms,
            keep_ms,
            rate: self.rate,
            ..command(&self.url, action)
        })
    }
}

/// The action that goes with a change of the schedule: every change starts a backup, except
/// stopping the schedule.
fn action_of_schedule(every: Option<Duration>) -> BackupAction {
    if every == Some(Duration::ZERO) { BackupAction::Unspecified } else { BackupAction::Create }
}

pub fn read_key(file: &Path) -> Result<Bytes, CliError> {
    let text = std::fs::read_to_string(file)
        .map_err(CliError::file(format!("could not read the key from {}", file.display())))?;
    let invalid = |_| {
        CliError::usage(
            format!("{} does not contain a key", file.display()),
            "`ratoon backup key FILE` makes one",
        )
    };
    Ok(text.trim().parse::<Digest>().map_err(invalid)?.0.to_vec().into())
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    match verb {
        Verb::Key { file, if_not_exists: true } if file.exists() => {
            read_key(&file)?;
            let shown = file.display().to_string();
            context.output.result(json!({"key_file": shown}), &format!("{shown} exists already"))
        }
        Verb::Key { file, .. } => {
            let created =
                std::fs::File::options().write(true).create_new(true).mode(0o600).open(&file);
            let written = created.and_then(|mut it| {
                writeln!(it, "{}", Digest(rand::random())).and_then(|()| it.sync_all())
            });
            let shown = file.display().to_string();
            written.map_err(CliError::file(format!("could not create {shown}")))?;

            context.output.result(
                json!({"key_file": shown}),
                &format!("wrote {shown}; keep a copy away from the cluster and its backups"),
            )
        }
        Verb::Create(destination) => {
            request(context, destination, BackupAction::Create, None).await
        }
        Verb::Prune(destination) => request(context, destination, BackupAction::Prune, None).await,
        Verb::Schedule { destination, every } => {
            request(context, destination, action_of_schedule(Some(every)), Some(every)).await
        }
        Verb::List { url: Some(url), key_file: Some(key_file) } => {
            context.run(NodeCommand::ListRestorePoints { url, key_file }).await
        }
        Verb::List { .. } => {
            let listed = context.default_client()?.call(ListBackupsRequest::default()).await?;
            context.output.response(&listed, &table(&listed.backups))
        }
        Verb::Verify(source) => context.run(NodeCommand::VerifyBackup(source)).await,
        Verb::Repair(source) => context.run(NodeCommand::RepairFromBackup(source)).await,
        Verb::Forget { url } => {
            let response =
                context.default_client()?.call(command(&url, BackupAction::Forget)).await?;
            context.output.response(&response, &format!("the cluster no longer writes to {url}"))
        }
    }
}

pub fn command(url: &str, action: BackupAction) -> SetBackupRequest {
    SetBackupRequest { url: url.to_owned(), action: action.into(), ..Default::default() }
}

async fn request(
    context: &Context,
    destination: Destination,
    action: BackupAction,
    every: Option<Duration>,
) -> Result<(), CliError> {
    let client = context.default_client()?;
    let request = destination.request(action, every)?;
    let url = destination.url;
    let find = |all: Vec<Backup>| {
        all.into_iter().find(|it| it.url == url).map(|it| it.progress.unwrap_or_default())
    };
    let before = find(client.list_backups().await?);
    let response = client.call(request).await?;
    if action == BackupAction::Unspecified {
        return context
            .output
            .response(&response, &format!("backups to {url} happen only on request"));
    }
    let client = context.patient(&client);
    let bar = Progress::unbounded(context.output, "backing up");
    let (progress, bytes) = loop {
        tokio::time::sleep(POLL).await;
        let progress = find(client.list_backups().await?)
            .ok_or_else(|| Failure::new(Code::BackupNotFound, "the destination was removed"))?;
        let bytes =
            progress.written_bytes.saturating_sub(before.as_ref().map_or(0, |it| it.written_bytes));
        bar.set(bytes);
        if progress.served >= response.index {
            break (progress, bytes);
        }
    };
    drop(bar);
    if let Some(failure) = progress.failure {
        if before.is_none() && progress.manifest == 0 {
            // If this fails too, `backup list` shows the destination with the first failure.
            let _forgotten = client.call(command(&url, BackupAction::Forget)).await;
        }
        return Err(failure_from_proto(failure).into());
    }
    let before = before.unwrap_or_default();
    if let lost @ 1.. = progress.lost_objects.saturating_sub(before.lost_objects) {
        context.output.note(&format!(
            "{url} had lost {lost} objects. The backup is whole again, but earlier restore points \
             may be gone"
        ));
    }
    let mut shown = format!(
        "backed up {} to {url}; {} sent",
        describe::revision(progress.index, progress.unix_ms),
        text::size(bytes)
    );
    let mut document = json!({
        "url": url,
        "index": progress.index,
        "unix_ms": progress.unix_ms,
        "written_bytes": bytes,
    });
    if action == BackupAction::Prune {
        let deleted = progress.deleted_points.saturating_sub(before.deleted_points);
        shown += &format!(
            "\ndeleted {} and kept {}; the oldest is from {}",
            text::counted(deleted, "restore point"),
            progress.points,
            text::time(progress.oldest_unix_ms)
        );
        document["deleted_points"] = deleted.into();
        document["points"] = progress.points.into();
        document["oldest_unix_ms"] = progress.oldest_unix_ms.into();
    }
    context.output.result(document, &shown)?;

    if progress.left_out_packs > 0 {
        let message = "the backup lacks files of which the cluster has no intact copy";
        let hint = "`ratoon cluster corrupt` lists them; `--allow-missing` restores the rest";
        return Err(CliError::incomplete(message, hint));
    }
    Ok(())
}

fn warnings(backups: &[Backup]) -> Vec<String> {
    backups
        .iter()
        .filter(|it| !it.warning.is_empty())
        .map(|it| format!("backup to {}: {}", it.url, it.warning))
        .collect()
}

fn table(backups: &[Backup]) -> String {
    let rows = backups.iter().map(|backup| {
        let progress = backup.progress.clone().unwrap_or_default();
        let every =
            if backup.every_ms == 0 { "-".to_owned() } else { text::duration(backup.every_ms) };
        let times = [progress.current_unix_ms, progress.proved_unix_ms, backup.verified_unix_ms];
        let times = times.map(|it| if it == 0 { "never".to_owned() } else { text::time(it) });
        [backup.url.clone(), every, text::duration(backup.keep_ms), progress.index.to_string()]
            .into_iter()
            .chain(times)
            .collect()
    });
    let table = text::table(
        &["URL", "EVERY", "KEEP", "INDEX", "UP TO DATE", "PROVED", "VERIFIED"],
        &[3],
        rows.collect(),
    );
    [vec![table], warnings(backups)].concat().join("\n")
}
