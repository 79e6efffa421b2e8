//! `backup repair`: restores the chunks that a running cluster has lost. It changes no record, and
//! is safe to interrupt and retry.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ratoon_cli::backup::read_key;
use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::BackupSource;
use ratoon_cli::progress::Progress;
use ratoon_cli::text;
use ratoon_client::Client;
use ratoon_core::features::backups::{Restore, points_before_losses};
use ratoon_core::features::files::{self, ChunkRef, ChunkSource, content_bytes, first_chunks};
use ratoon_model::kv::View;
use ratoon_model::limits::{API_REQUEST_TIMEOUT, MIB};
use ratoon_model::proto::v1::{ListLossesRequest, RepairChunksRequest};
use ratoon_model::types::{Code, Failure, Revision};
use serde_json::json;

use super::backups::with_state;
use crate::service::BackupReader;

/// A batch of this size fits into one message, including its framing.
const BATCH_BYTES_MAX: u64 = 3 * MIB as u64;

/// Chunks by their pack in the backup, and by their offset in it. In this order, each pack is read once.
type Wanted = BTreeMap<Bytes, BTreeMap<u64, ChunkRef>>;

pub async fn run(context: &Context, source: BackupSource) -> Result<(), CliError> {
    let client = context.default_client()?;
    // Fail within the usual timeout if the cluster is down. The later calls may wait longer, for a
    // store.
    client.file_storage().await?;
    let client = client.with_timeout(context.global.timeout.unwrap_or(API_REQUEST_TIMEOUT));
    client.check_packs().await?;

    let mut repaired_bytes = 0;
    let mut corrupt_packs = 0;
    for at in revisions_to_try(context, &source).await? {
        let point = BackupSource { at, ..source.clone() };
        repaired_bytes += repair_from(context, &client, &point).await?;
        corrupt_packs = client.file_storage().await?.corrupt_packs;
        if corrupt_packs == 0 {
            break;
        }
    }

    let repaired = format!("repaired {} of files", text::size(repaired_bytes));
    if corrupt_packs > 0 {
        let message = format!(
            "{repaired}, but this restore point lacks content of {}",
            text::counted(corrupt_packs, "corrupt pack")
        );
        let hint =
            "try another backup, or --at; `ratoon cluster corrupt` lists the files to upload again";
        return Err(CliError::negative("not_repaired", message, hint));
    }

    context.output.result(
        json!({"repaired_bytes": repaired_bytes}),
        &format!("{repaired}; no pack is corrupt"),
    )
}

/// The restore points to repair from: the point that the operator has chosen, or else the newest
/// point and then the last point before each loss of packs.
async fn revisions_to_try(
    context: &Context,
    source: &BackupSource,
) -> Result<Vec<Option<Revision>>, CliError> {
    let mut revisions = vec![source.at.clone()];
    if source.at.is_none() {
        let reader = BackupReader::open(&source.url, &read_key(&source.key_file)?, &drop)?;
        let points = context.waiting().for_answer(&source.url, reader.manifest()).await?.points;
        for position in points_before_losses(&points) {
            revisions.push(Some(Revision::Index(points[position].index)));
        }
    }
    Ok(revisions)
}

/// Repairs lost chunks from one restore point, and returns their size.
async fn repair_from(
    context: &Context,
    client: &Client,
    point: &BackupSource,
) -> Result<u64, CliError> {
    let mut repaired_bytes = 0;
    let repair = async |plan: &Restore, view: Arc<dyn View>, bar: &Progress| {
        let backup = plan.chunks(view.clone());
        for chunks in wanted(client, &*view).await?.into_values() {
            let bytes = send(client, &backup, &Vec::from_iter(chunks.into_values())).await?;
            repaired_bytes += bytes;
            bar.add(bytes);
        }
        Ok(())
    };
    with_state(context, point, false, repair).await?;
    Ok(repaired_bytes)
}

/// The lost chunks that the state of the backup knows.
async fn wanted(client: &Client, backup: &dyn View) -> Result<Wanted, Failure> {
    let mut wanted = Wanted::new();
    let mut cursor = Bytes::new();
    loop {
        let page = client.call(ListLossesRequest { cursor, by_chunk: true }).await?;
        for chunk in page.chunks {
            if let Some(row) = files::chunk(backup, &chunk)? {
                wanted.entry(row.pack).or_default().insert(row.offset, chunk);
            }
        }
        if page.cursor.is_empty() {
            return Ok(wanted);
        }
        cursor = page.cursor;
    }
}

/// Sends chunks of one pack of the backup, and returns their size.
async fn send(
    client: &Client,
    backup: &dyn ChunkSource,
    wanted: &[ChunkRef],
) -> Result<u64, Failure> {
    let mut sent = 0;
    while sent < wanted.len() {
        let chunks = match backup.read(first_chunks(&wanted[sent..], BATCH_BYTES_MAX)).await {
            // The backup has lost this pack, too, but it may have the others.
            Err(Failure { code: Code::Corrupt, .. }) => break,
            read => read?,
        };
        sent += chunks.len();
        let chunks = chunks.into_iter().map(|chunk| chunk.bytes).collect();
        client.call(RepairChunksRequest { chunks }).await?;
    }
    Ok(content_bytes(&wanted[..sent]))
}
