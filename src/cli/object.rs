//! Writes the output of a command to an object store. The object appears only when it is complete.

use std::pin::pin;
use std::time::Duration;

use super::context::Context;
use super::end::interrupted;
use super::failure::CliError;
use super::waiting::Waiting;
use ratoon_api::objects::PutMode;
use ratoon_api::types::{Code, Failure, ShownDuration};
use ratoon_stores::Upload;

/// Timeout for aborting an upload. It is shorter than a command's grace period after a signal.
const ABORT_TIME_MAX: Duration = Duration::from_secs(2);

pub struct Writer {
    upload: Upload,
    calls: Calls,
}

/// Applies the command's timeout to each call to a store, and reports slow calls.
struct Calls {
    url: String,
    waiting: Waiting,
    timeout: Duration,
}

/// Stores what `fill` writes. If that fails or a signal arrives, the URL keeps what it had.
pub async fn write<T>(
    context: &Context,
    url: &str,
    mode: PutMode,
    fill: impl AsyncFnOnce(&mut Writer) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let calls = Calls::new(context, url);
    let upload = calls.run(Upload::begin(url, mode)).await?;
    let mut writer = Writer { upload, calls };

    let writing = async {
        let outcome = fill(&mut writer).await?;
        writer.calls.run(writer.upload.finish()).await?;
        Ok(outcome)
    };

    // Keep listening until the upload is aborted: otherwise, a signal would kill the process
    // immediately.
    let mut interruption = pin!(interrupted("run the same command again"));
    let written = tokio::select! {
        biased;
        error = &mut interruption => Err(error),
        written = writing => written,
    };

    if written.is_err() {
        let aborted = tokio::time::timeout(ABORT_TIME_MAX, writer.upload.abort()).await;
        if !matches!(aborted, Ok(Ok(()))) {
            context
                .output
                .note(&format!("the store may keep the parts of an incomplete upload to {url}"));
        }
    }
    written
}

pub fn exists(url: &str) -> CliError {
    CliError::refused(
        "target_exists",
        format!("{url} exists"),
        "name another object, or add --force to replace it",
    )
}

impl Writer {
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.calls.run(self.upload.write(bytes)).await
    }
}

impl Calls {
    fn new(context: &Context, url: &str) -> Calls {
        Calls { url: url.to_owned(), waiting: context.waiting(), timeout: context.patience() }
    }

    async fn run<T>(&self, call: impl Future<Output = Result<T, Failure>>) -> Result<T, CliError> {
        let answer = self.waiting.for_answer(&self.url, call);
        match tokio::time::timeout(self.timeout, answer).await {
            Ok(Err(Failure { code: Code::AlreadyExists, .. })) => Err(exists(&self.url)),
            Ok(answer) => Ok(answer?),
            Err(_elapsed) => {
                let limit = ShownDuration(self.timeout);
                let message = format!("{} has not answered within {limit}", self.url);
                let failure = Failure::new(Code::StoreFailed, message);
                Err(failure.hint("check the store, or raise --timeout").into())
            }
        }
    }
}
