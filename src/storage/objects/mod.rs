//! Places for packs and backups.

mod cache;
mod directory;
mod encrypted;

use ratoon_core::types::{Code, Failure};

pub use cache::Cache;
pub use directory::PackDirectory;
pub use encrypted::Encrypted;
pub use ratoon_stores::Store;

/// Runs work on the blocking pool.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(ended)?
}

pub fn ended(error: tokio::task::JoinError) -> Failure {
    Failure::new(
        if error.is_panic() { Code::Internal } else { Code::ShuttingDown },
        error.to_string(),
    )
}
