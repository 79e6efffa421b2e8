//! The least that the format of files needs for a large PUT: receive the bytes by TCP, compute their MD5 and
//! BLAKE3, find the ends of the chunks, hash these, and sync them to a file.
//!
//! It calls only the kernel and the libraries, and none of ratoon's code. It also copies nothing: the received bytes
//! are discarded, and the chunks are slices of the client's object.

use std::fs::File;
use std::hint::black_box;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use bytes::Bytes;
use fastcdc::v2020::FastCDC;
use futures::{StreamExt, TryStreamExt, stream};
use md5::{Digest as _, Md5};
use ratoon_core::limits::{FILE_CHUNK_BYTES, FILE_CHUNK_BYTES_MAX, MIB};
use tokio::task::spawn_blocking;

use crate::support::Failed;
use crate::support::comparisons::timed;

/// A sync begins after this many bytes, so that the disk works while the processors hash.
const SYNC_BYTES: usize = 2 * MIB;

/// Objects a second. Each becomes a file in `directory`, named by its number.
pub async fn run(directory: &Path, objects: &[Bytes], clients: usize) -> Result<f64, Failed> {
    let uploads = stream::iter(objects.iter().cloned().enumerate()).map(|(number, object)| {
        let path = directory.join(number.to_string());
        async move { spawn_blocking(move || upload(&object, &path)).await? }
    });
    let took_ms = timed(uploads.buffer_unordered(clients).try_collect::<()>()).await?;
    Ok(1000.0 * objects.len() as f64 / took_ms)
}

fn upload(object: &[u8], path: &Path) -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (connection, _) = listener.accept()?;
    let file = &File::create_new(path)?;
    std::thread::scope(|threads| {
        // If the client fails, its connection closes, and `receive` fails, too.
        threads.spawn(move || client.write_all(object));
        let mut syncs = Vec::new();
        receive(connection, object, file, || syncs.push(threads.spawn(|| file.sync_data())))?;
        syncs.into_iter().try_for_each(|sync| sync.join().expect("a sync does not panic"))
    })
}

fn receive(
    mut connection: TcpStream,
    object: &[u8],
    mut file: &File,
    mut begin_sync: impl FnMut(),
) -> io::Result<()> {
    let mut unsynced_bytes = 0;
    let mut discarded = vec![0; FILE_CHUNK_BYTES_MAX];
    let (mut md5, mut blake3) = (Md5::new(), blake3::Hasher::new());
    for cut in FastCDC::new(object, FILE_CHUNK_BYTES / 4, FILE_CHUNK_BYTES, FILE_CHUNK_BYTES_MAX) {
        connection.read_exact(&mut discarded[..cut.length])?;
        let chunk = &object[cut.offset..][..cut.length];
        md5.update(chunk);
        blake3.update(chunk);
        black_box(blake3::hash(chunk));
        file.write_all(chunk)?;
        unsynced_bytes += chunk.len();
        if unsynced_bytes >= SYNC_BYTES {
            unsynced_bytes = 0;
            begin_sync();
        }
    }
    black_box((md5.finalize(), blake3.finalize()));
    file.sync_all()
}
