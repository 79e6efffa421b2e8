//! Reads the responses of commands.

use ratoon_model::proto::v1;
use ratoon_model::types::{EncodedResponse, Failure};

const OF_ITS_COMMAND: &str = "a response has the type of its command";

/// Whether a merge, a restore, a revert or a load continues in the background.
pub fn is_running(result: &Result<EncodedResponse, Failure>) -> bool {
    let status = result.as_ref().ok().map(EncodedResponse::decode::<v1::MergeResponse>);
    status.is_some_and(|status| status.expect(OF_ITS_COMMAND).index == 0)
}

/// Whether each key of a batch existed before it.
pub fn existed(response: &EncodedResponse) -> Vec<bool> {
    response.decode::<v1::BatchResponse>().expect(OF_ITS_COMMAND).existed
}

pub fn session_in(response: &EncodedResponse) -> u64 {
    response.decode::<v1::OpenSessionResponse>().expect(OF_ITS_COMMAND).session
}
