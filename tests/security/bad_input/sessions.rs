//! Sessions: a retried command is deduplicated, and invalid sequence numbers are refused.

use bytes::Bytes;
use ratoon_model::proto::v1;
use ratoon_model::types::Code;

use super::callers::{Api, failure_of, name, refused, runtime};
use super::{COLLECTION, assert_unaffected, cluster_with_records, read_content};

fn put(value: &str, session: u64, sequence: u64) -> v1::PutRequest {
    v1::PutRequest {
        collection: name("lab", "notes"),
        key: Bytes::from_static(b"in a session"),
        value: Bytes::copy_from_slice(value.as_bytes()),
        session: Some(v1::SessionSequence { session, sequence }),
        ..Default::default()
    }
}

#[test]
fn a_command_of_a_session_is_executed_once_and_in_order() {
    let mut cluster = cluster_with_records();
    let runtime = runtime();
    let before = runtime.block_on(async {
        let first_node = Api::new(&cluster, 1);
        let second_node = Api::new(&cluster, 2);
        let session =
            first_node.records().open_session(v1::OpenSessionRequest { session: None }).await;
        let session = session.expect("a session opens").into_inner().session;
        for (what, session, sequence) in [("session 0", 0, 1), ("sequence 0", session, 0)] {
            let result = first_node.records().put(put("never", session, sequence)).await;
            refused(what, Code::InvalidArgument, result);
        }
        let result = first_node.records().put(put("never", session + 1_000_000, 1)).await;
        refused("a session that was never opened", Code::SessionExpired, result);

        let first = first_node.records().put(put("once", session, 5)).await;
        let version = first.expect("the sequence is new").into_inner().version;
        // The client has not received the response and retries through another node.
        let again = second_node.records().put(put("once", session, 5)).await;
        assert_eq!(again.expect("the retry succeeds").into_inner().version, version);
        let older =
            failure_of("an older sequence", second_node.records().put(put("no", session, 4)).await);
        assert_eq!(older.code, Code::SequenceStale);
        assert!(older.message.contains("at sequence 5"), "{older:?}");

        let other = second_node.records().put(put("another", session, 5)).await;
        let other = failure_of("another command with the same sequence", other);
        assert_eq!(other.code, Code::InvalidArgument, "{other:?}");
        read_content(&cluster)
    });
    let read = cluster.ok(&["get", COLLECTION, "in a session"]);
    assert_eq!(read["value"], "once");
    assert_unaffected(&mut cluster, &before);
}
