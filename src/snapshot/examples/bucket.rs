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
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use ratoon_snapshot::objects::ObjectSnapshotStore;
use ratoon_snapshot::{Config, SnapshotInfo, Transfers};
use tokio::task::block_in_place;

const USAGE: &str = "usage: bucket (upload | pull) WORK DIRECTORY [BYTES_PER_SECOND]";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [verb, work, directory, rate @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    let objects = Arc::new(AmazonS3Builder::from_env().build()?);
    let bucket = ObjectSnapshotStore::new(objects, "snapshots".into());
    let config = Config::new(1, "nobody pulls from here", work);
    config.receiving.set_rate(rate.first().map_or(Ok(0), |rate| rate.parse())?);
    let transfers = Transfers::start(config, bucket.clone())?;
    match verb.as_str() {
        "upload" => {
            let snapshot =
                block_in_place(|| transfers.save_directory(SnapshotInfo::default(), directory))?;
            bucket.upload(&snapshot).await?;
            println!("uploaded {}", snapshot.id());
        }
        "pull" => {
            let latest = *bucket.list().await?.first().ok_or("the bucket has no snapshot")?;
            tokio::spawn(show_progress(transfers.clone()));
            let snapshot = transfers.pull(bucket.offer(latest).await?).await?;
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
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        if let Some(status) = transfers.status() {
            println!(
                "{} of {} bytes {}",
                status.done_bytes, status.total_bytes, status.stall_reason
            );
        }
    }
}
