//! Bounds the memory and the time of HTTP/2 heads that have not ended.
//!
//! A head, or a block of trailers, may continue over several frames. `h2` decodes each frame as it arrives, keeps
//! up to 400 KiB for the head, and tells nobody until it ends. So we follow the frames ourselves, and an
//! unfinished head must hold one of a few slots. Any other unfinished input, like an HTTP/1 head, lies only in the
//! read buffer that every connection has.

use std::time::Duration;

use ratoon_net::Slots;
use tokio::sync::watch;

use super::Connection;

const UNFINISHED_MAX: usize = 64;
const UNFINISHED_TIMEOUT: Duration = Duration::from_secs(15);

/// From RFC 9113.
const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// Follows the frames that a peer sends.
pub(super) struct Scanner {
    /// What has arrived of the header of the next frame.
    header: Vec<u8>,
    payload_left_bytes: usize,
    /// Whether a head is unfinished after the current frame; `None` if that is no part of a head.
    is_unfinished_after: Option<bool>,
    is_unfinished: watch::Sender<bool>,
}

pub(super) fn slots() -> Slots {
    Slots::new(UNFINISHED_MAX, UNFINISHED_TIMEOUT)
}

/// Returns when an unfinished head has lost its slot. The connection must then be closed.
pub(super) async fn supervise(connection: &Connection, mut is_unfinished: watch::Receiver<bool>) {
    let Connection { address, pipeline, .. } = connection;
    while is_unfinished.wait_for(|is_unfinished| *is_unfinished).await.is_ok() {
        let slot = pipeline.heads.take(address.ip());
        if slot.run(is_unfinished.changed()).await.is_none() {
            let reason = "a head was unfinished for too long, or too many are";
            return pipeline.log.closed(*address, connection.owner(), reason, None);
        }
    }
}

impl Scanner {
    pub fn new(is_unfinished: watch::Sender<bool>) -> Scanner {
        Scanner {
            header: Vec::new(),
            payload_left_bytes: PREFACE_BYTES,
            is_unfinished_after: None,
            is_unfinished,
        }
    }

    pub fn handle_bytes(&mut self, mut bytes: &[u8]) {
        while let [first, rest @ ..] = bytes {
            if self.payload_left_bytes > 0 {
                let skipped = self.payload_left_bytes.min(bytes.len());
                self.payload_left_bytes -= skipped;
                bytes = &bytes[skipped..];
            } else {
                self.handle_header_byte(*first);
                bytes = rest;
            }

            // Only a change is sent, so that a further frame of a head does not renew its slot.
            if self.payload_left_bytes == 0
                && let Some(after) = self.is_unfinished_after
                && after != *self.is_unfinished.borrow()
            {
                self.is_unfinished.send_replace(after);
            }
        }
    }

    fn handle_header_byte(&mut self, byte: u8) {
        self.header.push(byte);
        if let [high, middle, low, kind, flags, _, _, _, _] = self.header[..] {
            self.payload_left_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
            let is_head = matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION);
            self.is_unfinished_after = is_head.then_some(flags & END_HEADERS == 0);
            self.header.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_unfinished_from_its_first_frame_to_its_last_however_the_bytes_are_split() {
        const DATA: u8 = 0;
        // The payloads look like the headers of frames that begin a head.
        let frame = |kind, flags, bytes: u8| {
            [&[0, 0, bytes, kind, flags, 0, 0, 0, 1][..], &vec![HEADERS; bytes.into()]].concat()
        };
        for read_bytes in 1..40 {
            let (sender, is_unfinished) = watch::channel(false);
            let mut scanner = Scanner::new(sender);
            for (bytes, expected) in [
                (vec![HEADERS; PREFACE_BYTES], false),
                (frame(HEADERS, END_HEADERS, 20), false),
                (frame(DATA, 0, 30), false),
                (frame(HEADERS, 0, 0), true),
                (frame(CONTINUATION, 0, 20), true),
                (frame(CONTINUATION, END_HEADERS, 20)[..28].to_vec(), true),
                (vec![0], false),
                (frame(PUSH_PROMISE, 0, 4), true),
            ] {
                bytes.chunks(read_bytes).for_each(|read| scanner.handle_bytes(read));
                assert_eq!(*is_unfinished.borrow(), expected, "{read_bytes}: {bytes:?}");
            }
        }
    }
}
