//! The objects of a backup: a version byte, the content compressed by zstd and encrypted by AES-256-GCM, its
//! tag, and the random nonce. Each name has its own derived key, so objects cannot be swapped.

use std::io::Write;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, Nonce, RandomizedNonceKey};
use bytes::Bytes;
use ratoon_api::objects::{Listing, Objects, PutMode};
use ratoon_model::types::{BackupTraffic, Code, Failure};
use tokio::sync::Mutex;

use super::{Store, blocking};

const VERSION: u8 = 1;
const CONTEXT: &str = "ratoon 2026-12 object of a backup";
const ZSTD_LEVEL: i32 = 1;

pub struct Encrypted {
    store: Store,
    key: Vec<u8>,
    traffic: Arc<BackupTraffic>,
    /// A lock with which writes wait for the rate limit one after the other.
    turn: Mutex<()>,
}

impl Encrypted {
    pub fn open(url: &str, key: &[u8], traffic: Arc<BackupTraffic>) -> Result<Encrypted, Failure> {
        Ok(Encrypted {
            store: Store::open(url)?,
            key: key.to_vec(),
            traffic,
            turn: Mutex::default(),
        })
    }

    /// Waits until the rate limit permits these bytes. It waits one second at a time, so that a new
    /// limit also applies to the objects that are waiting.
    async fn wait_for_rate(&self, mut bytes: u64) {
        let _turn = self.turn.lock().await;
        while bytes > 0
            && let rate @ 1.. = self.traffic.rate.load(Ordering::Relaxed)
        {
            let admitted = bytes.min(rate);
            tokio::time::sleep(Duration::from_millis(admitted * 1000 / rate)).await;
            bytes -= admitted;
        }
    }

    fn key(&self, name: &str) -> RandomizedNonceKey {
        let derived = blake3::derive_key(CONTEXT, &[&self.key, name.as_bytes()].concat());
        RandomizedNonceKey::new(&AES_256_GCM, &derived).expect("the key has 32 bytes")
    }
}

fn seal(key: &RandomizedNonceKey, pieces: Vec<Bytes>) -> Option<Vec<Bytes>> {
    let length = pieces.iter().map(Bytes::len).sum();
    let mut encoder =
        zstd::Encoder::new(Vec::with_capacity(zstd::zstd_safe::compress_bound(length)), ZSTD_LEVEL)
            .ok()?;
    encoder.set_pledged_src_size(Some(length as u64)).ok()?;
    pieces.into_iter().try_for_each(|piece| encoder.write_all(&piece)).ok()?;
    let mut text = encoder.finish().ok()?;
    let (nonce, tag) = key.seal_in_place_separate_tag(Aad::empty(), &mut text).ok()?;
    Some(vec![vec![VERSION].into(), text.into(), [tag.as_ref(), nonce.as_ref()].concat().into()])
}

fn unseal(key: &RandomizedNonceKey, mut object: Vec<u8>) -> Option<Bytes> {
    let ([VERSION, text @ ..], nonce) = object.split_last_chunk_mut()? else { return None };
    let compressed =
        key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), text).ok()?;
    let length = zstd::zstd_safe::get_frame_content_size(compressed).ok()??;
    zstd::bulk::decompress(compressed, length as usize).ok().map(Bytes::from)
}

#[async_trait::async_trait]
impl Objects for Encrypted {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        let sealed = seal(&self.key(name), pieces)
            .ok_or_else(|| Failure::new(Code::Internal, "an object cannot be encrypted"))?;
        let bytes = sealed.iter().map(Bytes::len).sum::<usize>() as u64;
        self.wait_for_rate(bytes).await;
        self.store.put(name, sealed, mode).await?;
        self.traffic.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        assert!(range.is_none(), "backups read whole objects");
        let Some(object) = self.store.get(name, None).await? else { return Ok(None) };
        let failure =
            Failure::new(Code::Corrupt, format!("{name} of the backup cannot be decrypted"));
        let key = self.key(name);
        let hint = "the key is not that of this backup, or the object is corrupt";
        blocking(move || unseal(&key, object.into()).map(Some).ok_or(failure.hint(hint))).await
    }

    async fn contains(&self, name: &str) -> Result<bool, Failure> {
        self.store.contains(name).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        self.store.list(directory).await
    }

    async fn scan(&self, directory: &str) -> Result<Listing, Failure> {
        self.store.scan(directory).await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.store.delete(name).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_lifted_rate_limit_releases_an_object_that_would_wait_for_days() {
        let traffic = Arc::new(BackupTraffic::default());
        let store = Encrypted::open("file:///unused", &[0; 32], traffic.clone()).unwrap();
        traffic.rate.store(1, Ordering::Relaxed);
        let mut waiting = Box::pin(store.wait_for_rate(1_000_000));
        assert!((&mut waiting).now_or_never().is_none());
        traffic.rate.store(0, Ordering::Relaxed);
        tokio::time::timeout(Duration::from_secs(60), waiting).await.unwrap();
    }
}
