//! Puts as generated gRPC code sends them: without a session, and only once.

use std::error::Error;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use ratoon_client::grpc::records_client::RecordsClient;
use ratoon_client::status::failure_in_status;
use ratoon_client::{Profile, v1};
use ratoon_harness::grpc::channel;
use ratoon_history::{History, Outcome};
use ratoon_model::types::CollectionName;
use tonic::transport::Channel;
use tonic::{ConnectError, Status};

const TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps one connection to each endpoint of a profile. Clones share them.
#[derive(Clone)]
pub struct UnaryClient {
    channels: Vec<Channel>,
}

impl UnaryClient {
    pub fn connect(profile: &Profile) -> Result<UnaryClient> {
        let channels = profile.endpoints.iter().map(|endpoint| channel(profile, endpoint));
        Ok(UnaryClient { channels: channels.collect::<Result<_>>()? })
    }

    /// Sends one put. Calls with the same `turn` go to the same node.
    pub async fn put(
        &self,
        turn: u64,
        collection: &CollectionName,
        key: Bytes,
        value: Bytes,
    ) -> Outcome {
        let channel = self.channels[turn as usize % self.channels.len()].clone();
        let put = v1::PutRequest {
            collection: Some(collection.into()),
            key,
            value,
            ..Default::default()
        };
        match tokio::time::timeout(TIMEOUT, RecordsClient::new(channel).put(put)).await {
            Ok(Ok(response)) => Outcome::Applied(response.into_inner().version, Vec::new()),
            Ok(Err(status)) => failure_outcome(&status),
            Err(_elapsed) => Outcome::Unknown,
        }
    }
}

/// Whether any put of this client was acknowledged. Writes through the library have another reply.
pub fn has_succeeded(history: &History) -> bool {
    history
        .operations
        .iter()
        .any(|operation| matches!(operation.ended, Some((_, Outcome::Applied(..)))))
}

fn failure_outcome(status: &Status) -> Outcome {
    let Some(failure) = failure_in_status(status) else {
        let mut causes = std::iter::successors(status.source(), |&cause| cause.source());
        let was_not_sent = causes.any(|cause| cause.is::<ConnectError>());
        return if was_not_sent { Outcome::NotDone } else { Outcome::Unknown };
    };
    super::load::write_outcome(Err(failure))
}

#[cfg(test)]
mod tests {
    use ratoon_client::status::failure_to_status;
    use ratoon_model::types::{Code, Failure};

    use super::*;

    #[test]
    fn a_put_that_was_sent_may_be_executed_unless_the_node_refuses_it() {
        let from_node = |code| failure_outcome(&failure_to_status(&Failure::new(code, "")));
        assert_eq!(from_node(Code::Unavailable), Outcome::NotDone);
        assert_eq!(from_node(Code::OutcomeUnknown), Outcome::Unknown);
        assert!(matches!(from_node(Code::DuplicateKey), Outcome::Broken(_)));
        let unsent = Status::from_error(Box::new(ConnectError("connection refused".into())));
        assert_eq!(failure_outcome(&unsent), Outcome::NotDone);
        assert_eq!(failure_outcome(&Status::unavailable("connection reset")), Outcome::Unknown);
    }
}
