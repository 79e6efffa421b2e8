//! Client-side batching: sends concurrent unconditional puts to a collection as one batch.
//!
//! A batch takes one Raft log entry, one session and one permission check, however many puts it
//! has. Concurrent puts of different keys may take effect in any order, and so also together. They
//! then share a version.
//!
//! No put waits for a timer or for an earlier put: a group consists of the puts whose tasks were
//! ready at the same time. If the cluster refuses a group, each put is retried alone, and gets its
//! own response.
//!
//! A retry does not execute a group after one of its callers has given up; see `Client::probe`. An attempt that
//! has already begun still can, so the group keeps the places of its puts in the order of writes until it ends.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use ratoon_api::in_flight::InFlight;
use ratoon_api::limits::{KIB, MULTIPLEXED_BYTES_MAX};
use ratoon_api::types::{Action, Code, CollectionName, Condition, Failure, Write};
use ratoon_api::v1;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status};

use super::call::{Failed, Kind, missing, unknown};
use super::endpoints::Choice;
use super::status::{failure_in_status, failure_to_status};
use super::write_order::{Places, Ticket};
use super::{Client, ClientOptions, Written};

/// Size limit of a group. It leaves room for the framing of its puts, so that the group still fits
/// on a stream.
const GROUP_BYTES_MAX: usize = MULTIPLEXED_BYTES_MAX / 2;
/// How much longer than the timeout the callers of a group wait. The group's task enforces the
/// timeout itself, so this matters only if its runtime has stopped.
const ANSWER_GRACE: Duration = Duration::from_secs(1);
/// Largest put that may share a batch with concurrent puts. For a larger put, the bytes cost more
/// than the Raft log entry, so batching saves little.
const GROUPED_PUT_BYTES_MAX: usize = 4 * KIB;

#[derive(Default)]
pub(super) struct PutGroups {
    /// The group of each collection that still takes puts. It is owned by the task that will send
    /// it.
    open: Mutex<BTreeMap<CollectionName, Weak<Mutex<Group>>>>,
    in_flight: InFlight,
}

struct Group {
    /// The timeouts of all its puts.
    options: ClientOptions,
    puts: Vec<Put>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

struct Put {
    write: v1::Write,
    places: Arc<Places>,
    outcome: oneshot::Sender<Outcome>,
}

enum Outcome {
    Answered(Result<Written, Failure>),
    /// The group was refused, possibly because of another put. Nothing was written.
    Refused,
}

impl Client {
    /// Executes one write, together with others if that cannot change its result.
    pub(super) async fn write_one(
        &self,
        write: &Write,
        ticket: &Ticket,
    ) -> Result<Written, Failure> {
        let message = v1::Write::from(write);
        if !self.may_group(write, &message) {
            return self.send_batch(vec![message]).await;
        }
        let in_flight = self.put_groups.in_flight.enter();
        if in_flight.is_alone() {
            return self.send_batch(vec![message]).await;
        }
        let began = Instant::now();
        let outcome = self.join_group(&write.collection, message, ticket);
        match tokio::time::timeout(self.options.timeout.saturating_add(ANSWER_GRACE), outcome).await
        {
            Ok(Ok(Outcome::Answered(answer))) => answer,
            Ok(Ok(Outcome::Refused)) => {
                let mut alone = self.clone();
                alone.options.timeout = self.options.timeout.saturating_sub(began.elapsed());
                alone.send_batch(vec![write.into()]).await
            }
            Ok(Err(_)) | Err(_) => {
                Err(unknown("the runtime that sends the put has stopped".to_owned()))
            }
        }
    }

    fn may_group(&self, write: &Write, message: &v1::Write) -> bool {
        self.options.multiplexes
            // A group could report its waits to only one caller.
            && self.on_wait.is_none()
            && write.condition == Condition::Always
            && matches!(write.action, Action::Put { .. })
            && message.encoded_len() <= GROUPED_PUT_BYTES_MAX
    }

    /// Adds a put to the open group of its collection, or opens the next group with it.
    fn join_group(
        &self,
        collection: &CollectionName,
        write: v1::Write,
        ticket: &Ticket,
    ) -> oneshot::Receiver<Outcome> {
        let (outcome, receiver) = oneshot::channel();
        let put = Put { write, places: ticket.share(), outcome };
        let mut open = self.put_groups.open.lock();
        let group = open.get(collection).and_then(Weak::upgrade);
        match group.filter(|group| group.lock().accepts(&put, &self.options)) {
            Some(group) => group.lock().add(put),
            None => {
                let group = Arc::new(Mutex::new(Group::of(put, self.options.clone())));
                open.insert(collection.clone(), Arc::downgrade(&group));
                drop(open);
                tokio::spawn(self.clone().send_group(collection.clone(), group));
            }
        }
        receiver
    }

    async fn send_group(self, collection: CollectionName, group: Arc<Mutex<Group>>) {
        // The other tasks that are ready add their puts first.
        tokio::task::yield_now().await;
        let puts = self.put_groups.close(collection, &group).into_iter();
        let wanted = puts.filter(|put| !put.outcome.is_closed());
        let (writes, places, callers): (Vec<_>, Vec<_>, Vec<_>) =
            wanted.map(|put| (put.write, put.places, put.outcome)).collect();
        if callers.is_empty() {
            return;
        }

        let client = &self;
        let callers_ref = &callers;
        let attempt = |choice, request| async move {
            match callers_ref.iter().filter(|caller| caller.is_closed()).count() {
                0 => client.multiplex(choice, request).await,
                gone if gone < callers_ref.len() => Box::pin(client.probe(choice, request)).await,
                _ => Err(failure_to_status(&Failure::new(Code::Internal, "no caller waits"))),
            }
        };

        let request = v1::BatchRequest { writes, session: None };
        let limit = self.attempt_max(Kind::Session);
        let answer = self
            .write_in_session_at(limit, request, |choice, request| {
                Box::pin(attempt(choice, request))
            })
            .await;

        // Release the places before responding, so that no caller mistakes its put for an orphan.
        drop(places);
        let count = callers.len();
        for (position, caller) in callers.into_iter().enumerate() {
            let _given_up = caller.send(outcome_of(&answer, position, count));
        }
    }

    /// Finds out whether an earlier attempt has executed a group, without executing it.
    ///
    /// It sends a *probe* with the group's sequence number: a write whose precondition cannot hold.
    /// If the number is unused, the probe uses it up, and fails with [`Code::ConditionFailed`]. The
    /// group can then never be executed. Otherwise the cluster refuses the probe as invalid, and
    /// replays its response to the group.
    async fn probe(
        &self,
        choice: Choice,
        group: Request<v1::BatchRequest>,
    ) -> Result<Response<v1::BatchResponse>, Status> {
        let never = v1::Condition { kind: Some(v1::condition::Kind::Version(u64::MAX)) };
        let mut probe = group.get_ref().clone();
        probe.writes = vec![v1::Write { condition: Some(never), ..probe.writes.swap_remove(0) }];
        let answer = self.multiplex(choice.clone(), Request::new(probe)).await;
        let refusal = answer.as_ref().err().and_then(failure_in_status);
        match refusal.map(|failure| failure.code) {
            Some(Code::InvalidArgument) => self.multiplex(choice, group).await,
            _ => answer,
        }
    }
}

impl PutGroups {
    /// Closes a group to further puts, and returns its puts.
    fn close(&self, collection: CollectionName, group: &Arc<Mutex<Group>>) -> Vec<Put> {
        if let Entry::Occupied(open) = self.open.lock().entry(collection)
            && open.get().ptr_eq(&Arc::downgrade(group))
        {
            open.remove();
        }
        std::mem::take(&mut group.lock().puts)
    }
}

impl Group {
    fn of(first: Put, options: ClientOptions) -> Group {
        let mut group = Group { options, puts: Vec::new(), keys: BTreeSet::new(), bytes: 0 };
        group.add(first);
        group
    }

    fn accepts(&self, put: &Put, options: &ClientOptions) -> bool {
        self.options == *options
            && self.bytes + put.write.encoded_len() <= GROUP_BYTES_MAX
            && !self.keys.contains(&put.write.key)
    }

    fn add(&mut self, put: Put) {
        self.bytes += put.write.encoded_len();
        self.keys.insert(put.write.key.clone());
        self.puts.push(put);
    }
}

/// What the response to a batch of `count` puts means for one of them.
fn outcome_of(answer: &Result<Written, Failed>, position: usize, count: usize) -> Outcome {
    match answer {
        Ok(written) => Outcome::Answered(match written.existed.get(position) {
            Some(existed) => {
                Ok(Written { version: written.version, existed: vec![*existed], sums: Vec::new() })
            }
            None => Err(missing("result for the key")),
        }),
        // Only a probe has a precondition.
        Err(Failed { failure, .. }) if failure.code == Code::ConditionFailed => Outcome::Refused,
        Err(Failed { failure, .. }) if count == 1 || !failure.is_final_refusal() => {
            Outcome::Answered(Err(failure.clone()))
        }
        // This may come from a proxy. The other refusals come from the session, which knows all attempts.
        Err(Failed { failure, earlier_may_have_run: true })
            if failure.code == Code::InvalidArgument =>
        {
            let message =
                format!("the put may have been executed with others: {}", failure.message);
            Outcome::Answered(Err(unknown(message)))
        }
        Err(_) => Outcome::Refused,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::future::join_all;

    use super::*;
    use crate::tests::{Turn, scripted_client};

    fn put(key: &str) -> Write {
        Write::put(&"default/notes".parse().unwrap(), key.to_owned(), "v")
    }

    fn join(client: &Client, key: &str) -> oneshot::Receiver<Outcome> {
        let ticket = client.write_order.enqueue(&[put(key)]);
        client.join_group(&put(key).collection, (&put(key)).into(), &ticket)
    }

    /// Sends the writes at once. Returns their versions or codes, and the sizes of the batches that arrived.
    async fn concurrently(
        turns: &[Turn],
        writes: Vec<Write>,
    ) -> (Vec<Result<u64, Code>>, Vec<usize>) {
        let (client, node) = scripted_client(turns).await;
        // Otherwise the first put would be alone.
        let _other_put = client.put_groups.in_flight.enter();
        let answers = join_all(writes.into_iter().map(|write| client.write([write]))).await;
        let versions = answers.into_iter().map(|answer| match answer {
            Ok(written) => Ok(written.version),
            Err(failure) => Err(failure.code),
        });
        let mut sizes = node.batch_sizes();
        sizes.sort_unstable();
        (versions.collect(), sizes)
    }

    #[tokio::test]
    async fn concurrent_puts_share_a_batch_that_is_executed_once() {
        let puts = ["a", "b", "c"].map(put).into();
        let outcome = concurrently(&[Turn::ExecuteThenUnknown], puts).await;
        assert_eq!(outcome, (vec![Ok(1); 3], vec![3, 3]));
    }

    #[tokio::test]
    async fn writes_that_could_change_the_result_of_others_do_not_join_them() {
        let large = Write { action: Action::put(vec![0; GROUPED_PUT_BYTES_MAX], ""), ..put("c") };
        let elsewhere = Write { collection: "default/other".parse().unwrap(), ..put("d") };
        let increment =
            Write { action: Action::Increment { by: 1, expiry: Default::default() }, ..put("e") };
        let writes = vec![put("a"), put("a"), put("b").if_absent(), large, elsewhere, increment];
        assert_eq!(concurrently(&[], writes).await.1, [1; 6]);
    }

    #[tokio::test]
    async fn after_a_refusal_each_put_gets_its_own_answer() {
        let refused = Turn::Refuse(Code::ValueTooLarge);
        let (mut versions, sizes) = concurrently(&[refused; 2], ["a", "b"].map(put).into()).await;
        versions.sort_by_key(Result::is_err);
        assert_eq!((versions, sizes), (vec![Ok(1), Err(Code::ValueTooLarge)], vec![1, 1, 2]));
    }

    #[tokio::test]
    async fn a_refusal_by_the_session_is_certain_even_after_a_lost_attempt() {
        let refused = Turn::Refuse(Code::ValueTooLarge);
        let turns = [Turn::Refuse(Code::OutcomeUnknown), refused, refused, refused];
        let outcome = concurrently(&turns, ["a", "b"].map(put).into()).await;
        assert_eq!(outcome, (vec![Err(Code::ValueTooLarge); 2], vec![1, 1, 2, 2]));
    }

    #[tokio::test]
    async fn a_group_that_may_have_been_executed_is_not_sent_again_in_parts() {
        let broken = Turn::Refuse(Code::Internal);
        let outcome = concurrently(&[broken], ["a", "b"].map(put).into()).await;
        assert_eq!(outcome, (vec![Err(Code::Internal); 2], vec![2]));
        for refusal in [Turn::Expired, Turn::Refuse(Code::InvalidArgument)] {
            let turns = [Turn::ExecuteThenUnknown, refusal];
            let outcome = concurrently(&turns, ["a", "b"].map(put).into()).await;
            assert_eq!(outcome, (vec![Err(Code::OutcomeUnknown); 2], vec![2, 2]));
        }
    }

    #[tokio::test]
    async fn a_put_that_is_given_up_before_its_group_leaves_is_not_sent() {
        let (client, node) = scripted_client(&[]).await;
        drop(join(&client, "a"));
        assert!(join(&client, "b").await.is_ok());
        drop(join(&client, "c"));
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(node.batch_sizes(), [1]);
    }

    #[tokio::test]
    async fn a_retry_does_not_execute_a_put_that_was_given_up_and_the_others_still_succeed() {
        // After the group and the probe comes the other put alone, or the group for its old response.
        let cases = [
            (Turn::Later, [2, 1, 1]),
            (Turn::Refuse(Code::OutcomeUnknown), [2, 1, 1]),
            (Turn::ExecuteThenUnknown, [2, 1, 2]),
        ];
        for (first_attempt, sizes) in cases {
            let (client, node) = scripted_client(&[first_attempt]).await;
            let _other_put = client.put_groups.in_flight.enter();
            // Its caller keeps the ticket while it waits. Otherwise the next write would wait for an orphan.
            let ticket = client.write_order.enqueue(&[put("a")]);
            let answer = client.join_group(&put("a").collection, (&put("a")).into(), &ticket);
            let given_up = (ticket, answer);
            let give_up_at_arrival = async {
                while node.batch_sizes().is_empty() {
                    tokio::task::yield_now().await;
                }
                drop(given_up);
            };
            let (answer, ()) = tokio::join!(client.write([put("b")]), give_up_at_arrival);
            assert_eq!((answer.unwrap().version, node.batch_sizes()), (1, sizes.to_vec()));
        }
    }

    #[tokio::test]
    async fn a_put_does_not_join_a_group_whose_runtime_is_gone() {
        let (client, _node) = scripted_client(&[]).await;
        let other = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let entered = other.enter();
        let lost = join(&client, "a");
        drop(entered);
        other.shutdown_background();
        assert!(join(&client, "b").await.is_ok());
        assert!(lost.await.is_err());
    }

    #[tokio::test]
    async fn a_pinned_client_has_its_own_groups() {
        let (client, _node) = scripted_client(&[]).await;
        let pinned = client.pinned(&client.endpoints()[0]).unwrap();
        assert!(!Arc::ptr_eq(&client.put_groups, &pinned.put_groups));
    }
}
