//! Our connections and streams as a transport of `ratoon_snapshot_io`.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use ratoon_snapshot_io::transport::{self, Stream};

use super::{Connection, RecvStream, SendStream};

#[async_trait]
impl transport::Connection for Connection {
    async fn open(&self) -> io::Result<Stream> {
        let (send, receive) = self.open_bi().await.map_err(io::Error::other)?;
        Ok((Box::new(send), Box::new(receive)))
    }

    async fn accept(&self) -> io::Result<Stream> {
        let (send, receive) = self.accept_bi().await.map_err(io::Error::other)?;
        Ok((Box::new(send), Box::new(receive)))
    }

    fn close(&self, reason: &str) {
        Connection::close(self, reason);
    }

    async fn closed(&self) -> String {
        Connection::closed(self).await.to_string()
    }
}

#[async_trait]
impl transport::SendStream for SendStream {
    async fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        self.write_bytes(bytes).await.map_err(io::Error::other)
    }

    async fn finish(&mut self) -> io::Result<()> {
        SendStream::finish(self).map_err(io::Error::other)
    }
}

#[async_trait]
impl transport::RecvStream for RecvStream {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        self.read_chunk(bytes_max).await.map_err(io::Error::other)
    }
}
