//! Converts commands on slots, merges, remotes and links, and decodes what other clusters send.

use bytes::Bytes;
use prost::Message;

use super::fields::Fields;
use super::internal::v1 as wire;
use super::{DecodeError, check_address, failure_from_proto, failure_to_proto, v1};
use super::{invalid, moment_from};
use crate::limits::{LAG_MS_MIN, LINK_RATE_MIN, NODES_MAX, PAGE_FIELDS_MAX, REMOTE_BYTES_MAX};
use crate::types::{ChangeCommand, Command, Failure, LinkCommand, Moment, Name, Scope, SetSlot};

/// Decodes a message of another cluster. Only its outermost fields may be repeated.
pub fn decode_bounded<M: Message + Default>(what: &str, bytes: Bytes) -> Result<M, Failure> {
    let malformed = |problem: String| invalid(format!("the {what} is malformed: {problem}"));
    let mut fields = Fields::of(&bytes);
    fields
        .by_ref()
        .take(PAGE_FIELDS_MAX)
        .try_for_each(|field| field.map(drop))
        .map_err(malformed)?;
    if fields.next().is_some() {
        return Err(invalid(format!("the {what} has more than {PAGE_FIELDS_MAX} fields")));
    }
    M::decode(bytes).map_err(|error| malformed(error.to_string()))
}

pub(super) fn enumerated<T: TryFrom<i32>>(
    what: &'static str,
    number: i32,
) -> Result<T, DecodeError> {
    T::try_from(number).map_err(|_| DecodeError::unknown(what, number))
}

pub(super) fn set_remote(request: v1::SetRemoteRequest) -> Result<Command, Failure> {
    let remote = request.remote.unwrap_or_default();
    let endpoints = || remote.endpoints.split_terminator(',');
    if remote.encoded_len() > REMOTE_BYTES_MAX || endpoints().count() > NODES_MAX {
        return Err(invalid("the profile of the remote is too large"));
    }
    endpoints().try_for_each(check_address).map_err(|it| invalid(format!("endpoint {it}")))?;
    let name = Name::parse("remote", &remote.name)?;
    if request.resume {
        return Ok(Command::ResumeRemote(name));
    }
    Ok(Command::SetRemote { name, remote: remote.into(), replace: request.replace })
}

pub(super) fn start_link(request: v1::StartLinkRequest) -> Result<Command, DecodeError> {
    let (scope, source): (Scope, Scope) = (request.scope.parse()?, request.source.parse()?);
    let is_earlier = moment_from(request.moment.clone())? != Moment::Now;
    if !request.remote.is_empty() {
        Name::parse("remote", &request.remote)?;
    }
    let problem = if scope.name.is_some() != source.name.is_some() {
        "source and target must both be collections, or both be namespaces".to_owned()
    } else if is_earlier && (request.mirror || scope.name.is_none()) {
        "only one copy of one collection can show an earlier moment".to_owned()
    } else if request.mirror && request.remote.is_empty() {
        "a mirror needs a remote".to_owned()
    } else if request.lag_ms_max > 0 && (!request.mirror || request.lag_ms_max < LAG_MS_MIN) {
        format!("a maximum lag is for mirrors, and at least {} s", LAG_MS_MIN / 1000)
    } else if (1..LINK_RATE_MIN).contains(&request.rate) {
        format!("the rate is at least {LINK_RATE_MIN} bytes per second")
    } else {
        let request = v1::StartLinkRequest { session: None, ..request };
        return Ok(Command::Link(scope, LinkCommand::Start(request.into())));
    };
    Err(invalid(problem).into())
}

impl From<&ChangeCommand> for wire::request::Command {
    fn from(command: &ChangeCommand) -> Self {
        match command {
            ChangeCommand::SetSlot(slot) => {
                let SetSlot { index, bytes_max, lag_ms_max, published_ms, .. } = *slot;
                let (scope, name) = (slot.scope.to_string(), slot.name.to_string());
                let slot = Some(v1::SetSlotRequest { scope, name, index, bytes_max });
                Self::SetSlot(wire::SetSlot { slot, lag_ms_max, published_ms })
            }
            ChangeCommand::DropSlot { namespace, name } => {
                let (namespace, name) = (namespace.to_string(), name.to_string());
                Self::DropSlot(v1::DropSlotRequest { namespace, name, session: None })
            }
            ChangeCommand::Merge { clone, on_conflict, step_rows } => {
                Self::Merge(v1::MergeRequest {
                    clone: Some(clone.into()),
                    on_conflict: (*on_conflict).into(),
                    step_rows: *step_rows,
                    session: None,
                })
            }
            ChangeCommand::Reset { collection, moment, step_rows } => {
                Self::Reset(v1::ResetRequest {
                    collection: Some(collection.into()),
                    moment: moment.into(),
                    step_rows: *step_rows,
                    session: None,
                })
            }
        }
    }
}

pub(super) fn link_message(scope: &Scope, command: &LinkCommand) -> wire::request::Command {
    use wire::request::Command as To;
    let scope = scope.to_string();
    match command.clone() {
        LinkCommand::Start(request) => To::StartLink(*request),
        LinkCommand::Change(action) => {
            To::ChangeLink(v1::ChangeLinkRequest { scope, action: action.into(), session: None })
        }
        LinkCommand::Receive { step, page, age_ms, wire_bytes } => {
            To::ReceivePage(wire::ReceivePage { scope, step, page, age_ms, wire_bytes })
        }
        LinkCommand::Fail { step, failure } => {
            let failure = Some(failure_to_proto(&failure));
            To::ReportLinkFailure(wire::ReportLinkFailure { scope, step, failure })
        }
        LinkCommand::Progress { step, awaited, new_bytes } => {
            To::LinkProgress(wire::LinkProgress { scope, step, awaited: Some(awaited), new_bytes })
        }
        LinkCommand::StartUpload => To::Upload(wire::Upload { scope, end_step: None }),
        LinkCommand::EndUpload(step) => To::Upload(wire::Upload { scope, end_step: Some(step) }),
        LinkCommand::Fence { epoch, slot } => {
            To::Fence(wire::Fence { scope, epoch: Some(epoch), slot: slot.to_string() })
        }
    }
}

impl TryFrom<wire::SetSlot> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::SetSlot) -> Result<Self, DecodeError> {
        let wire::SetSlot { slot, lag_ms_max, published_ms } = message;
        let v1::SetSlotRequest { scope, name, index, bytes_max } = slot.unwrap_or_default();
        let (scope, name) = (scope.parse()?, Name::parse("slot", &name)?);
        let slot = SetSlot { scope, name, index, bytes_max, lag_ms_max, published_ms };
        Ok(ChangeCommand::SetSlot(slot).into())
    }
}

impl TryFrom<wire::ReceivePage> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::ReceivePage) -> Result<Self, DecodeError> {
        let wire::ReceivePage { scope, step, page, age_ms, wire_bytes } = message;
        Ok(Command::Link(scope.parse()?, LinkCommand::Receive { step, page, age_ms, wire_bytes }))
    }
}

impl TryFrom<wire::ReportLinkFailure> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::ReportLinkFailure) -> Result<Self, DecodeError> {
        let failure = failure_from_proto(message.failure.unwrap_or_default());
        Ok(Command::Link(message.scope.parse()?, LinkCommand::Fail { step: message.step, failure }))
    }
}

impl TryFrom<wire::Fence> for Command {
    type Error = DecodeError;

    fn try_from(message: wire::Fence) -> Result<Self, DecodeError> {
        let (epoch, slot) =
            (message.epoch.unwrap_or_default(), Name::parse("slot", &message.slot)?);
        Ok(Command::Link(message.scope.parse()?, LinkCommand::Fence { epoch, slot }))
    }
}
