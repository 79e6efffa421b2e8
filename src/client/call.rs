//! One call with all its attempts: chooses the endpoint, and decides whether and when to retry.
//!
//! Reads may always be retried, and so may writes in a session, because the cluster deduplicates
//! them. Other requests are retried only if they were certainly not executed.
//!
//! Slow is not down: a write stays at its node for as long as that node reports that it is ready.
//! The node answers by itself when the cluster makes no progress.

use std::any::Any;
use std::collections::BTreeMap;
use std::error::Error;
use std::future::Future;
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use ratoon_api::retry;
use ratoon_api::types::{Code, Failure, Retry, causes};
use tokio::time::{sleep, sleep_until, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{ConnectError, Request, Status};

use super::Client;
use super::endpoints::Choice;
use super::rpc::{self, Method, Sending};
use super::verifier::OTHER_AUTHORITY;
use crate::status::{DATA_AGE_HEADER, RENEW_HEADER, failure_in_status};

const CHECK_ENDPOINT: &str = "check that the cluster runs and that the endpoint is right";

/// Upper bound on the time before the deadline in which no attempt starts; see
/// `Times::permit_another`.
const DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(300);

/// A call that takes longer than this reports what it waits for.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// A long call that keeps failing immediately is retried for at most this time.
const LONG_REPEATS_MAX: Duration = Duration::from_secs(300);

/// The response of any method. The retry loops do not know its type, so that they are compiled only
/// once.
pub(super) struct AnyAnswer(Box<dyn Any + Send>);

impl AnyAnswer {
    pub(super) fn of<'a, Answer: Send + 'static>(
        sending: Sending<'a, Answer>,
    ) -> Sending<'a, AnyAnswer> {
        Box::pin(async { Ok(sending.await?.map(|answer| AnyAnswer(Box::new(answer)))) })
    }

    pub(super) fn downcast<Answer: 'static>(self) -> Answer {
        *self.0.downcast().expect("a call returns the answer of one of its own attempts")
    }
}

/// Starts one attempt: puts the message into the prepared request, and sends it to the chosen endpoint.
type StartAttempt<'a> = dyn Fn(Choice, Request<()>) -> Sending<'a, AnyAnswer> + Sync + 'a;

/// The failure for a response with a missing field.
pub(super) fn missing(what: &str) -> Failure {
    Failure::new(Code::Internal, format!("the node's answer has no {what}"))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Read,
    /// A write that may be retried, because it has a session or is idempotent.
    Session,
    /// Prepares a write. It waits like a write, but fails like a read, because its effect is harmless.
    Preparation,
    /// A write without a session. It is retried only if the last attempt was certainly not
    /// executed.
    Once,
}

/// A failed attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Attempt {
    failure: Failure,
    may_have_run: bool,
    try_next: bool,
    source: Source,
}

/// Where the failure of an attempt comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    Node,
    /// Nothing listens at the endpoint.
    Refused,
    /// The endpoint has the name of the cluster, but another certificate authority.
    Untrusted,
    /// Another failure to send the request or to receive its response.
    Transport,
    /// This client stopped waiting.
    Timeout,
}

/// Why a call has failed so far: the last failure at each endpoint, by its position.
#[derive(Default)]
struct Troubles(BTreeMap<usize, Trouble>);

struct Trouble {
    /// Number of the attempt.
    attempt: u32,
    source: Source,
    failure: Failure,
}

impl Troubles {
    fn add(&mut self, position: usize, number: u32, attempt: &Attempt) {
        // An error response from an endpoint explains more than a later timeout there.
        if attempt.source != Source::Timeout || !self.0.contains_key(&position) {
            let source = attempt.source;
            let failure = attempt.failure.clone();
            self.0.insert(position, Trouble { attempt: number, source, failure });
        }
    }

    fn answers(&self) -> impl Iterator<Item = &Trouble> {
        self.0.values().filter(|trouble| trouble.source == Source::Node)
    }

    fn are_refused(&self) -> bool {
        self.0.values().all(|trouble| trouble.source == Source::Refused)
    }

    /// Whether the cluster is down, according to all `endpoints`: a majority of the voters is
    /// unreachable, or nothing listens anywhere.
    fn is_outage(&self, endpoints: usize) -> bool {
        let mut answers = self.answers().peekable();
        self.0.len() >= endpoints
            && match answers.peek() {
                Some(_) => answers.all(|answer| answer.failure.code == Code::NoQuorum),
                None => self.are_refused(),
            }
    }

    /// The most informative failure: quorum loss, or else the last response of a node, or else what
    /// happened at each endpoint.
    fn explain(&self) -> Failure {
        let weight = |trouble: &&Trouble| (trouble.failure.code == Code::NoQuorum, trouble.attempt);
        if let Some(answer) = self.answers().max_by_key(weight) {
            return answer.failure.clone();
        }
        let messages: Vec<&str> =
            self.0.values().map(|trouble| trouble.failure.message.as_str()).collect();
        let message = match messages[..] {
            [only] => only.to_owned(),
            _ => format!("no node answers: {}", messages.join("; ")),
        };
        let hint = if self.are_refused() {
            "start the node with `ratoon start`, or name another one with --endpoint"
        } else if self.0.values().any(|trouble| trouble.source == Source::Untrusted) {
            "either the node has not applied the last `ratoon cluster ca rotate` yet, or the profile has \
                 missed more than 6 rotations or trusts a rival takeover: then copy ca_pem from a profile that works"
        } else {
            CHECK_ENDPOINT
        };
        Failure::new(Code::Unavailable, message).hint(hint)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    /// No attempt starts after this time.
    repeats_end: Instant,
    /// The deadline of all attempts.
    end: Instant,
    /// Timeout of one attempt. For a write, it counts from the node's last sign of readiness.
    attempt_max: Duration,
    /// Whether each endpoint gets only one attempt.
    is_one_round: bool,
}

impl Times {
    /// Timeouts for a slow call: attempts start only within `repeats`, but may take up to
    /// `attempt_max`.
    pub(super) fn slow(repeats: Duration, attempt_max: Duration) -> Self {
        let now = Instant::now();
        Times {
            repeats_end: now + repeats,
            end: now + attempt_max,
            attempt_max,
            is_one_round: false,
        }
    }

    pub(super) fn until(end: Instant, attempt_max: Duration) -> Self {
        Times { repeats_end: end, end, attempt_max, is_one_round: false }
    }

    /// Lets an attempt that is still waiting go on until `end`.
    pub(super) fn prolonged_to(self, end: Instant) -> Self {
        Times { end: self.end.max(end), ..self }
    }

    pub(super) fn once_at_each_endpoint(self) -> Self {
        Times { is_one_round: true, ..self }
    }

    /// Whether there is time for another attempt after `pause`.
    ///
    /// An attempt that the deadline cuts short would turn a certain failure into an unknown
    /// outcome. So no attempt starts in the last tenth of the timeout, or in its last
    /// `DEADLINE_MARGIN_MAX` if that is shorter.
    fn permit_another(
        &self,
        began: Instant,
        attempts: u32,
        endpoints: usize,
        pause: Duration,
    ) -> bool {
        let margin = (self.end.saturating_duration_since(began) / 10).min(DEADLINE_MARGIN_MAX);
        let left =
            |end: Instant| end.min(self.end - margin).saturating_duration_since(Instant::now());
        if self.is_one_round {
            // The next round starts at the same endpoint, so a slow endpoint must not use up this
            // round.
            (attempts as usize) < endpoints && left(self.end) > pause
        } else {
            left(self.repeats_end) > pause
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Failed {
    pub(super) failure: Failure,
    /// Whether an attempt before the last one may have been executed.
    pub(super) earlier_may_have_run: bool,
}

impl Client {
    /// Retries a call until it succeeds, fails permanently, or times out.
    pub(super) async fn call_as<Message: Clone + Sync, Answer: Send + 'static>(
        &self,
        kind: Kind,
        message: Message,
        method: Method<Message, Answer>,
    ) -> Result<Answer, Failure> {
        self.call_within(kind, message, self.usual_times(kind), |choice, request| {
            method(choice.channel, request)
        })
        .await
    }

    /// The timeouts of a call that begins now.
    pub(super) fn usual_times(&self, kind: Kind) -> Times {
        Times::until(Instant::now() + self.options.timeout, self.attempt_max(kind))
    }

    /// Timeout of one attempt. If the request can be retried, there must be time to try every
    /// endpoint.
    pub(super) fn attempt_max(&self, kind: Kind) -> Duration {
        let limit = self.options.attempt_timeout;
        let endpoints = u32::try_from(self.endpoints.count()).unwrap_or(u32::MAX);
        match kind {
            Kind::Once => limit,
            Kind::Read | Kind::Session | Kind::Preparation => {
                limit.min(self.options.timeout / endpoints)
            }
        }
    }

    /// The timeouts of a long call: one attempt may take the whole timeout, but no attempt starts
    /// after `LONG_REPEATS_MAX`.
    pub(super) fn long_times(&self) -> Times {
        Times::slow(self.options.timeout.min(LONG_REPEATS_MAX), self.options.timeout)
    }

    /// Like `call_as`, with these timeouts, and with any way to send an attempt.
    pub(super) async fn call_within<'a, Message: Clone + Sync, Answer: Send + 'static>(
        &self,
        kind: Kind,
        message: Message,
        times: Times,
        send: impl Fn(Choice, Request<Message>) -> Sending<'a, Answer> + Sync,
    ) -> Result<Answer, Failure> {
        let start = |choice, request: Request<()>| {
            AnyAnswer::of(send(choice, request.map(|()| message.clone())))
        };
        match self.retry(kind, times, &start, &mut false).await {
            Ok(answer) => Ok(answer.downcast()),
            Err(failed) => Err(failed.failure),
        }
    }

    /// Runs the attempts of a call. At every await, and at the end, `is_in_doubt` tells whether an
    /// attempt lacks a definite response.
    ///
    /// Boxed, because the body of an `async fn` is compiled again in every crate that awaits it.
    pub(super) fn retry<'a>(
        &'a self,
        kind: Kind,
        times: Times,
        start: &'a StartAttempt<'a>,
        is_in_doubt: &'a mut bool,
    ) -> BoxFuture<'a, Result<AnyAnswer, Failed>> {
        Box::pin(self.run_attempts(kind, times, start, is_in_doubt))
    }

    async fn run_attempts(
        &self,
        kind: Kind,
        times: Times,
        start: &StartAttempt<'_>,
        is_in_doubt: &mut bool,
    ) -> Result<AnyAnswer, Failed> {
        let began = Instant::now();
        let mut attempts = 0u32;
        let mut timeouts = 0;
        // Consecutive endpoints that belong to another cluster.
        let mut foreign = 0;
        let mut may_have_run = false;
        let mut troubles = Troubles::default();

        loop {
            let endpoints = self.endpoints.count();
            let choice = self
                .endpoints
                .choose()
                .map_err(|failure| Failed { failure, earlier_may_have_run: may_have_run })?;

            let left = times.end.saturating_duration_since(Instant::now());
            // A large value on a slow connection needs more time, once every endpoint has been too slow.
            let limit =
                left.min(times.attempt_max.saturating_mul(1 + 3 * (timeouts / endpoints) as u32));
            let sent = Instant::now();
            let end = if kind == Kind::Read { sent + limit } else { times.end };
            let mut request = Request::new(());
            request.set_timeout(end.saturating_duration_since(sent));

            *is_in_doubt = true;
            let answer = await_answer(start(choice.clone(), request), &choice, limit, end);
            let answer = match attempts {
                0 if self.on_wait.is_some() => self.report_silence(&choice, answer).await,
                _ => answer.await,
            };

            let attempt = match answer {
                Some(Ok(response)) => {
                    if kind != Kind::Read {
                        self.sessions.note_latency(sent.elapsed());
                    }
                    *is_in_doubt = may_have_run;
                    self.take_headers(&choice, response.metadata()).await;
                    return Ok(response.into_inner());
                }
                Some(Err(status)) => match classify(kind, &choice, &status) {
                    refused if refused.failure.code == Code::CertificateOutdated => {
                        Box::pin(self.renew_after(refused, &choice, limit)).await
                    }
                    attempt => attempt,
                },
                None => timed_out(kind, &choice, sent.elapsed()),
            };

            if attempt.try_next {
                self.endpoints.failed(choice.position);
            }
            attempts += 1;
            if sent.elapsed() >= limit && attempt.source != Source::Node {
                timeouts += 1;
            }

            let earlier_may_have_run = may_have_run;
            may_have_run |= attempt.may_have_run;
            *is_in_doubt = may_have_run;

            let is_foreign = attempt.try_next && attempt.failure.retry == Retry::Never;
            foreign = if is_foreign { foreign + 1 } else { 0 };
            let may_go_on =
                if is_foreign { foreign < endpoints } else { may_repeat(kind, &attempt.failure) };
            if !may_go_on {
                let failure = final_failure(kind, attempt.failure, earlier_may_have_run);
                return Err(Failed { failure, earlier_may_have_run });
            }

            troubles.add(choice.position, attempts, &attempt);
            let pause = retry::pause(attempts, endpoints, rand::random());
            // An overloaded cluster would execute a late attempt after its caller has given up.
            let needed = match attempt.failure.code {
                Code::Overloaded if kind != Kind::Read => self.time_for_write(sent.elapsed()),
                _ => Duration::ZERO,
            };

            let is_outage = troubles.is_outage(endpoints);
            let is_over = is_outage && began.elapsed() + pause >= self.options.outage_timeout;
            if !is_over && times.permit_another(began, attempts, endpoints, pause + needed) {
                if is_outage || began.elapsed() >= SILENCE_MAX {
                    self.report(&troubles.explain().message);
                }
                sleep(pause).await;
                // On a busy machine, the pause may have taken much longer.
                if times.permit_another(began, attempts, endpoints, Duration::ZERO) {
                    continue;
                }
            }

            let failure = final_failure(kind, troubles.explain(), may_have_run);
            return Err(Failed { failure, earlier_may_have_run });
        }
    }

    /// The time to allow for a write, if the last one has spent `queued` in a node's queue. Half of
    /// the timeout at most, so that one slow write cannot keep all later ones from being sent.
    pub(super) fn time_for_write(&self, queued: Duration) -> Duration {
        let expected = queued.max(self.sessions.latency());
        (expected + expected / 2).min(self.options.timeout / 2)
    }

    /// Renews the certificate that a node has refused, so that the attempt can be retried.
    async fn renew_after(&self, refused: Attempt, choice: &Choice, limit: Duration) -> Attempt {
        let attempt = match tokio::time::timeout(limit, self.renew_refused(choice)).await {
            Ok(Ok(())) => {
                Attempt { failure: Failure { retry: Retry::Later, ..refused.failure }, ..refused }
            }
            Ok(Err(status)) => classify(Kind::Read, choice, &status),
            Err(_) => timed_out(Kind::Read, choice, limit),
        };
        Attempt { may_have_run: false, ..attempt }
    }

    /// Waits for the response to a first attempt, and reports if it takes long.
    async fn report_silence<T>(&self, choice: &Choice, answer: impl Future<Output = T>) -> T {
        let mut answer = std::pin::pin!(answer);
        tokio::select! {
            answer = &mut answer => return answer,
            () = sleep(SILENCE_MAX) => {}
        }
        // The node that was called may be healthy, and wait for others.
        self.report(&format!("no result from the cluster yet (asked through {})", choice.address));
        answer.await
    }

    pub(super) fn report(&self, reason: &str) {
        if let Some(report) = &self.on_wait {
            report(reason);
        }
    }
}

impl Client {
    /// Processes the headers that a node sends with every response.
    async fn take_headers(&self, choice: &Choice, headers: &MetadataMap) {
        self.note_data_age(headers);
        self.follow_cluster(choice, headers).await;
        if headers.contains_key(RENEW_HEADER) {
            Box::pin(self.renew_advised(choice)).await;
        }
    }

    fn note_data_age(&self, metadata: &MetadataMap) {
        let age_ms =
            metadata.get(DATA_AGE_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        if let Some(age_ms) = age_ms {
            self.data_age_ms.store(age_ms, Ordering::Relaxed);
        }
    }
}

/// The failure returned to the caller. If an attempt may have been executed, the failure of a later
/// attempt must not suggest that nothing was executed.
fn final_failure(kind: Kind, failure: Failure, may_have_run: bool) -> Failure {
    let of_last_attempt = failure.retry == Retry::Later
        || matches!(
            failure.code,
            Code::WrongCluster | Code::Unauthenticated | Code::PermissionDenied
        );
    if matches!(kind, Kind::Session | Kind::Once) && may_have_run && of_last_attempt {
        return unknown(format!("the request may have been executed: {}", failure.message));
    }
    failure
}

pub(super) fn unknown(message: String) -> Failure {
    Failure::new(Code::OutcomeUnknown, message)
        .hint("read the affected keys before sending the request again")
}

fn may_repeat(kind: Kind, failure: &Failure) -> bool {
    match failure.retry {
        Retry::Never => false,
        // These need an operator, or take minutes to resolve: report them now.
        Retry::Later => !matches!(failure.code, Code::DiskFull | Code::NotCaughtUp),
        Retry::Unknown => kind != Kind::Once,
    }
}

/// Waits for the response to an attempt until `end`, but for at most `limit` after the node has last
/// reported that it is ready.
async fn await_answer<T>(
    answer: impl Future<Output = T>,
    choice: &Choice,
    limit: Duration,
    end: Instant,
) -> Option<T> {
    let probing = async {
        let mut due = Instant::now() + limit;
        while due < end {
            sleep(limit / 2).await;
            let probe = timeout_at(due.into(), rpc::is_serving(choice.channel.clone()));
            if probe.await != Ok(true) {
                break;
            }
            due = Instant::now() + limit;
        }
        sleep_until(due.min(end).into()).await;
    };

    tokio::select! {
        biased;
        answer = answer => Some(answer),
        () = probing => None,
    }
}

fn timed_out(kind: Kind, choice: &Choice, limit: Duration) -> Attempt {
    let message = format!("{} did not answer within {limit:.1?}", choice.address);
    Attempt { source: Source::Timeout, ..lost(kind, message) }
}

/// An attempt whose request has not reached the node.
fn undelivered(failure: Failure) -> Attempt {
    Attempt { failure, may_have_run: false, try_next: true, source: Source::Transport }
}

/// An attempt that got no response from the node.
fn lost(kind: Kind, message: String) -> Attempt {
    let failure = unanswered(kind, message);
    Attempt { failure, may_have_run: true, try_next: true, source: Source::Transport }
}

/// The failure of a request that may have been executed.
fn unanswered(kind: Kind, message: String) -> Failure {
    match kind {
        Kind::Read | Kind::Preparation => {
            Failure::new(Code::Unavailable, message).hint(CHECK_ENDPOINT)
        }
        Kind::Session | Kind::Once => unknown(message),
    }
}

/// The failure sent by the node, or one for an error of the transport.
fn classify(kind: Kind, choice: &Choice, status: &Status) -> Attempt {
    let Some(failure) = failure_in_status(status) else {
        return classify_transport(kind, choice, status);
    };
    let try_next = match failure.code {
        // Another node would only pass a write to the same leader, perhaps over the slow link.
        Code::Overloaded => kind == Kind::Read,
        Code::Unavailable
        | Code::NotReady
        | Code::NoQuorum
        | Code::ShuttingDown
        | Code::OutcomeUnknown => true,
        _ => false,
    };
    let may_have_run = failure.retry == Retry::Unknown;
    Attempt { failure, may_have_run, try_next, source: Source::Node }
}

fn classify_transport(kind: Kind, choice: &Choice, status: &Status) -> Attempt {
    let text = match status.source() {
        Some(cause) => causes(cause),
        None => status.message().to_owned(),
    };
    let message = format!("{}: {text}", choice.address);
    let definite = |code: Code, hint: &str| Attempt {
        failure: Failure::new(code, message.clone()).hint(hint),
        may_have_run: false,
        try_next: false,
        source: Source::Transport,
    };

    if text.contains(OTHER_AUTHORITY) {
        let failure =
            Failure::new(Code::Unavailable, format!("{}: {OTHER_AUTHORITY}", choice.address));
        return Attempt { source: Source::Untrusted, ..undelivered(failure) };
    }
    if let Some(attempt) = refused_by_tls(&message) {
        return attempt;
    }

    match status.code() {
        tonic::Code::Unimplemented => definite(
            Code::InvalidArgument,
            "the node has no such method: it may be older than this client",
        ),
        tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => definite(
            Code::Unauthenticated,
            "use a profile with a client certificate of this cluster",
        ),
        // The response was too large to receive, so the request was executed.
        tonic::Code::OutOfRange => definite(Code::Internal, "request less data per call"),
        _ if is_refused(status) => {
            let message = format!("nothing listens at {}", choice.address);
            let attempt = undelivered(Failure::new(Code::Unavailable, message));
            Attempt { source: Source::Refused, ..attempt }
        }
        _ if has_cause::<ConnectError>(status, |_| true) => {
            // There was no connection, so the request was never sent.
            let failure = Failure::new(Code::Unavailable, message).hint(CHECK_ENDPOINT);
            undelivered(failure)
        }
        _ => lost(kind, message),
    }
}

/// Certificate errors, which the transport reports only as text. A retry at the same endpoint does
/// not help, but another endpoint may belong to the right cluster.
fn refused_by_tls(message: &str) -> Option<Attempt> {
    let (code, hint) = if message.contains("invalid peer certificate") {
        (
            Code::WrongCluster,
            "the endpoint is not a node of the profile's cluster; a cluster that was restored without --take-over needs new profiles",
        )
    } else if message.contains("received fatal alert")
        && (message.contains("Certificate") || message.contains("UnknownCA"))
    {
        (Code::Unauthenticated, "use a profile with a valid client certificate of this cluster")
    } else {
        return None;
    };
    let failure = Failure::new(code, message).hint(hint);
    let try_next = code == Code::WrongCluster;
    Some(Attempt { try_next, ..undelivered(failure) })
}

fn is_refused(status: &Status) -> bool {
    has_cause(status, |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Whether one of the causes is an `E` that `fits`.
fn has_cause<E: Error + 'static>(status: &Status, fits: impl Fn(&E) -> bool) -> bool {
    let mut cause: Option<&(dyn Error + 'static)> = status.source();
    while let Some(error) = cause {
        if error.downcast_ref::<E>().is_some_and(&fits) {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_request_with_an_unknown_outcome_is_repeated_only_if_it_is_idempotent() {
        let unknown = Failure::new(Code::OutcomeUnknown, "");
        assert!(may_repeat(Kind::Read, &unknown));
        assert!(may_repeat(Kind::Session, &unknown));
        assert!(!may_repeat(Kind::Once, &unknown));
        for kind in [Kind::Read, Kind::Session, Kind::Once] {
            assert!(may_repeat(kind, &Failure::new(Code::Unavailable, "")));
            assert!(!may_repeat(kind, &Failure::new(Code::KeyEmpty, "")));
            assert!(!may_repeat(kind, &Failure::new(Code::DiskFull, "")));
        }
    }

    #[test]
    fn a_retryable_failure_becomes_unknown_once_an_attempt_may_have_run() {
        let later = Failure::new(Code::Unavailable, "no leader");
        assert_eq!(final_failure(Kind::Session, later.clone(), true).code, Code::OutcomeUnknown);
        assert_eq!(final_failure(Kind::Session, later.clone(), false), later);
        assert_eq!(final_failure(Kind::Read, later.clone(), true), later);
        let mismatch = Failure::new(Code::WrongCluster, "");
        assert_eq!(final_failure(Kind::Session, mismatch, true).code, Code::OutcomeUnknown);
        let definite = Failure::new(Code::ConditionFailed, "");
        assert_eq!(final_failure(Kind::Session, definite.clone(), true), definite);
    }

    /// The troubles of a call to two endpoints.
    fn troubles(of_endpoints: [&Attempt; 2]) -> Troubles {
        let mut troubles = Troubles::default();
        for (position, attempt) in of_endpoints.into_iter().enumerate() {
            troubles.add(position, position as u32, attempt);
        }
        troubles
    }

    #[test]
    fn the_failure_that_explains_most_is_returned_whatever_failed_last() {
        let answer = |code, message: &str| Attempt {
            source: Source::Node,
            ..undelivered(Failure::new(code, message))
        };
        let no_quorum = answer(Code::NoQuorum, "no leader: 1 of 2 voters is reachable");
        let busy = answer(Code::Overloaded, "too many requests");
        let of = |source, message: &str| Attempt {
            source,
            ..undelivered(Failure::new(Code::Unavailable, message))
        };
        let refused = of(Source::Refused, "nothing listens at b:1");
        let silent = of(Source::Timeout, "a:1 did not answer within 5.0s");
        for (first, second, code, is_outage) in [
            (&no_quorum, &silent, Code::NoQuorum, true),
            (&refused, &no_quorum, Code::NoQuorum, true),
            (&no_quorum, &busy, Code::NoQuorum, false),
            (&busy, &refused, Code::Overloaded, false),
            (&refused, &refused, Code::Unavailable, true),
            (&silent, &refused, Code::Unavailable, false),
        ] {
            let troubles = troubles([first, second]);
            assert_eq!((troubles.explain().code, troubles.is_outage(2)), (code, is_outage));
            assert!(!troubles.is_outage(3), "one endpoint was not tried");
        }
        let message = troubles([&silent, &refused]).explain().message;
        let all = "no node answers: a:1 did not answer within 5.0s; nothing listens at b:1";
        assert_eq!(message, all);
        let mut later = troubles([&busy, &no_quorum]);
        later.add(1, 7, &silent);
        assert_eq!(later.explain().code, Code::NoQuorum, "an answer outweighs later silence");
    }
}
