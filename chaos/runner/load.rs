//! The load: clients that put, get and delete records, with preconditions and in batches over
//! several keys. They use the product's client library, except for some puts, and record every
//! request and its result.
//!
//! Clients change to new keys every few seconds, so that the history of a key stays short enough to
//! check. They continue to read the old keys, because old writes must not be lost either. If the
//! client library reports an unknown outcome, the write may be applied at any later time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use ratoon_client::{Client, Profile, Written};
use ratoon_history::random::Random;
use ratoon_history::{Effect, History, Outcome};
use ratoon_model::types::{
    Action, Code, CollectionName, Condition, Failure, Index, Record, Retry, Write, WriteBatch,
};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::timeline::{Timeline, lock};
use super::unary::{self, UnaryClient};

/// Everything that the test clients write is in this namespace, separate from the user's data.
pub const NAMESPACE: &str = "ratoon-chaos";
pub const COLLECTION: &str = "ratoon-chaos/load";
const CLIENTS: usize = 6;
/// Number of keys that the clients write until they change to new keys.
const KEYS: u64 = 12;
/// After this time the clients change to new keys.
const EPOCH_US: u64 = 10_000_000;
/// Pause between two operations of a client. It bounds the size of the history.
const PAUSE: Duration = Duration::from_millis(15);
/// Timeout of an operation including all retries.
const TIMEOUT: Duration = Duration::from_secs(20);
const ATTEMPT: Duration = Duration::from_secs(3);
/// Number of clients with short timeouts, so that some writes have an unknown outcome.
const SHORT_TIMEOUT_CLIENTS: usize = 2;
/// Range of their timeouts.
const SHORT_TIMEOUT_MS: (u64, u64) = (500, 2_000);
/// The last clients share a connection, so that their requests travel on a multiplexed stream, and
/// their puts in batches.
const MULTIPLEXED_CLIENTS: usize = 3;
/// In every fifth round, the multiplexed clients each send a put without the library.
const ROUNDS_PER_UNARY_TURN: u64 = 5;
/// Pause in such puts after an unknown outcome. Too many unknown outcomes would make the history undecidable.
const UNARY_BACKOFF_US: u64 = 3_000_000;
/// After this many failed final reads, the load skips the remaining keys, because each read would
/// wait for its timeout.
const UNREAD_MAX: usize = 3;
const VALUE_BYTES_MAX: u64 = 256;

/// The version and value of each key at the end; None if it does not exist.
pub type FinalValues = BTreeMap<Vec<u8>, Option<(Index, Bytes)>>;

pub struct Load {
    recorder: Arc<Recorder>,
    stop: CancellationToken,
    tasks: Vec<AbortOnDropHandle<()>>,
}

/// Shared by all clients.
struct Recorder {
    timeline: Arc<Timeline>,
    history: Mutex<History>,
    acknowledged: AtomicU64,
    /// Responses that no client should get.
    unexpected: Mutex<Vec<String>>,
}

impl Load {
    /// Starts the clients. They begin with different endpoints of the profile.
    pub fn start(profile: &Profile, timeline: Arc<Timeline>, random: &mut Random) -> Result<Load> {
        let recorder = Arc::new(Recorder {
            timeline,
            history: Mutex::default(),
            acknowledged: AtomicU64::new(0),
            unexpected: Mutex::default(),
        });
        let stop = CancellationToken::new();
        let mut tasks = Vec::new();
        let options =
            ratoon_client::ClientOptions { writes_max: MULTIPLEXED_CLIENTS, ..long_timeout() };
        let multiplexed = Client::connect_with(profile, options)?;
        let unary = UnaryClient::connect(profile)?;
        for number in 0..CLIENTS {
            let mut profile = profile.clone();
            let endpoints = profile.endpoints.len().max(1);
            profile.endpoints.rotate_left(number % endpoints);
            let options = client_options(number, random);
            let client = match is_multiplexed(number) {
                true => multiplexed.clone(),
                false => Client::connect_with(&profile, options)?,
            };
            let client = LoadClient {
                number,
                client,
                unary: unary.clone(),
                unary_from_us: 0,
                collection: COLLECTION.parse()?,
                recorder: recorder.clone(),
                random: random.fork(),
                seen: BTreeMap::new(),
                values: 0,
            };
            let task = tokio::spawn(client.run(stop.clone()));
            tasks.push(AbortOnDropHandle::new(task));
        }
        Ok(Load { recorder, stop, tasks })
    }

    /// Tells the clients to complete their operations, and to begin no more.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    pub fn acknowledged(&self) -> u64 {
        self.recorder.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits for the operations in progress, then reads every key once more.
    pub async fn finish(mut self, client: &Client) -> LoadResult {
        self.stop.cancel();
        for task in self.tasks.drain(..) {
            if let Err(error) = task.await {
                lock(&self.recorder.unexpected).push(format!("a client ended early: {error}"));
            }
        }
        let collection: CollectionName = COLLECTION.parse().expect("the name is a valid constant");
        let keys: Vec<Vec<u8>> = keys_of(&lock(&self.recorder.history));
        let mut final_values = FinalValues::new();
        let mut unread = Vec::new();
        for key in keys {
            if unread.len() >= UNREAD_MAX {
                unread.push("the cluster does not answer; the other keys were not read".to_owned());
                break;
            }
            let called_us = self.recorder.timeline.now_us();
            let found = client.get(&collection, key.clone()).await;
            let mut history = lock(&self.recorder.history);
            let id = history.begin(called_us, Effect::Get(key.clone()));
            let (outcome, _) = read_outcome(&found);
            history.end(id, self.recorder.timeline.now_us(), outcome);
            match found {
                Ok(found) => {
                    final_values.insert(key, found.map(|record| (record.version, record.value)));
                }
                Err(failure) => {
                    unread.push(format!("{}: {failure}", String::from_utf8_lossy(&key)));
                }
            }
        }
        let history = std::mem::take(&mut *lock(&self.recorder.history));
        let mut unexpected = std::mem::take(&mut *lock(&self.recorder.unexpected));
        if !unary::has_succeeded(&history) {
            unexpected.push("no put without the client library has succeeded".to_owned());
        }
        LoadResult { history, final_values, unexpected, unread }
    }
}

pub struct LoadResult {
    pub history: History,
    /// Every key of the history that could be read.
    pub final_values: FinalValues,
    /// Responses that no client should get.
    pub unexpected: Vec<String>,
    /// Keys that could not be read at the end, each with the reason.
    pub unread: Vec<String>,
}

fn is_multiplexed(number: usize) -> bool {
    number >= CLIENTS - MULTIPLEXED_CLIENTS
}

/// Returns the options of a client. The first clients have short timeouts.
fn client_options(number: usize, random: &mut Random) -> ratoon_client::ClientOptions {
    match number {
        0..SHORT_TIMEOUT_CLIENTS => {
            let timeout =
                Duration::from_millis(random.between(SHORT_TIMEOUT_MS.0, SHORT_TIMEOUT_MS.1));
            ratoon_client::ClientOptions {
                timeout,
                attempt_timeout: ATTEMPT.min(timeout),
                ..long_timeout()
            }
        }
        _ => long_timeout(),
    }
}

pub fn long_timeout() -> ratoon_client::ClientOptions {
    ratoon_client::ClientOptions {
        timeout: TIMEOUT,
        attempt_timeout: ATTEMPT,
        outage_timeout: TIMEOUT,
        writes_max: 1,
        ..ratoon_client::ClientOptions::default()
    }
}

fn keys_of(history: &History) -> Vec<Vec<u8>> {
    let mut keys = std::collections::BTreeSet::new();
    for operation in &history.operations {
        match &operation.effect {
            Effect::Get(key) => {
                keys.insert(key.clone());
            }
            Effect::Write(batch) => {
                keys.extend(batch.writes.iter().map(|write| write.key.to_vec()));
            }
        }
    }
    keys.into_iter().collect()
}

struct LoadClient {
    number: usize,
    client: Client,
    unary: UnaryClient,
    /// The end of this client's backoff for puts without the library.
    unary_from_us: u64,
    collection: CollectionName,
    recorder: Arc<Recorder>,
    random: Random,
    /// The last known version of each current key; 0: it does not exist.
    seen: BTreeMap<Vec<u8>, Index>,
    values: u64,
}

impl LoadClient {
    /// Runs until `stop`. The current operation is always completed.
    async fn run(mut self, stop: CancellationToken) {
        let mut epoch = 0;
        while !stop.is_cancelled() {
            let now = self.recorder.timeline.now_us() / EPOCH_US;
            if now != epoch {
                epoch = now;
                self.seen.clear();
            }
            self.run_operation(epoch).await;
            tokio::select! {
                () = tokio::time::sleep(self.pause()) => {}
                () = stop.cancelled() => {}
            }
        }
    }

    /// Returns the pause before the next operation. Multiplexed clients wake up together, because
    /// only simultaneous puts form a group.
    fn pause(&self) -> Duration {
        let since_round_us = self.recorder.timeline.now_us() % PAUSE.as_micros() as u64;
        match is_multiplexed(self.number) {
            true => PAUSE - Duration::from_micros(since_round_us),
            false => PAUSE,
        }
    }

    async fn run_operation(&mut self, epoch: u64) {
        let number = self.random.below(KEYS);
        if let Some(turn) = self.unary_turn() {
            return self.put_unary(turn, key(epoch, number).into()).await;
        }
        match self.random.below(100) {
            0..35 => self.get(key(epoch, number)).await,
            35..45 => {
                let past = self.random.below(epoch + 1);
                self.get(key(past, number)).await;
            }
            45..95 => self.write(epoch, 1).await,
            _ => {
                let count = self.random.between(2, 4);
                self.write(epoch, count).await;
            }
        }
    }

    /// Returns the turn for a put without the client library; `None` if the next operation uses the
    /// library.
    fn unary_turn(&self) -> Option<u64> {
        let now_us = self.recorder.timeline.now_us();
        let round = now_us / PAUSE.as_micros() as u64;
        let takes_part = is_multiplexed(self.number) && now_us >= self.unary_from_us;
        (takes_part && round.is_multiple_of(ROUNDS_PER_UNARY_TURN))
            .then_some(round / ROUNDS_PER_UNARY_TURN)
    }

    async fn put_unary(&mut self, turn: u64, key: Bytes) {
        let value = self.new_value();
        let write = Write::new(&self.collection, key.clone(), Action::put(value.clone(), ""));
        let id = self.begin(Effect::Write(WriteBatch { writes: vec![write] }));
        let outcome = self.unary.put(turn, &self.collection, key, value).await;
        match outcome {
            Outcome::Applied(..) => {
                self.recorder.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Outcome::Unknown => {
                self.unary_from_us = self.recorder.timeline.now_us() + UNARY_BACKOFF_US
            }
            _ => {}
        }
        self.end(id, outcome);
    }

    async fn get(&mut self, key: Vec<u8>) {
        let id = self.begin(Effect::Get(key.clone()));
        let answer = self.client.get(&self.collection, key.clone()).await;
        let (outcome, version) = read_outcome(&answer);
        if let Some(version) = version {
            self.seen.insert(key, version);
        }
        self.end(id, outcome);
    }

    async fn write(&mut self, epoch: u64, count: u64) {
        let mut keys: Vec<Vec<u8>> =
            (0..count).map(|_| key(epoch, self.random.below(KEYS))).collect();
        keys.sort();
        keys.dedup();
        let writes = keys.into_iter().map(|key| self.draw_write(key)).collect();
        let batch = WriteBatch { writes };
        let id = self.begin(Effect::Write(batch.clone()));
        let answer = self.client.write(batch.clone()).await;
        if let Ok(written) = &answer {
            self.recorder.acknowledged.fetch_add(1, Ordering::Relaxed);
            for write in &batch.writes {
                let deleted = matches!(write.action, Action::Delete);
                let version = if deleted { 0 } else { written.version };
                self.seen.insert(write.key.to_vec(), version);
            }
        }
        self.end(id, write_outcome(answer));
    }

    fn draw_write(&mut self, key: Vec<u8>) -> Write {
        let condition = match self.random.below(10) {
            0..3 => match self.seen.get(&key) {
                Some(0) => Condition::Absent,
                Some(version) => Condition::Version(*version),
                None => Condition::Always,
            },
            _ => Condition::Always,
        };
        let action = match self.random.below(10) {
            0 => Action::Delete,
            _ => Action::put(self.new_value(), ""),
        };
        Write { collection: self.collection.clone(), key: key.into(), condition, action }
    }

    /// Returns a new value. Every value is unique, so that a read identifies the write.
    fn new_value(&mut self) -> Bytes {
        self.values += 1;
        let mut value = format!("{}.{}.", self.number, self.values).into_bytes();
        let bytes = self.random.magnitude(8, VALUE_BYTES_MAX) as usize;
        value.resize(bytes.max(value.len()), b'v');
        value.into()
    }

    fn begin(&self, effect: Effect) -> usize {
        let mut history = lock(&self.recorder.history);
        // The time is taken under the lock, so that the history is sorted by the time of the calls.
        history.begin(self.recorder.timeline.now_us(), effect)
    }

    fn end(&self, id: usize, outcome: Outcome) {
        let mut history = lock(&self.recorder.history);
        if let Outcome::Broken(what) = &outcome {
            let message = format!("{:?} was answered with {what}", history.effect(id));
            lock(&self.recorder.unexpected).push(message);
        }
        history.end(id, self.recorder.timeline.now_us(), outcome);
    }
}

fn key(epoch: u64, number: u64) -> Vec<u8> {
    format!("{epoch:06}/{number:02}").into_bytes()
}

/// The outcome of a read, and the version if it is known.
fn read_outcome(answer: &Result<Option<Record>, Failure>) -> (Outcome, Option<Index>) {
    match answer {
        Ok(None) => (Outcome::Read(0, None), Some(0)),
        Ok(Some(record)) => {
            let seen = Some((record.version, record.value.clone()));
            (Outcome::Read(record.version, seen), Some(record.version))
        }
        Err(failure) if failure.retry == Retry::Never => {
            (Outcome::Broken(failure.to_string()), None)
        }
        // A read changes nothing, so it does not matter whether it was executed.
        Err(_) => (Outcome::NotDone, None),
    }
}

pub(super) fn write_outcome(answer: Result<Written, Failure>) -> Outcome {
    match answer {
        Ok(written) => Outcome::Applied(written.version, written.existed),
        Err(failure) if failure.code == Code::ConditionFailed => Outcome::ConditionFailed,
        Err(failure) => match failure.retry {
            Retry::Never => Outcome::Broken(failure.to_string()),
            Retry::Later => Outcome::NotDone,
            Retry::Unknown => Outcome::Unknown,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_clients_have_short_timeouts() {
        let mut random = Random::new(5);
        let timeouts: Vec<Duration> =
            (0..CLIENTS).map(|number| client_options(number, &mut random).timeout).collect();
        let short =
            Duration::from_millis(SHORT_TIMEOUT_MS.0)..=Duration::from_millis(SHORT_TIMEOUT_MS.1);
        assert!(
            timeouts[..SHORT_TIMEOUT_CLIENTS].iter().all(|it| short.contains(it)),
            "{timeouts:?}"
        );
        assert!(timeouts[SHORT_TIMEOUT_CLIENTS..].iter().all(|it| *it == TIMEOUT));
        const { assert!(SHORT_TIMEOUT_CLIENTS < CLIENTS) };
    }

    #[test]
    fn each_result_becomes_the_matching_outcome() {
        let failed = |code| write_outcome(Err(Failure::new(code, "")));
        assert_eq!(failed(Code::ConditionFailed), Outcome::ConditionFailed);
        assert_eq!(failed(Code::Unavailable), Outcome::NotDone);
        assert_eq!(failed(Code::OutcomeUnknown), Outcome::Unknown);
        assert!(matches!(failed(Code::KeyEmpty), Outcome::Broken(_)));
        let written = Written { version: 9, existed: vec![true], sums: Vec::new() };
        let existed = vec![true];
        assert_eq!(write_outcome(Ok(written)), Outcome::Applied(9, existed));
        assert_eq!(read_outcome(&Ok(None)), (Outcome::Read(0, None), Some(0)));
        let lost = read_outcome(&Err(Failure::new(Code::Unavailable, "")));
        assert_eq!(lost, (Outcome::NotDone, None));
    }
}
