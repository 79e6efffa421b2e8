//! The least that ratoon must do for a large PUT: receive the bytes by TCP, hash them, cut them into chunks,
//! and sync these to files.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use ratoon_core::files::{Chunk, ChunkRef, ChunkSink, File, FileWriter, Upload};
use ratoon_core::limits::KIB;
use ratoon_core::types::{Code, Failure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::Failed;
use crate::support::comparisons::timed;

/// Stores each batch of chunks in a file of this directory.
struct Files(PathBuf);

#[tonic::async_trait]
impl ChunkSink for Files {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        Ok(vec![true; chunks.len()])
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        let path = self.0.join(rand::random::<u64>().to_string());
        let writing = tokio::task::spawn_blocking(move || {
            let mut file = std::fs::File::create_new(path)?;
            chunks.iter().try_for_each(|chunk| file.write_all(&chunk.bytes))?;
            file.sync_all()
        });
        Box::pin(async {
            let written = writing.await.map_err(std::io::Error::other).flatten();
            written.map_err(|error| Failure::new(Code::Internal, error.to_string()))
        })
    }

    fn now_ms(&self) -> u64 {
        0
    }
}

/// Objects a second. The files stay in `directory`, as those of a server do.
pub async fn run(directory: &Path, objects: &[Bytes], clients: usize) -> Result<f64, Failed> {
    let files = Arc::new(Files(tempfile::tempdir_in(directory)?.keep()));
    let uploads = stream::iter(objects).map(|object| upload(object.clone(), files.clone()));
    let took_ms = timed(uploads.buffer_unordered(clients).try_collect::<()>()).await?;
    Ok(1000.0 * objects.len() as f64 / took_ms)
}

async fn upload(object: Bytes, files: Arc<Files>) -> Result<(), Failed> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut client = TcpStream::connect(listener.local_addr()?).await?;
    let receiving = tokio::spawn(receive(listener.accept().await?.0, files));
    client.write_all(&object).await?;
    client.shutdown().await?;
    receiving.await?
}

async fn receive(mut connection: TcpStream, files: Arc<Files>) -> Result<(), Failed> {
    let in_flight_max = 1;
    let (mut upload, mut writer) = (Upload::new(files, in_flight_max), FileWriter::default());
    let mut buffer = vec![0; 256 * KIB];
    while let length @ 1.. = connection.read(&mut buffer).await? {
        writer.write(&mut upload, &buffer[..length]).await?;
    }
    writer.finish(&mut upload, File::default()).await?;
    Ok(upload.flush().await?)
}
