//! Commands that read a backup: `backup verify`, `backup list`, and `--from` of `init`, `join` and `start`.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::TryStreamExt;
use ratoon_cli::backup::{command, read_key};
use ratoon_cli::context::Context;
use ratoon_cli::end::interrupted;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::{BackupSource, BootstrapFlags, InitArguments};
use ratoon_cli::progress::Progress;
use ratoon_cli::{describe, parse, text};
use ratoon_core::features::backups::messages::{BackupManifest, BackupPoint};
use ratoon_core::features::backups::{Restore, restore_points};
use ratoon_core::features::files;
use ratoon_core::ranges::Download;
use ratoon_model::kv::View;
use ratoon_model::proto::v1::BackupAction;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Code, Failure, LostTime, Revision};
use serde_json::json;

use crate::config::Config;
use crate::service::{BackupReader, FirstBackup, InitOptions, KeptRevocations, Losses, Succession};

/// The backup that the flags name. Fails, with its URL, if the key cannot be read.
pub fn first_backup(flags: &BootstrapFlags) -> Result<Option<FirstBackup>, (&str, CliError)> {
    let Some((url, key_file)) = flags.from.as_ref().zip(flags.key_file.as_ref()) else {
        return Ok(None);
    };
    let key = read_key(key_file).map_err(|error| (url.as_str(), error))?;
    Ok(Some(FirstBackup { url: url.clone(), key: key.into() }))
}

/// Seeds a node that does not run yet from a backup, if the flags name one. Returns a
/// human-readable summary.
pub async fn bootstrap(
    context: &Context,
    flags: &BootstrapFlags,
    config: &Config,
) -> Option<String> {
    let FirstBackup { url, key } = match first_backup(flags) {
        Ok(backup) => backup?,
        Err((url, error)) => return Some(FirstBackup::news(url, Err(error))),
    };
    let bar = Progress::unbounded(context.output, "downloading");
    let progress = |step: Download| bar.add(step.done_bytes());
    let loaded = async { BackupReader::open(&url, &key, &progress)?.bootstrap(config).await };
    Some(FirstBackup::news(&url, loaded.await.transpose()?))
}

/// Resolves a relative time with the local clock, because there may be no cluster to ask.
fn absolute(revision: Option<Revision>) -> Revision {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match revision.unwrap_or_default() {
        Revision::Ago(ms) => Revision::Time(parse::milliseconds(now).saturating_sub(ms)),
        other => other,
    }
}

/// Plans the restore of a revision. If the backup has none that early, the hint says which it has.
async fn plan_at(
    reader: &BackupReader<'_>,
    manifest: &BackupManifest,
    at: Option<Revision>,
) -> Result<Restore, Failure> {
    reader.plan_by(manifest, &absolute(at)).await.map_err(|failure| match failure.code {
        Code::BackupNotFound => failure.hint(span_of_points(manifest)),
        _ => failure,
    })
}

/// Names the oldest and the newest restore point, for a hint.
pub(super) fn span_of_points(manifest: &BackupManifest) -> String {
    let points = restore_points(&manifest.points);
    let shown = |(_, point): &(_, &BackupPoint)| describe::revision(point.index, point.unix_ms);
    match &points[..] {
        [] => "the first backup to this store has not completed".to_owned(),
        [only] => format!("the only restore point is {}", shown(only)),
        [oldest, .., newest] => format!(
            "the oldest restore point is {}, and the newest is {}; `ratoon backup list URL \
             --key-file FILE` shows all",
            shown(oldest),
            shown(newest)
        ),
    }
}

/// The result of a restore.
pub struct Restored {
    pub point: BackupPoint,
    pub losses: Losses,
}

/// Creates a cluster from a backup. Returns `None` if the flags name no backup.
pub async fn restore_cluster(
    context: &Context,
    node: (&Config, &InitOptions),
    arguments: &InitArguments,
    succession: Succession,
) -> Result<Option<(Restored, LostTime, KeptRevocations)>, CliError> {
    let BootstrapFlags { from: Some(url), key_file: Some(key_file) } = &arguments.backup else {
        return Ok(None);
    };
    let bar = Progress::unbounded(context.output, "restoring");
    let progress = |step: Download| bar.add(step.done_bytes());
    let mut reader = BackupReader::open(url, &read_key(key_file)?, &progress)?;
    reader.allows_missing = arguments.allow_missing;
    let manifest = context.waiting().for_answer(url, reader.manifest()).await?;
    let mut plan = plan_at(&reader, &manifest, arguments.at.clone()).await?;
    let (losses, lost_time, kept) =
        reader.restore_cluster((manifest, &mut plan), node, succession).await?;
    Ok(Some((Restored { point: plan.point, losses }, lost_time, kept)))
}

/// Runs `work` on the state of a restore point, and then deletes that state. With `allows_missing`,
/// files that lack content are left out of the state.
pub(super) async fn with_state(
    context: &Context,
    source: &BackupSource,
    allows_missing: bool,
    work: impl AsyncFnOnce(&Restore, Arc<dyn View>, &Progress) -> Result<(), Failure>,
) -> Result<Restored, CliError> {
    let key = read_key(&source.key_file)?;
    let bar = Progress::unbounded(context.output, "reading the backup");
    let mut interruption = std::pin::pin!(interrupted("run the same command again"));

    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory =
        tempfile::Builder::new().prefix("ratoon-restore-").permissions(private).tempdir();
    let directory = directory.map_err(CliError::temporary)?;

    let working = async {
        let progress = |step: Download| bar.add(step.done_bytes());
        let mut reader = BackupReader::open(&source.url, &key, &progress)?;
        reader.allows_missing = allows_missing;
        let planning =
            async { plan_at(&reader, &reader.manifest().await?, source.at.clone()).await };
        let mut plan = context.waiting().for_answer(&source.url, planning).await?;

        let state = directory.path().join("state");
        let db = reader.state(&mut plan, &state, &ratoon_storage::Options::default()).await?;

        let result = async {
            let lost_packs = if allows_missing {
                reader.lost_packs(&plan, &*db.view()).await?
            } else {
                BTreeSet::new()
            };
            let losses = reader.losses(&plan, &*db.view(), &lost_packs)?;
            if !lost_packs.is_empty() {
                db.write(&files::hide_incomplete_files(&*db.view(), &lost_packs)?)?;
            }
            work(&plan, db.view(), &bar).await.map(|()| losses)
        };

        let result = result.await;
        db.discard();
        result.map(|losses| Restored { point: plan.point, losses })
    };

    tokio::select! {
        result = working => Ok(result?),
        error = &mut interruption => Err(error),
    }
}

/// Reports the result to the backup's cluster, best effort: there may be no cluster, or the profile
/// may belong to another. Returns whether the cluster got the message.
async fn tell_cluster(context: &Context, url: &str, action: BackupAction) -> bool {
    let Ok(client) = context.default_client() else { return false };
    let client = client.on_wait(|_| {}).with_timeout(Duration::from_secs(2));
    client.call(command(url, action)).await.is_ok()
}

pub async fn verify(context: &Context, source: BackupSource) -> Result<(), CliError> {
    let mut objects = 0;
    let mut bytes = 0;
    let check = async |plan: &Restore, view: Arc<dyn View>, bar: &Progress| {
        if let [name, ..] = &plan.lost_objects()[..] {
            let message =
                format!("the backup is corrupt: {name} is lost, though this point can be restored");
            return Err(Failure::new(Code::Corrupt, message));
        }

        files::check_references(&*view)?;
        let packs = plan.packs(&*view)?;
        packs.require_complete()?;
        if let lost @ 1.. = packs.corrupt.len() {
            let message =
                format!("the cluster had lost {lost} packs of files before they were backed up");
            return Err(Failure::new(Code::ChunkMissing, message)
                .hint("upload these files again, or delete them"));
        }

        let mut all = plan.read(plan.objects());
        while let Some(object) = all.try_next().await? {
            objects += 1;
            bytes += object.len() as u64;
            bar.add(object.len() as u64);
        }
        Ok(())
    };

    let verified = with_state(context, &source, false, check).await;
    let has_failed = |code: Code| verified.as_ref().is_err_and(|error| error.code == code.as_str());
    // With a wrong key, not even a manifest can be read.
    let read_manifest = async || {
        let reader = BackupReader::open(&source.url, &read_key(&source.key_file)?, &drop)?;
        Ok::<_, CliError>(reader.manifest().await?)
    };
    let is_corrupt = has_failed(Code::Corrupt) && read_manifest().await.is_ok();
    let is_gone = has_failed(Code::BackupNotFound) && source.at.is_none();
    if (is_corrupt || is_gone) && tell_cluster(context, &source.url, BackupAction::Heal).await {
        context.output.note(
            "the cluster now reads the backup, and heals it if it can; verify it again later",
        );
    }

    let BackupPoint { index, unix_ms, .. } = verified?.point;
    if source.at.is_none() {
        tell_cluster(context, &source.url, BackupAction::NoteVerified).await;
    }

    let shown = format!(
        "{} can be restored; {objects} objects with {} are intact",
        describe::revision(index, unix_ms),
        text::size(bytes)
    );
    context.output.result(
        json!({"index": index, "unix_ms": unix_ms, "objects": objects, "bytes": bytes}),
        &shown,
    )
}

pub async fn list_points(context: &Context, url: &str, key_file: &Path) -> Result<(), CliError> {
    let reader = BackupReader::open(url, &read_key(key_file)?, &drop)?;
    let manifest = context.waiting().for_answer(url, reader.manifest()).await?;
    for name in reader.corrupt_manifests() {
        context.output.note(&format!("{name} is corrupt, and may have had later points"));
    }
    let points = restore_points(&manifest.points).into_iter().map(|(_, it)| {
        let kind = if it.is_manual { "requested" } else { "scheduled" };
        (
            json!({
                "index": it.index,
                "unix_ms": it.unix_ms,
                "kind": kind,
                "version": it.version,
                "feature_level": it.feature_level,
            }),
            vec![
                it.index.to_string(),
                text::time(it.unix_ms),
                kind.to_owned(),
                it.version.clone(),
                it.feature_level.to_string(),
            ],
        )
    });
    let (documents, rows): (Vec<_>, _) = points.unzip();
    let document = json!({"cluster_id": data_encoding::HEXLOWER.encode(&manifest.cluster), "points": documents});
    let columns = ["INDEX", "TIME", "KIND", "RELEASE", "LEVEL"];
    context.output.result(document, &text::table(&columns, &[0], rows))
}
