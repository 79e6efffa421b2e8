//! Executes the concurrent plain puts of one connection as one batch, as our client library does for its callers.
//!
//! A batch takes one log entry on every node, however many puts it has. Concurrent puts of different keys may take
//! effect in any order, and so also together. They then share a version.
//!
//! No put waits for a timer or for an earlier one: a group has those whose tasks were ready at the same time. If the
//! cluster refuses a group, each put is executed alone, and gets its own answer.

use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use ratoon_core::limits::GROUPED_PUT_BYTES_MAX;
use ratoon_core::proto::v1::{BatchRequest, PutRequest, Write};
use ratoon_core::types::{Code, Failure, Index};
use tokio::sync::oneshot;

use crate::meters::trace::{self, Waits};

/// A larger group would save almost nothing more.
const GROUP_PUTS_MAX: usize = 64;

/// Executes batches for the client of a connection.
pub(super) trait BatchWriter: Clone + Send + Sync + 'static {
    /// Returns the version of the written records.
    fn write(&self, writes: Vec<Write>) -> impl Future<Output = Result<Index, Failure>> + Send;
}

#[derive(Default)]
pub(super) struct PutGroups {
    /// The first of them has started the task that will take them all.
    waiting: Arc<Mutex<Vec<Put>>>,
    /// Each put in progress has a clone.
    in_progress: Arc<()>,
}

struct Put {
    write: Write,
    /// Gets the result of the whole group.
    outcome: oneshot::Sender<(Result<Index, Failure>, Waits)>,
}

/// A condition would often fail the whole group, and a batch can have only one session.
pub(super) fn is_plain(put: &PutRequest) -> bool {
    put.condition.is_none() && put.session.is_none() && put.encoded_len() <= GROUPED_PUT_BYTES_MAX
}

impl PutGroups {
    /// Executes a put that `is_plain`, and returns its version.
    pub async fn put(&self, put: PutRequest, writer: impl BatchWriter) -> Result<Index, Failure> {
        let writes = BatchRequest::from(put).writes;
        let in_progress = self.in_progress.clone();
        let is_alone = Arc::strong_count(&in_progress) == 2;
        if !is_alone {
            match self.put_with_others(writes[0].clone(), &writer).await {
                // Another put may be the reason.
                Err(failure) if failure.is_final_refusal() => {}
                result => return result,
            }
        }
        writer.write(writes).await
    }

    async fn put_with_others(
        &self,
        write: Write,
        writer: &impl BatchWriter,
    ) -> Result<Index, Failure> {
        let (outcome, receiver) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock();
            waiting.push(Put { write, outcome });
            waiting.len() == 1
        };
        if is_first {
            // In a task of its own, the group survives the cancellation of this put.
            tokio::spawn(execute_waiting(self.waiting.clone(), writer.clone()));
        }
        let stopped = |_| Failure::new(Code::OutcomeUnknown, "the node has stopped during the put");
        let (result, waits) = receiver.await.map_err(stopped)?;
        trace::note_waits(&waits);
        result
    }
}

async fn execute_waiting(waiting: Arc<Mutex<Vec<Put>>>, writer: impl BatchWriter) {
    // The other tasks that are ready add their puts first.
    tokio::task::yield_now().await;
    let mut puts = std::mem::take(&mut *waiting.lock());
    puts.retain(|put| !put.outcome.is_closed());
    join_all(into_groups(puts).into_iter().map(|group| execute(group, &writer))).await;
}

/// Each group has different keys of one collection, so that a busy collection delays no other.
fn into_groups(puts: Vec<Put>) -> Vec<Vec<Put>> {
    let mut groups: Vec<Vec<Put>> = Vec::new();
    for put in puts {
        let Write { collection, key, .. } = &put.write;
        let latest = groups.iter_mut().rfind(|group| group[0].write.collection == *collection);
        let fitting = latest.filter(|group| {
            group.len() < GROUP_PUTS_MAX && group.iter().all(|other| other.write.key != key)
        });
        match fitting {
            Some(group) => group.push(put),
            None => groups.push(vec![put]),
        }
    }
    groups
}

async fn execute(group: Vec<Put>, writer: &impl BatchWriter) {
    let (writes, mut callers): (_, Vec<_>) =
        group.into_iter().map(|put| (put.write, put.outcome)).unzip();
    let all_gone = async {
        for caller in &mut callers {
            caller.closed().await;
        }
    };
    let outcome = tokio::select! {
        biased;
        outcome = trace::with_waits(writer.write(writes)) => outcome,
        // Only requests in progress count against the limits of their client.
        () = all_gone => return,
    };
    for caller in callers {
        let _given_up = caller.send(outcome.clone());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use futures::poll;
    use ratoon_core::proto::v1::CollectionName;

    use super::*;
    use crate::meters::trace::Stage;

    const APPLY_WAIT: (Stage, Duration) = (Stage::Apply, Duration::from_millis(7));

    /// Notes the keys of each batch. Some keys decide its result.
    #[derive(Clone, Default)]
    struct FakeNode(Arc<Mutex<Vec<String>>>);

    impl BatchWriter for FakeNode {
        async fn write(&self, writes: Vec<Write>) -> Result<Index, Failure> {
            let keys =
                Vec::from_iter(writes.iter().map(|write| str::from_utf8(&write.key).unwrap()));
            self.0.lock().push(keys.join(" "));
            let version = self.0.lock().len() as Index;
            trace::note_waits(&[APPLY_WAIT]);
            if keys.contains(&"hangs") {
                std::future::pending::<()>().await;
            }
            match Code::ALL.iter().find(|code| keys.contains(&code.as_str())) {
                Some(code) => Err(Failure::new(*code, "")),
                None => Ok(version),
            }
        }
    }

    /// `KEY` or `COLLECTION/KEY`.
    fn put(path: &str) -> PutRequest {
        let (name, key) = path.split_once('/').unwrap_or(("c", path));
        let collection = Some(CollectionName { namespace: "default".into(), name: name.into() });
        PutRequest { collection, key: key.to_owned().into(), ..PutRequest::default() }
    }

    /// A connection with another put in progress.
    fn busy() -> (PutGroups, FakeNode) {
        let groups = PutGroups::default();
        std::mem::forget(groups.in_progress.clone());
        (groups, FakeNode::default())
    }

    /// The result of each put, and the batches that the node has got.
    async fn concurrently(paths: &str) -> (Vec<Result<Index, Code>>, String) {
        let (groups, node) = busy();
        let results =
            join_all(paths.split(' ').map(|path| groups.put(put(path), node.clone()))).await;
        let results = results.into_iter().map(|result| result.map_err(|failure| failure.code));
        (results.collect(), node.0.lock().join(", "))
    }

    #[tokio::test]
    async fn a_lone_put_is_executed_at_once() {
        let groups = PutGroups::default();
        assert!(poll!(Box::pin(groups.put(put("a"), FakeNode::default()))).is_ready());
    }

    #[tokio::test]
    async fn a_group_has_different_keys_of_one_collection() {
        let (versions, batches) = concurrently("a other/x b a other/y").await;
        assert_eq!((&versions[..], &*batches), (&[1, 2, 1, 3, 2].map(Ok)[..], "a b, x y, a"));
    }

    #[test]
    fn a_put_with_a_condition_a_session_or_a_large_value_is_not_plain() {
        let puts = [
            put("a"),
            PutRequest { condition: Some(Default::default()), ..put("a") },
            PutRequest { session: Some(Default::default()), ..put("a") },
            PutRequest { value: vec![0; GROUPED_PUT_BYTES_MAX].into(), ..put("a") },
        ];
        assert_eq!(puts.each_ref().map(is_plain), [true, false, false, false]);
    }

    #[tokio::test]
    async fn after_a_refusal_each_put_gets_its_own_answer() {
        let (results, batches) = concurrently("a value_too_large").await;
        assert_eq!(results, [Ok(2), Err(Code::ValueTooLarge)]);
        assert_eq!(batches, "a value_too_large, a, value_too_large");
    }

    #[tokio::test]
    async fn a_group_that_may_have_been_executed_or_must_wait_is_not_repeated() {
        for code in [Code::OutcomeUnknown, Code::Internal, Code::Overloaded] {
            let keys = format!("a {}", code.as_str());
            assert_eq!(concurrently(&keys).await, (vec![Err(code); 2], keys));
        }
    }

    #[tokio::test]
    async fn a_put_that_is_cancelled_early_is_left_out_even_if_it_has_opened_the_group() {
        let (groups, node) = busy();
        assert!(poll!(Box::pin(groups.put(put("a"), node.clone()))).is_pending());
        assert_eq!(groups.put(put("b"), node.clone()).await, Ok(1));
        assert_eq!(*node.0.lock(), ["b"]);
    }

    #[tokio::test]
    async fn a_group_ends_with_its_last_caller() {
        let (groups, node) = busy();
        let mut hanging = Box::pin(groups.put(put("hangs"), node.clone()));
        assert!(poll!(&mut hanging).is_pending());
        assert_eq!(groups.put(put("other/b"), node.clone()).await, Ok(2));
        drop(hanging);
        tokio::task::yield_now().await;
        assert_eq!(Arc::strong_count(&node.0), 1);
    }

    #[tokio::test]
    async fn the_trace_of_a_put_has_the_waits_of_its_group() {
        let (groups, node) = busy();
        let (_, waits) = trace::with_waits(groups.put(put("a"), node)).await;
        assert!(waits.contains(&APPLY_WAIT));
    }
}
