//! Reads a local file, stdin or a URL as a stream. The stream ends with an error if the content is
//! truncated or does not have the expected digest.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest;
use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use reqwest::{StatusCode, header};
use tempfile::NamedTempFile;
use tokio_util::io::ReaderStream;

use super::context::Context;
use super::failure::CliError;
use super::location::Location;
use super::waiting::Waiting;
use ratoon_api::limits::FILE_CHUNK_BYTES;
use ratoon_api::types::{Code, Failure, ShownDuration, causes};
use ratoon_stores::Store;

const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Maximum of consecutive attempts without progress.
const ATTEMPTS: u32 = 5;
/// How messages refer to the server. They do not quote the URL, because it may be presigned.
const SERVER: &str = "the server of the download";

pub type Content = BoxStream<'static, Result<Bytes, CliError>>;
/// A response body, with the validator that identifies the version of its content.
type Answer = (Option<String>, BoxStream<'static, Result<Bytes, Failure>>);

#[derive(Clone, Debug)]
pub struct ExpectedDigest {
    is_sha256: bool,
    digest: Vec<u8>,
}

pub fn expected_digest(text: &str) -> Result<ExpectedDigest, String> {
    match text
        .split_once(':')
        .map(|(kind, digits)| (kind, HEXLOWER_PERMISSIVE.decode(digits.as_bytes())))
    {
        Some((kind @ ("sha256" | "blake3"), Ok(digest))) if digest.len() == 32 => {
            Ok(ExpectedDigest { is_sha256: kind == "sha256", digest })
        }
        _ => Err("expected sha256: or blake3:, and 64 hexadecimal digits".to_owned()),
    }
}

pub fn open(
    context: &Context,
    source: &Location,
    expected: Option<ExpectedDigest>,
) -> Result<Content, CliError> {
    let content = match source {
        Location::Url(url) => download(context, url.clone(), expected.is_some()),
        Location::Local(path) if path == Path::new("-") => read(
            "stdin".to_owned(),
            std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned().map(Into::into),
        )?,
        Location::Local(path) => local(path)?,
    };
    Ok(match expected {
        Some(expected) => checked(content, expected),
        None => content,
    })
}

/// Copies the content to a temporary file, for input that is read twice.
pub async fn spool(
    context: &Context,
    source: &Location,
    expected: Option<ExpectedDigest>,
) -> Result<NamedTempFile, CliError> {
    let mut content = open(context, source, expected)?;
    let mut file = NamedTempFile::new().map_err(CliError::temporary)?;
    while let Some(data) = content.try_next().await? {
        file.write_all(&data).map_err(CliError::temporary)?;
    }
    Ok(file)
}

pub fn local(path: &Path) -> Result<Content, CliError> {
    read(path.display().to_string(), std::fs::File::open(path))
}

fn read(shown: String, file: std::io::Result<std::fs::File>) -> Result<Content, CliError> {
    let failed = |shown: &str| CliError::file(format!("could not read {shown}"));
    let file = file.map_err(failed(&shown))?;
    let state = |file: &std::fs::File| {
        file.metadata().ok().filter(|it| it.is_file()).map(|it| (it.len(), it.modified().ok()))
    };
    let before = state(&file);
    let same = file.try_clone().map_err(failed(&shown))?;
    let changed = CliError::refused(
        "input_changed",
        format!("{shown} changed while it was read"),
        "try again when it is complete",
    );
    let end = stream::once(async move {
        if state(&same) == before { Ok(Bytes::new()) } else { Err(changed) }
    });
    Ok(ReaderStream::with_capacity(tokio::fs::File::from_std(file), FILE_CHUNK_BYTES)
        .map_err(move |it| failed(&shown)(it))
        .chain(end)
        .boxed())
}

fn checked(content: Content, expected: ExpectedDigest) -> Content {
    let state = (content, expected, digest::Context::new(&digest::SHA256), blake3::Hasher::new());
    Box::pin(stream::try_unfold(
        state,
        |(mut content, expected, mut sha256, mut blake3)| async move {
            if let Some(data) = content.try_next().await? {
                if expected.is_sha256 {
                    sha256.update(&data)
                } else {
                    blake3.update(&data);
                }
                return Ok(Some((data, (content, expected, sha256, blake3))));
            }

            let found = if expected.is_sha256 {
                sha256.finish().as_ref().to_vec()
            } else {
                blake3.finalize().as_bytes().to_vec()
            };
            let message = format!(
                "the content has the digest {}; nothing was written",
                HEXLOWER.encode(&found)
            );
            if found == expected.digest {
                Ok(None)
            } else {
                Err(CliError::refused(
                    "digest_mismatch",
                    message,
                    "check the source and the digest",
                ))
            }
        },
    ))
}

/// Requests a URL's content from `offset` on. `is_checked` means that the caller verifies a digest,
/// which detects truncation.
async fn request(url: &str, offset: u64, is_checked: bool) -> Result<Answer, Failure> {
    if !url.starts_with("http") {
        return Store::open(url)?.download(offset).await;
    }

    let failure = |code, problem: String| {
        Failure::new(code, format!("the download has failed: {problem}")).hint("check the URL")
    };
    let failed =
        move |error: reqwest::Error| failure(Code::Unavailable, causes(&error.without_url()));

    let client = reqwest::Client::builder()
        .user_agent("ratoon")
        .read_timeout(SILENCE_MAX)
        .https_only(url.starts_with("https"));
    let mut request = client.build().map_err(failed)?.get(url);
    if offset > 0 {
        request = request.header(header::RANGE, format!("bytes={offset}-"));
    }
    let response = request.send().await.map_err(failed)?;

    let text = |name| Some(response.headers().get(name)?.to_str().ok()?.to_owned());
    let version = text(header::ETAG).or(text(header::LAST_MODIFIED));
    let continues =
        text(header::CONTENT_RANGE).is_some_and(|it| it.starts_with(&format!("bytes {offset}-")));

    match response.status() {
        StatusCode::OK if offset == 0 => {}
        StatusCode::PARTIAL_CONTENT if continues => {}
        status if status.is_success() => {
            return Ok((
                None,
                stream::iter([Err(failure(Code::Unavailable, status.to_string()))]).boxed(),
            ));
        }
        status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
            return Err(failure(Code::Unavailable, status.to_string()));
        }
        status => return Err(failure(Code::InvalidArgument, status.to_string())),
    }

    let marks_its_end = response.version() >= reqwest::Version::HTTP_2
        || text(header::CONTENT_LENGTH).or(text(header::TRANSFER_ENCODING)).is_some();
    if !marks_its_end && !is_checked {
        let problem = "the server announces no length, so a part would look whole".to_owned();
        return Err(
            failure(Code::InvalidArgument, problem).hint("pass its --digest, or download it first")
        );
    }

    Ok((version, response.bytes_stream().map_err(failed).boxed()))
}

/// A download that resumes after a broken connection, if the server still has the same version.
struct Download {
    url: String,
    is_checked: bool,
    offset: u64,
    version: Option<String>,
    body: Option<BoxStream<'static, Result<Bytes, Failure>>>,
    waiting: Waiting,
}

impl Download {
    async fn attempt(&mut self) -> Result<Option<Bytes>, Failure> {
        let mut body = match self.body.take() {
            Some(body) => body,
            None => {
                let answer = request(&self.url, self.offset, self.is_checked);
                let (version, body) = self.waiting.for_answer(SERVER, answer).await?;
                if self.offset > 0 && (version.is_none() || version != self.version) {
                    let failure = Failure::new(
                        Code::Unavailable,
                        "the download was interrupted, and the server cannot continue it",
                    );
                    return Err(failure.hint("run the command again"));
                }
                self.version = version;
                body
            }
        };
        let data = self.waiting.for_answer(SERVER, body.try_next()).await?;
        self.offset += data.as_ref().map_or(0, Bytes::len) as u64;
        self.body = Some(body);
        Ok(data)
    }

    async fn next(mut self) -> Result<Option<(Bytes, Download)>, CliError> {
        for attempt in 1..ATTEMPTS {
            match self.attempt().await {
                Err(failure) if failure.code != Code::InvalidArgument => {
                    self.waiting.report(&failure.message);
                    tokio::time::sleep(Duration::from_millis(100 << attempt)).await
                }
                data => return Ok(data?.map(|data| (data, self))),
            }
        }
        Ok(self.attempt().await?.map(|data| (data, self)))
    }
}

fn download(context: &Context, url: String, is_checked: bool) -> Content {
    let timeout = context.patience();
    let download = Download {
        url,
        is_checked,
        offset: 0,
        version: None,
        body: None,
        waiting: context.waiting(),
    };
    let next = move |download: Download| async move {
        tokio::time::timeout(timeout, download.next()).await.map_err(|_elapsed| silence(timeout))?
    };
    stream::try_unfold(download, next).boxed()
}

fn silence(timeout: Duration) -> CliError {
    let message = format!("{SERVER} has sent nothing for {}", ShownDuration(timeout));
    Failure::new(Code::Unavailable, message).hint("check the server, or raise --timeout").into()
}
