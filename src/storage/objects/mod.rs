//! Places for packs and backups.

mod cache;
mod directory;
mod encrypted;

use std::any::Any;

use ratoon_model::types::{Code, Failure};

pub use cache::Cache;
pub use directory::PackDirectory;
pub use encrypted::Encrypted;
pub use ratoon_stores::Store;

/// Runs work on the blocking pool.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let work: Box<dyn FnOnce() -> AnyResult + Send> = Box::new(move || Ok(Box::new(work()?)));
    downcast(tokio::task::spawn_blocking(work).await.map_err(ended)?)
}

/// The result of any task. tokio's code for tasks is compiled once for each type of work and result.
pub type AnyResult = Result<Box<dyn Any + Send>, Failure>;

/// Converts a task's result back to its real type.
///
/// # Panics
/// If the result is not a `T`.
pub fn downcast<T: 'static>(result: AnyResult) -> Result<T, Failure> {
    match result?.downcast() {
        Ok(value) => Ok(*value),
        Err(_) => unreachable!("a task returns the type that its starter expects"),
    }
}

pub fn ended(error: tokio::task::JoinError) -> Failure {
    Failure::new(
        if error.is_panic() { Code::Internal } else { Code::ShuttingDown },
        error.to_string(),
    )
}
