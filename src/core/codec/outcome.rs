//! The result of a command as its session stores it.

use super::DecodeError;
use super::stored::{Outcome, Row, Session};
use crate::types::{Code, Failure, NodeId, Reply, Retry};

impl From<&Result<Reply, Failure>> for Outcome {
    fn from(result: &Result<Reply, Failure>) -> Self {
        match result {
            Ok(Reply::Done) => Outcome::Done,
            Ok(Reply::Started) => Outcome::Started,
            Ok(Reply::Written { existed, sums }) => {
                let count = u32::try_from(existed.len()).expect("a batch has a bounded length");
                let existed = pack(existed);
                match sums.is_empty() {
                    true => Outcome::Written { count, existed },
                    false => Outcome::Incremented { count, existed, sums: sums.clone() },
                }
            }
            Ok(Reply::Session(session)) => Outcome::Session(*session),
            Ok(Reply::Node(node)) => Outcome::Node(node.0),
            Ok(Reply::CollectionCreated { collection_id, created_unix_ms }) => {
                Outcome::CollectionCreated {
                    collection_id: *collection_id,
                    created_unix_ms: *created_unix_ms,
                }
            }
            Ok(Reply::Collections { count, index }) => {
                Outcome::Collections { count: *count, index: *index }
            }
            Ok(Reply::Revision { index, time_unix_ms }) => {
                Outcome::Revision { index: *index, time_unix_ms: *time_unix_ms }
            }
            Ok(Reply::WatchIndex(index)) => Outcome::WatchIndex(*index),
            Ok(Reply::Fence(fence)) => Outcome::Fence(*fence),
            Ok(Reply::ClockConfirmed(ahead_ms)) => Outcome::ClockConfirmed(*ahead_ms),
            Ok(Reply::Purged { rows, bytes, done }) => {
                Outcome::Purged { rows: *rows, bytes: *bytes, done: *done }
            }
            Err(failure) => Outcome::Failed {
                code: failure.code.as_str().to_owned(),
                retry: match failure.retry {
                    Retry::Never => 0,
                    Retry::Later => 1,
                    Retry::Unknown => 2,
                },
                message: failure.message.clone(),
                hint: failure.hint.clone(),
            },
        }
    }
}

impl Outcome {
    /// Returns the result of the first execution, which a retry also gets.
    pub fn into_result(self) -> Result<Result<Reply, Failure>, DecodeError> {
        Ok(Ok(match self {
            Outcome::Done => Reply::Done,
            Outcome::Started => Reply::Started,
            Outcome::Written { count, existed } => Reply::written(unpack(count, &existed)?),
            Outcome::Incremented { count, existed, sums } => {
                Reply::Written { existed: unpack(count, &existed)?, sums }
            }
            Outcome::Session(session) => Reply::Session(session),
            Outcome::Node(node) => Reply::Node(NodeId(node)),
            Outcome::CollectionCreated { collection_id, created_unix_ms } => {
                Reply::CollectionCreated { collection_id, created_unix_ms }
            }
            Outcome::Collections { count, index } => Reply::Collections { count, index },
            Outcome::Revision { index, time_unix_ms } => Reply::Revision { index, time_unix_ms },
            Outcome::WatchIndex(index) => Reply::WatchIndex(index),
            Outcome::Fence(fence) => Reply::Fence(fence),
            Outcome::ClockConfirmed(ahead_ms) => Reply::ClockConfirmed(ahead_ms),
            Outcome::Purged { rows, bytes, done } => Reply::Purged { rows, bytes, done },
            Outcome::Failed { code, retry, message, hint } => {
                let code =
                    Code::parse(&code).ok_or_else(|| DecodeError::unknown("failure code", code))?;
                let retry = match retry {
                    0 => Retry::Never,
                    1 => Retry::Later,
                    2 => Retry::Unknown,
                    other => return Err(DecodeError::unknown("retry advice", other)),
                };
                return Ok(Err(Failure { code, message, hint, retry }));
            }
        }))
    }
}

/// Packs eight bits into a byte, lowest bit first. This saves space, because each session stores
/// the reply to its last command.
fn pack(bits: &[bool]) -> Vec<u8> {
    bits.chunks(8)
        .map(|chunk| chunk.iter().rev().fold(0, |byte, bit| byte << 1 | u8::from(*bit)))
        .collect()
}

fn unpack(count: u32, bytes: &[u8]) -> Result<Vec<bool>, DecodeError> {
    let count = count as usize;
    if bytes.len() != count.div_ceil(8) {
        return Err(DecodeError::malformed(
            Session::WHAT,
            format!("{} bytes of answers for {count} writes", bytes.len()),
        ));
    }
    Ok((0..count).map(|at| bytes[at / 8] >> (at % 8) & 1 == 1).collect())
}
