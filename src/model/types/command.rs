//! Commands to the replicated state, and their responses.

use bytes::Bytes;
use prost::Message;

use super::{Code, Failure, Principal, SessionSequence};

pub use crate::messages::internal::v1::backup_command::Kind as BackupCommand;
pub use crate::messages::internal::v1::file_command::Kind as FileCommand;
/// One deterministic change of the replicated state, as the log contains it. One command is one log
/// entry. `store/commands` has the rules and the effect of each.
pub use crate::messages::internal::v1::request::Command;
pub use crate::messages::internal::v1::scrub_command::Kind as ScrubCommand;
pub use crate::messages::internal::v1::{CopyBelow, Purge, Purged};

/// A command and, if the client wants exactly-once retries, its session and sequence number.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// The session and sequence number; `None` if the command is executed each time it is sent.
    pub session: Option<SessionSequence>,
    /// The client that sent the command; `None` if a node did.
    pub client: Option<Principal>,
    pub command: Command,
}

impl From<Command> for Request {
    /// A node's own request, without a session.
    fn from(command: Command) -> Request {
        Request { session: None, client: None, command }
    }
}

/// The response message of a command. Sessions store it, and nodes pass it on, without knowing its
/// type. It is empty if the command has no response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EncodedResponse(pub Bytes);

impl EncodedResponse {
    pub fn of(response: &impl Message) -> EncodedResponse {
        EncodedResponse(response.encode_to_vec().into())
    }

    /// Decodes it as the response type of its command. A failure is a defect.
    pub fn decode<M: Message + Default>(&self) -> Result<M, Failure> {
        M::decode(self.0.clone()).map_err(|error| {
            let problem = format!("the command was executed, but its response is invalid: {error}");
            Failure::new(Code::OutcomeUnknown, problem)
        })
    }
}
