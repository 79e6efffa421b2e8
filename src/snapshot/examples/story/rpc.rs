//! A tiny RPC: each method is a Unix socket, and each call is a connection that carries CBOR.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ciborium::Value;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::Result;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The methods of one node.
#[derive(Clone)]
pub struct Endpoint(PathBuf);

impl Endpoint {
    pub fn new(directory: &Path) -> Endpoint {
        Endpoint(directory.to_owned())
    }

    pub async fn call<R: DeserializeOwned>(
        &self,
        method: &str,
        request: impl Serialize,
    ) -> io::Result<R> {
        let request = encode(&request)?;
        let calling = async {
            let mut stream = UnixStream::connect(self.socket(method)).await?;
            write(&mut stream, &request).await?;
            read::<std::result::Result<R, String>>(&mut stream).await?.map_err(io::Error::other)
        };
        timeout(CALL_TIMEOUT, calling).await?
    }

    /// Answers the calls of a method in the background, each in a task of its own.
    pub fn serve<S, Q, R, F>(&self, method: &str, state: &S, handler: fn(S, Q) -> F) -> Result<()>
    where
        S: Clone + Send + 'static,
        Q: DeserializeOwned + Send + 'static,
        R: Serialize,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        // A process that was killed has left its socket behind. If it stays, `bind` fails.
        let _ = fs::remove_file(self.socket(method));
        let listener = UnixListener::bind(self.socket(method))?;

        let state = state.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let state = state.clone();
                tokio::spawn(async move {
                    let request = read(&mut stream).await?;
                    let handling = handler(state, request);
                    let reply = encode(&handling.await.map_err(|error| error.to_string()))?;
                    write(&mut stream, &reply).await
                });
            }
        });
        Ok(())
    }

    fn socket(&self, method: &str) -> PathBuf {
        self.0.join(method).with_extension("sock")
    }
}

async fn write(stream: &mut UnixStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(message).await?;
    stream.shutdown().await
}

async fn read<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut message = Vec::new();
    stream.read_to_end(&mut message).await?;
    decode(&message)
}

pub fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    ciborium::from_reader(bytes).map_err(io::Error::other)
}

/// Bytes that are encoded in one piece. serde would encode a `Vec<u8>` number by number.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "Value", try_from = "Value")]
pub struct Blob(pub Vec<u8>);

impl From<Blob> for Value {
    fn from(blob: Blob) -> Value {
        Value::Bytes(blob.0)
    }
}

impl TryFrom<Value> for Blob {
    type Error = &'static str;

    fn try_from(value: Value) -> std::result::Result<Blob, &'static str> {
        value.into_bytes().map(Blob).map_err(|_| "expected bytes")
    }
}
