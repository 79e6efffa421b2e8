//! The holder's side of a lock: it renews the lock, and gives it up before the cluster does.
//!
//! Only an acknowledged renewal counts, and only from the time at which it was sent. [`LockTtl`]
//! shows why the lock then expires for the holder first. Guarded writes do not depend on any clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_api::types::{
    Code, CollectionName, Consistency, Failure, Index, LockName, LockTtl, Retry, Scope, Write,
};
use ratoon_api::v1;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::call::Kind;
use super::detached::detached;
use super::endpoints::Choice;
use super::{Client, rpc};

const RENEWALS_PER_TTL: u32 = 4;
/// The time in which the attempts of a renewal begin. It is short, because a long call would back off
/// for seconds between its attempts.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(4);
const RENEWAL_ATTEMPT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How often the holder compares its two clocks, because timers stop while the machine is
/// suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum backoff while waiting for a lock. Backing off matters, because each attempt to acquire
/// the lock is a Raft log entry.
const WAITING_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A lock that this process has acquired, from [`Client::lock`]. A task renews it until it is released or
/// dropped.
///
/// A process can be paused right after it has asked [`is_lost`](Lock::is_lost). So add [`guard`](Lock::guard)
/// to each batch that needs the lock, and pass [`fence`](Lock::fence) to other systems.
pub struct Lock {
    holder: Arc<Holder>,
    is_released: AtomicBool,
    runtime: Handle,
}

#[derive(Clone)]
struct Target {
    client: Client,
    name: LockName,
    ttl: LockTtl,
}

/// What a lock shares with its tasks.
struct Holder {
    target: Target,
    fence: Index,
    /// When the last successful request was sent.
    renewed: Mutex<Stopwatch>,
    lost: CancellationToken,
}

/// Measures elapsed time with both the monotonic clock and the wall clock, because the monotonic
/// clock stops while the machine is suspended.
#[derive(Clone, Copy)]
struct Stopwatch {
    monotonic: Instant,
    time_of_day: SystemTime,
}

impl Client {
    /// Acquires the lock `key`, waiting as long as another process holds it or the cluster is unavailable.
    ///
    /// A holder that cannot renew the lock for `ttl` plus 5 seconds considers it lost. After 5 more
    /// seconds, the cluster gives the lock to the next process. If this call is cancelled, the lock
    /// is released.
    ///
    /// # Errors
    ///
    /// [`Code::InvalidArgument`] if `ttl` is shorter than a second or longer than a day.
    pub async fn lock(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Lock, Failure> {
        let key = key.into();
        let began = Instant::now();
        loop {
            match self.try_lock(collection, key.clone(), ttl).await {
                Ok(Some(lock)) => return Ok(lock),
                Err(failure) if failure.retry == Retry::Never => return Err(failure),
                Ok(None) | Err(_) => {
                    sleep((began.elapsed() / 10).clamp(RETRY_PAUSE, WAITING_PAUSE_MAX)).await
                }
            }
        }
    }

    /// Like [`lock`](Client::lock), but returns `None` if another process holds the lock.
    pub async fn try_lock(
        &self,
        collection: &CollectionName,
        key: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Option<Lock>, Failure> {
        let target = Target {
            client: self.with_consistency(Consistency::Linearizable),
            name: LockName::new(collection.clone(), key.into())?,
            ttl: LockTtl::new(ttl)?,
        };
        detached(Lock::acquire(target)).await
    }

    /// The locks that are held in a collection or a namespace, with their holders.
    pub async fn list_locks(&self, scope: &Scope) -> Result<Vec<v1::Lock>, Failure> {
        let mut request = v1::ListLocksRequest {
            scope: scope.to_string(),
            cursor: Bytes::new(),
            consistency: Some(self.consistency.into()),
        };
        let mut locks = Vec::new();
        loop {
            let page = self.call(request.clone()).await?;
            locks.extend(page.locks);
            if page.cursor.is_empty() {
                return Ok(locks);
            }
            request.cursor = page.cursor;
        }
    }
}

impl Lock {
    /// The fencing token. Every later holder has a higher token.
    pub fn fence(&self) -> Index {
        self.holder.fence
    }

    /// A write that changes nothing, but makes its batch fail with [`Code::ConditionFailed`] once
    /// this lock was lost or released.
    pub fn guard(&self) -> Write {
        self.holder.target.name.guard(self.holder.fence)
    }

    /// Whether the lock was released, or a renewal was refused or came too late. It then stays true.
    ///
    /// If the lock expires, this becomes true before another process can acquire it. But the lock is
    /// free at once if an owner breaks it, its collection is dropped, or its client is disabled. This
    /// then stays false until the next renewal, usually for up to a quarter of the TTL. Meanwhile only
    /// [`guard`](Lock::guard) and [`fence`](Lock::fence) exclude this holder.
    pub fn is_lost(&self) -> bool {
        // After a pause of the process, the task that renews the lock may not have run yet.
        if self.holder.time_left().is_zero() {
            self.holder.lost.cancel();
        }
        self.holder.lost.is_cancelled()
    }

    /// Waits until [`is_lost`](Lock::is_lost).
    pub async fn lost(&self) {
        self.holder.lost.cancelled().await;
    }

    /// Releases the lock, so that the next process can acquire it immediately. Returns false if the
    /// lock was already lost or released. If this call is cancelled, or the lock is dropped, the
    /// release runs in the background.
    pub async fn release(&self) -> Result<bool, Failure> {
        if self.is_lost() {
            self.release_in_background();
            return Ok(false);
        }
        match self.give_up() {
            Some(holder) => detached(holder.release()).await,
            None => Ok(false),
        }
    }

    async fn acquire(target: Target) -> Result<Option<Lock>, Failure> {
        let sent = Stopwatch::start();
        let Some(fence) = target.acquire().await? else { return Ok(None) };
        let holder = Arc::new(Holder {
            target,
            fence,
            renewed: Mutex::new(sent),
            lost: CancellationToken::new(),
        });
        let lock = Lock {
            holder: holder.clone(),
            is_released: AtomicBool::new(false),
            runtime: Handle::current(),
        };
        // After slow retries, the response may describe a lock that has expired since.
        if sent.elapsed() > holder.target.ttl.get() {
            let renewed = holder.renew(&holder.target).await;
            if unless_refused(renewed)?.is_none() {
                return Ok(None);
            }
        }
        tokio::spawn(async move {
            let _lost_when_this_task_ends = holder.lost.clone().drop_guard();
            holder.lost.run_until_cancelled(holder.renew_until_lost()).await;
        });
        Ok(Some(lock))
    }

    /// Ends the renewals. Only the first caller gets the holder, and must release it.
    fn give_up(&self) -> Option<Arc<Holder>> {
        self.holder.lost.cancel();
        let was_released = self.is_released.swap(true, Ordering::Relaxed);
        if was_released { None } else { Some(self.holder.clone()) }
    }

    fn release_in_background(&self) {
        if let Some(holder) = self.give_up() {
            // If this fails, the lock expires.
            self.runtime.spawn(holder.release());
        }
    }
}

/// Names this process as `host:pid`, for whoever lists the locks.
fn this_process() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}:{}", host.trim(), std::process::id())
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.release_in_background();
    }
}

impl Target {
    /// Tries once to acquire the lock. Returns its fencing token, or `None` if it is held.
    async fn acquire(&self) -> Result<Option<Index>, Failure> {
        let request = v1::AcquireLockRequest {
            holder: this_process(),
            ..self.name.acquire_request(self.ttl)
        };
        let answer = self.client.call(request).await;
        unless_refused(answer.map(|answer| answer.fence))
    }
}

impl Holder {
    fn time_left(&self) -> Duration {
        self.target.ttl.held_for().saturating_sub(self.renewed.lock().elapsed())
    }

    async fn renew_until_lost(&self) {
        let expiry = async {
            while !self.time_left().is_zero() {
                sleep(self.time_left().min(CLOCK_CHECK_INTERVAL)).await;
            }
        };
        tokio::select! {
            () = expiry => {}
            () = self.renew_until_refused() => {}
        }
    }

    async fn renew_until_refused(&self) {
        let mut hasty = self.target.clone();
        hasty.client.options.timeout = RENEWAL_TIMEOUT;
        hasty.client.options.attempt_timeout = RENEWAL_ATTEMPT;
        let interval = self.target.ttl.get() / RENEWALS_PER_TTL;
        let mut pause = interval.saturating_sub(self.renewed.lock().elapsed());
        loop {
            sleep(pause).await;
            if self.time_left().is_zero() {
                return;
            }
            pause = match self.renew(&hasty).await {
                Ok(()) => interval,
                Err(failure) if failure.retry != Retry::Never => RETRY_PAUSE,
                Err(_) => return,
            };
        }
    }

    /// Renews the lock once, with the timeouts of `target`.
    async fn renew(&self, target: &Target) -> Result<(), Failure> {
        let sent = Stopwatch::start();
        let request = target.name.renew_request(self.fence);
        // A slow quorum may take longer than the timeout, and still be in time.
        let expires = std::time::Instant::now() + self.time_left();
        let times = target.client.usual_times(Kind::Session).prolonged_to(expires);
        let send = |choice: Choice, request| rpc::unary(choice.channel, request);
        target.client.call_within(Kind::Session, request, times, send).await?;

        *self.renewed.lock() = sent;
        Ok(())
    }

    /// Releases the lock, and returns whether it was still held. A release is a write in a session,
    /// so no cancelled write of the holder can follow it.
    async fn release(self: Arc<Self>) -> Result<bool, Failure> {
        let Target { client, name, .. } = &self.target;
        let request = name.release_request(self.fence);
        let released = client.call(request).await;
        Ok(unless_refused(released)?.is_some())
    }
}

impl Stopwatch {
    fn start() -> Stopwatch {
        Stopwatch { monotonic: Instant::now(), time_of_day: SystemTime::now() }
    }

    fn elapsed(&self) -> Duration {
        self.monotonic.elapsed().max(self.time_of_day.elapsed().unwrap_or_default())
    }
}

/// Turns a failed precondition into `None`, which means that the lock has another holder, or no
/// holder.
fn unless_refused<T>(answer: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(failure) if failure.code == Code::ConditionFailed => Ok(None),
        Err(failure) => Err(failure),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::tests::{Trust, users};

    #[tokio::test]
    async fn a_holder_gives_up_when_its_machine_wakes_from_a_long_suspension() {
        let hour = Duration::from_secs(3_600);
        let profile = Trust::new().profile(&["127.0.0.1:1".parse().unwrap()]);
        let target = Target {
            client: Client::connect(&profile).unwrap(),
            name: LockName::new(users(), "cron".into()).unwrap(),
            ttl: LockTtl::new(hour).unwrap(),
        };
        let renewed = Mutex::new(Stopwatch::start());
        let lost = CancellationToken::new();
        let holder = Holder { target, fence: 1, renewed, lost };
        let mut renewing = std::pin::pin!(holder.renew_until_lost());
        assert!(futures::poll!(&mut renewing).is_pending());
        holder.renewed.lock().time_of_day -= 2 * hour;
        tokio::time::timeout(Duration::from_secs(60), renewing).await.unwrap();
    }
}
