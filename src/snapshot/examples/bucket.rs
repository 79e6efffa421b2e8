//! Keeps a directory in S3 as a snapshot, and pulls it back. Kill the pull and run it again: it resumes.
//!
//! ```sh
//! export AWS_BUCKET=... AWS_REGION=... AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=...
//! cargo run -p ratoon-snapshot --example bucket --features s3 -- upload WORK DIRECTORY
//! cargo run -p ratoon-snapshot --example bucket --features s3 -- pull WORK DIRECTORY
//! ```
//!
//! `WORK` is a directory for the local snapshots. For MinIO, also set `AWS_ENDPOINT` and `AWS_ALLOW_HTTP`.

#![allow(clippy::print_stdout)]

use std::sync::Arc;

use futures::StreamExt;
use object_store::aws::AmazonS3Builder;
use ratoon_snapshot::store::{ObjectSnapshotStore, SnapshotStore};
use ratoon_snapshot::{Config, Offer, SnapshotInfo, Transfers};
use tokio::task::block_in_place;

const USAGE: &str = "usage: bucket (upload | pull) WORK DIRECTORY [BYTES_PER_SECOND]";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [verb, work, directory, rate @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    let objects = Arc::new(AmazonS3Builder::from_env().build()?);
    let bucket = ObjectSnapshotStore::new(objects, "snapshots".into());
    let mut config = Config::new(1, "nobody pulls from here", work);
    config.receiving.set_rate(rate.first().map_or(Ok(0), |rate| rate.parse())?);
    if verb == "upload" {
        config.store = Some(Arc::new(bucket.clone()));
    }
    let transfers = Transfers::start(config, bucket.clone()).await?;

    match verb.as_str() {
        "upload" => {
            let index = transfers.snapshots().first().map_or(1, |newest| newest.index() + 1);
            let info = SnapshotInfo::new(index, 0);
            let snapshot = block_in_place(|| transfers.save_directory(info, directory))?;
            println!("uploaded {}", snapshot.id());
        }
        "pull" => {
            let mut offers = Vec::new();
            for id in block_in_place(|| bucket.list())? {
                offers.push(bucket.offer(id).await?);
            }
            let newest =
                offers.into_iter().max_by_key(Offer::index).ok_or("the bucket has no snapshot")?;

            tokio::spawn(show_progress(transfers.clone()));
            let snapshot = transfers.pull(newest).await?;
            block_in_place(|| transfers.restore(&snapshot, directory))?;
            if let Some(status) = transfers.status() {
                println!("resumed from {}", status.resumed_from_bytes);
            }
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

async fn show_progress(transfers: Transfers) {
    let mut progress = transfers.progress();
    while let Some(now) = progress.next().await {
        println!(
            "{} of {} bytes {}",
            now.done_bytes,
            now.total_bytes,
            now.stall_reason.unwrap_or_default()
        );
    }
}
