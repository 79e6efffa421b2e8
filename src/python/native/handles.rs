//! Objects that live across several calls. Cancelling one of their calls loses nothing that was read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use pyo3::prelude::*;
use pyo3::{IntoPyObjectExt, PyClass, PyClassInitializer};
use ratoon_api::types::{Action, Code, Failure, Name};
use ratoon_client::{Client, Download, File};
use tokio::sync::{Mutex, mpsc};
use tokio_util::task::AbortOnDropHandle;

use crate::call::Call;
use crate::data::{Data, exception, tuple};
use crate::process::ProcessLocal;

/// The state of an object, which its calls share.
type Shared<T> = ProcessLocal<Arc<T>>;

fn object<T: Send + Sync + 'static, Class: PyClass + Into<PyClassInitializer<Class>>>(
    state: T,
    class: fn(Shared<T>) -> Class,
) -> Data {
    Data::Object(Box::new(move |py| {
        Py::new(py, class(ProcessLocal::new(Arc::new(state))))?.into_py_any(py)
    }))
}

fn call_with<T: Send + Sync + 'static, Done: Into<Data>, Work>(
    shared: &Shared<T>,
    work: impl FnOnce(Arc<T>) -> Work + Send + 'static,
) -> Call
where
    Work: Future<Output = Result<Done, Failure>> + Send,
{
    let state = shared.get().cloned();
    Call::new(async move { work(state?).await })
}

/// A scan, history, diff or watch, in pages.
#[pyclass(frozen, module = "ratoon._native")]
pub struct Items(Shared<Pages>);

struct Pages {
    stream: Mutex<BoxStream<'static, Result<Vec<Data>, Failure>>>,
    fetched: parking_lot::Mutex<Vec<Data>>,
}

impl Items {
    pub fn of_pages<T: Into<Data>>(
        pages: impl Stream<Item = Result<Vec<T>, Failure>> + Send + 'static,
    ) -> Data {
        let pages = pages.map(|page| Ok(page?.into_iter().map(Into::into).collect()));
        let pages = Pages { stream: Mutex::new(pages.fuse().boxed()), fetched: Default::default() };
        object(pages, Items)
    }

    pub fn of<T: Into<Data> + Send>(
        items: impl Stream<Item = Result<T, Failure>> + Send + 'static,
    ) -> Data {
        const PAGE_ITEMS_MAX: usize = 1_000;
        Items::of_pages(items.ready_chunks(PAGE_ITEMS_MAX).map(|page| page.into_iter().collect()))
    }
}

#[pymethods]
impl Items {
    /// Waits until `take` has items. Returns false at the end, or after `timeout_ms`.
    fn fetch(&self, timeout_ms: Option<u64>) -> Call {
        call_with(&self.0, move |pages| async move {
            let fetching = async {
                let mut stream = pages.stream.lock().await;
                while pages.fetched.lock().is_empty() {
                    let Some(page) = stream.next().await else { return Ok(false) };
                    *pages.fetched.lock() = page?;
                }
                Ok(true)
            };
            let limit = timeout_ms.map_or(Duration::MAX, Duration::from_millis);
            tokio::time::timeout(limit, fetching).await.unwrap_or(Ok(false))
        })
    }

    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let pages = self.0.get().map_err(|failure| exception(py, &failure))?;
        let fetched = std::mem::take(&mut *pages.fetched.lock());
        Data::Tuple(fetched).into_python(py)
    }
}

#[pyclass(frozen, module = "ratoon._native")]
pub struct Lock(Shared<ratoon_client::Lock>);

impl Lock {
    /// Wraps a lock. Returns the Python object and the fencing token.
    pub fn of(lock: ratoon_client::Lock) -> Data {
        let fence = lock.fence();
        tuple![object(lock, Lock), fence]
    }
}

#[pymethods]
impl Lock {
    /// Whether the lock is lost. Always true in a child process, which does not hold the locks of
    /// its parent.
    fn is_lost(&self) -> bool {
        self.0.get().map_or(true, |lock| lock.is_lost())
    }

    fn release(&self) -> Call {
        // A child process leaves the lock to its parent.
        if self.0.get().is_err() {
            return Call::new(async { Ok(false) });
        }
        call_with(&self.0, |lock| async move { lock.release().await })
    }
}

#[pyclass(frozen, module = "ratoon._native")]
pub struct Reader(Shared<Mutex<Reading>>);

struct Reading {
    download: Download,
    /// The offset of the next bytes; `None` after an interrupted read.
    offset: Option<u64>,
}

impl Reader {
    /// Wraps a download. Returns the Python object and the size of the file.
    pub fn of(download: Download) -> Data {
        let size = download.file.size;
        tuple![object(Mutex::new(Reading { download, offset: Some(0) }), Reader), size]
    }
}

#[pymethods]
impl Reader {
    /// Reads some bytes from `offset` on; none at the end of the file.
    fn read_at(&self, offset: u64) -> Call {
        call_with(&self.0, move |reading| async move {
            let mut reading = reading.lock().await;
            if reading.offset.take() != Some(offset) {
                reading.download.seek(offset..u64::MAX);
            }
            let bytes = reading.download.next().await?.unwrap_or_default();
            reading.offset = Some(offset + bytes.len() as u64);
            Ok(bytes)
        })
    }
}

/// Uploads the content of a file. Only a write of the result of `finish` makes it appear.
#[pyclass(frozen, module = "ratoon._native")]
pub struct Writer(Shared<Mutex<Option<Writing>>>);

struct Writing {
    content: mpsc::Sender<Bytes>,
    upload: AbortOnDropHandle<Result<File, Failure>>,
}

impl Writer {
    pub fn start(client: Client, namespace: Name, attributes: File) -> Data {
        let (content, mut received) = mpsc::channel(1);
        let pieces = stream::poll_fn(move |context| received.poll_recv(context)).map(Ok);
        let upload =
            tokio::spawn(async move { client.upload_file(&namespace, attributes, pieces).await });
        object(
            Mutex::new(Some(Writing { content, upload: AbortOnDropHandle::new(upload) })),
            Writer,
        )
    }
}

async fn finish(writing: Option<Writing>) -> Result<File, Failure> {
    let Writing { content, upload } = writing.ok_or_else(|| {
        Failure::new(Code::InvalidArgument, "the upload has failed or was cancelled")
            .hint("open it again")
    })?;
    drop(content);
    upload.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))?
}

#[pymethods]
impl Writer {
    fn write(&self, data: &[u8]) -> Call {
        let data = Bytes::copy_from_slice(data);
        call_with(&self.0, move |writing| async move {
            let mut slot = writing.lock().await;
            // If this call is cancelled, the upload is aborted: otherwise the file could lack these
            // bytes.
            match slot.take() {
                Some(writing) if writing.content.send(data).await.is_ok() => *slot = Some(writing),
                failed => drop(finish(failed).await?),
            }
            Ok(())
        })
    }

    /// Aborts the upload, so that it renews no chunks and cannot be finished.
    fn abort(&self) {
        // A call that has the lock has also taken the upload, and aborts it when it is cancelled.
        if let Ok(Ok(mut writing)) = self.0.get().map(|writing| writing.try_lock()) {
            *writing = None;
        }
    }

    /// Returns the value and the content type of the file's record.
    fn finish(&self) -> Call {
        call_with(&self.0, |writing| async move {
            let writing = writing.lock().await.take();
            match finish(writing).await?.put() {
                Action::Put { value, content_type, .. } => Ok(tuple![value, content_type]),
                other => unreachable!("a file is written by a put, not by {other:?}"),
            }
        })
    }
}
