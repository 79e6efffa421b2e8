//! Tests of the receiver. Many of them are golden scripts in `testscripts/receiver/`.
//!
//! A script has inputs and the expected outputs. `UPDATE_GOLDENFILES=1` updates the outputs; review
//! the difference before you commit it.

use std::collections::{BTreeSet, VecDeque};
use std::error::Error as StdError;
use std::fmt::Write as _;

use bytes::Bytes;
use goldenscript::{Command, Context, Runner};

use super::*;
use crate::limits::CHUNK_BYTES_MIN;
use crate::sample::{CLUSTER, Content};
use crate::{
    ByteRange, EmbeddedSnapshot, Instant, Now, SnapshotReference, TransferState, UnixTime,
};

const CHUNK: usize = CHUNK_BYTES_MIN as usize;

/// A receiver, and the state of its environment.
struct Script {
    receiver: Receiver,
    now_ms: u64,
    contents: Vec<(&'static str, Content)>,
    attempt: u64,
    /// Requests for ranges, oldest first, with the missing ranges.
    requested: VecDeque<(u64, SnapshotId, VecDeque<ByteRange>)>,
    /// All other requests, newest last.
    other: Vec<u64>,
    disk: VecDeque<(u64, DiskOperation)>,
    /// Ids that the receiver chose, by order of appearance. Scripts show this order, not the ids.
    seen: Vec<u64>,
}

impl Script {
    fn new() -> Self {
        let options = ReceiverOptions { streams: 2, ..ReceiverOptions::new(9, CLUSTER, 1) };
        let contents = vec![
            ("s1", Content::random(40, &[2 * CHUNK + 100, 600], 1)),
            ("s2", Content::random(50, &[CHUNK, 600], 2)),
            ("s3", Content::random(60, &[600], 3)),
        ];
        Script {
            receiver: Receiver::new(
                options,
                None,
                Now { instant: Instant::ZERO, unix: UnixTime::ZERO },
            ),
            now_ms: 0,
            contents,
            attempt: 0,
            requested: VecDeque::new(),
            other: Vec::new(),
            disk: VecDeque::new(),
            seen: Vec::new(),
        }
    }

    fn now(&self) -> Now {
        Now { instant: Instant::from_millis(self.now_ms), unix: UnixTime::from_millis(self.now_ms) }
    }

    fn content(&self, name: &str) -> Result<Content, Box<dyn StdError>> {
        let found = self.contents.iter().find(|(other, _)| *other == name);
        found
            .map(|(_, content)| content.clone())
            .ok_or_else(|| format!("unknown content {name}").into())
    }

    fn by_id(&self, id: SnapshotId) -> &(&'static str, Content) {
        self.contents.iter().find(|(_, content)| content.id == id).expect("a known snapshot")
    }

    fn nick(&mut self, name: u64) -> usize {
        if !self.seen.contains(&name) {
            self.seen.push(name);
        }
        self.seen.iter().position(|seen| *seen == name).unwrap_or_default() + 1
    }

    fn send(&mut self, input: Input) -> String {
        let now = self.now();
        self.receiver.handle(now, input);
        self.drain()
    }

    /// Processes the outputs, and returns them as text.
    fn drain(&mut self) -> String {
        let mut text = String::new();
        while let Some(output) = self.receiver.poll_output() {
            let line = match output {
                Output::Connect { attempt, source } => {
                    self.attempt = attempt;
                    format!("connect #{} to node {}", self.nick(attempt), source.node)
                }
                Output::Disconnect { attempt } => format!("disconnect #{}", self.nick(attempt)),
                Output::Request { request, body, .. } => self.show_request(request, body),
                Output::Abandon { request } => {
                    self.requested.retain(|(other, ..)| *other != request);
                    format!("abandon #{}", self.nick(request))
                }
                Output::Disk { ticket, operation } => {
                    let line = self.show_disk(&operation);
                    self.disk.push_back((ticket, operation));
                    line
                }
                Output::RetryDisk { .. } => {
                    "retry the disk operation that found the disk full".to_owned()
                }
                Output::DropDisk { .. } => {
                    "drop the disk operation that found the disk full".to_owned()
                }
                Output::Event(event) => self.show_event(&event),
            };
            writeln!(text, "{line}").expect("writing to a string cannot fail");
        }
        text
    }

    fn show_request(&mut self, request: u64, body: PullRequest) -> String {
        let nick = self.nick(request);
        match body {
            PullRequest::Manifest { snapshot } => {
                self.other.push(request);
                format!("request #{nick}: manifest of {}", self.by_id(snapshot).0)
            }
            PullRequest::Suspect { snapshot, part, chunk } => {
                self.other.push(request);
                let name = self.by_id(snapshot).0;
                format!("request #{nick}: check part {part} of {name}, chunk {chunk} is bad")
            }
            PullRequest::Sums { .. } => unreachable!("no inspection here starts a search"),
            PullRequest::Ranges { snapshot, ranges } => {
                let shown: Vec<String> = ranges
                    .iter()
                    .map(|range| format!("{}:{}+{}", range.part, range.offset, range.bytes))
                    .collect();
                self.requested.push_back((request, snapshot, ranges.into()));
                format!("request #{nick}: {}", shown.join(" "))
            }
        }
    }

    fn show_disk(&self, operation: &DiskOperation) -> String {
        match operation {
            DiskOperation::Open { snapshot, .. } => {
                format!("disk: open {}", self.by_id(*snapshot).0)
            }
            DiskOperation::Inspect { part, .. } => format!("disk: inspect part {part}"),
            DiskOperation::Search { search, .. } => format!("disk: search part {}", search.part),
            DiskOperation::CheckSpace { bytes, .. } => {
                format!("disk: check for {bytes} free bytes")
            }
            DiskOperation::Write { part, offset, bytes, .. } => {
                format!("disk: write {part}:{offset}+{}", bytes.len())
            }
            DiskOperation::Persist { parts, record, .. } => {
                format!("disk: sync parts {parts:?}, record {}", record.state.name())
            }
            DiskOperation::Verify { part, .. } => format!("disk: check part {part}"),
            DiskOperation::Finish { .. } => "disk: finish".to_owned(),
            DiskOperation::Remove { snapshot } => {
                format!("disk: remove {}", self.by_id(*snapshot).0)
            }
            DiskOperation::RemoveOthers { keep } => {
                let names: BTreeSet<_> = keep.iter().map(|id| self.by_id(*id).0).collect();
                format!("disk: keep only [{}]", Vec::from_iter(names).join(", "))
            }
            DiskOperation::SaveStatus(status) => {
                format!("disk: save the status {}", status.state.name())
            }
        }
    }

    fn show_event(&self, event: &Event) -> String {
        match event {
            Event::Progress(status) => {
                format!(
                    "event: {} {} of {}",
                    status.state.name(),
                    status.done_bytes,
                    status.total_bytes
                )
            }
            Event::Durable { id, manifest } => {
                format!("event: {} at {} is durable", self.by_id(*id).0, manifest.index)
            }
            Event::Failed { id, reason, .. } => {
                format!("event: {} failed: {reason}", self.by_id(*id).0)
            }
            Event::WantsNewOffer(status) => {
                let name = self.by_id(status.snapshot).0;
                format!("event: another offer is needed instead of {name}: {}", status.stall_reason)
            }
        }
    }

    /// Answers the disk operations like a working disk. `how` is the result of the first operation
    /// that can have this result; the operations after it remain unanswered.
    fn run_disk(&mut self, how: Option<&str>) -> String {
        let mut text = String::new();
        while let Some((ticket, operation)) = self.disk.pop_front() {
            // Only reading a whole part finds corruption, and only an inspection finds reusable data.
            let how = how.filter(|how| match *how {
                "corrupt" => matches!(operation, DiskOperation::Verify { .. }),
                "reused" => matches!(operation, DiskOperation::Inspect { .. }),
                "opened" => matches!(operation, DiskOperation::Open { .. }),
                _ => true,
            });
            let result = match how {
                Some("full") => {
                    let result = DiskResult::Full { reason: "no space left".to_owned() };
                    self.disk.push_front((ticket, operation));
                    result
                }
                Some("failed") => DiskResult::Failed { reason: "EIO".to_owned() },
                Some("corrupt") => {
                    let digest = Digest([0; 32]);
                    DiskResult::Checked(PartCheck { digest, bad_chunks: vec![0] })
                }
                Some("reused") => DiskResult::Inspected(Finding::Verified(Origin::OtherPartial)),
                _ => self.healthy(&operation),
            };
            text += &self.send(Input::Disk { ticket, result });
            if how.is_some() {
                break;
            }
        }
        text
    }

    fn healthy(&self, operation: &DiskOperation) -> DiskResult {
        match operation {
            DiskOperation::Open { .. } => DiskResult::Opened { record: None },
            DiskOperation::Inspect { snapshot, part, .. } => DiskResult::Inspected(
                Finding::nothing(self.by_id(*snapshot).1.manifest.chunks(*part)),
            ),
            DiskOperation::Verify { snapshot, part } => {
                let manifest = &self.by_id(*snapshot).1.manifest;
                let digest = manifest.parts[*part as usize].digest;
                DiskResult::Checked(PartCheck { digest, bad_chunks: Vec::new() })
            }
            _ => DiskResult::Done,
        }
    }

    /// Delivers the next chunk of the oldest request, or only its first bytes, or a wrong chunk.
    fn chunk(&mut self, bytes: Option<usize>, is_bad: bool) -> Result<String, Box<dyn StdError>> {
        let (request, snapshot, ranges) =
            self.requested.front_mut().ok_or("there is no request")?;
        let request = *request;
        let snapshot = *snapshot;
        let front = ranges.front_mut().ok_or("the request is complete")?;
        let part = front.part;
        let offset = front.offset;
        let content = self.contents.iter().find(|(_, content)| content.id == snapshot);
        let content = &content.expect("a known snapshot").1;
        let manifest = &content.manifest;
        let (start, length) = manifest.chunk_bounds(part, manifest.chunk_at(offset));
        let end = start + u64::from(length);
        front.bytes -= end - offset;
        front.offset = end;
        if front.bytes == 0 {
            ranges.pop_front();
        }
        let is_done = ranges.is_empty();
        let mut data = content.parts[part as usize][offset as usize..end as usize].to_vec();
        let crc32c = crc32c::crc32c(&data);
        if is_bad {
            data[0] ^= 1;
        }
        let header =
            ChunkHeader { part, offset, bytes: data.len() as u32, crc32c, is_compressed: false };
        data.truncate(bytes.unwrap_or(data.len()));
        if is_done && bytes.is_none() {
            self.requested.pop_front();
        }
        let mut text = self.send(Input::Frame { request, header });
        text += &self.send(Input::uncompressed(request, Bytes::from(data)));
        Ok(text)
    }

    fn status(&self) -> String {
        let Some(status) = self.receiver.status(self.now()) else { return "idle".to_owned() };
        let s = &status;
        format!(
            "{} {} of {} from node {}; received {} resent {} discarded {} resumes {}{}{}",
            s.state.name(),
            s.done_bytes,
            s.total_bytes,
            s.source,
            s.received_bytes,
            s.resent_bytes,
            s.discarded_bytes,
            s.resumes,
            if s.stall_reason.is_empty() { "" } else { "; " },
            s.stall_reason
        )
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn StdError>> {
        let mut args = command.consume_args();
        let word = args.next_pos().map(str::to_owned);
        let name = word.as_deref();
        let number = |key: Option<&str>| key.map(str::parse::<u64>).transpose();
        let output = match command.name.as_str() {
            "offer" | "demand" => {
                let content = self.content(name.ok_or("no name")?)?;
                let nodes: Result<Vec<u64>, _> =
                    args.take_key("from").unwrap_or("1").split(',').map(str::parse).collect();
                let reference = content.reference(&nodes?);
                let index = content.manifest.index;
                match offer(reference, index) {
                    Input::Offer(offer) if command.name == "demand" => {
                        self.send(Input::Demand(offer))
                    }
                    offer => self.send(offer),
                }
            }
            "up" => self.send(Input::Connected { attempt: self.attempt }),
            "down" => {
                self.requested.clear();
                let attempt = self.attempt;
                let reason = "cut".to_owned();
                self.send(Input::Disconnected { attempt, reason })
            }
            "manifest" => {
                let content = self.content(name.ok_or("no name")?)?;
                let mut bytes = content.encoded.to_vec();
                if args.next_pos() == Some("bad") {
                    bytes[9] ^= 1;
                }
                let request = self.other.pop().ok_or("there is no request")?;
                self.send(Input::Manifest { request, bytes: bytes.into() })
            }
            "chunk" => {
                let bytes = number(args.take_key("bytes"))?.map(|bytes| bytes as usize);
                self.chunk(bytes, name == Some("bad"))?
            }
            "disk" => self.run_disk(name),
            "queued" => {
                let request = self.requested.front().ok_or("there is no request")?.0;
                self.send(Input::Queued { request, ahead: name.ok_or("missing number")?.parse()? })
            }
            "refuse" => {
                let request = match self.requested.pop_front() {
                    Some((request, ..)) => request,
                    None => self.other.pop().ok_or("there is no request")?,
                };
                let reason = refusal(name)?;
                self.send(Input::Refused { request, reason, message: "refused".to_owned() })
            }
            "verdict" => {
                let request = self.other.pop().ok_or("there is no request")?;
                self.send(Input::Verdict { request, part_is_good: name == Some("good") })
            }
            "ended" => {
                let request = self.requested.pop_front().ok_or("there is no request")?.0;
                self.send(Input::RequestEnded { request, failure: Some("reset".to_owned()) })
            }
            "wait" => {
                self.now_ms += name.ok_or("missing duration")?.parse::<u64>()?;
                let now = self.now();
                self.receiver.handle_timer(now);
                self.drain()
            }
            "pause" => self.send(Input::Pause(name != Some("off"))),
            "cancel" => self.send(Input::Cancel),
            "stepped" => self.send(Input::Stepped(self.content(name.ok_or("no name")?)?.id)),
            "installed" => self.send(Input::Installed(self.content(name.ok_or("no name")?)?.id)),
            "superseded" => self.send(Input::Superseded(self.content(name.ok_or("no name")?)?.id)),
            "status" => self.status(),
            other => return Err(format!("unknown command {other}").into()),
        };
        args.reject_next()?;
        Ok(output)
    }
}

fn refusal(name: Option<&str>) -> Result<RefusalReason, String> {
    match name {
        Some("unknown") => Ok(RefusalReason::UnknownSnapshot),
        Some("quarantined") => Ok(RefusalReason::Quarantined),
        Some("shutdown") => Ok(RefusalReason::ShuttingDown),
        other => Err(format!("unknown reason {other:?}")),
    }
}

fn run(name: &str) {
    let path = format!("testscripts/receiver/{name}");
    goldenscript::run(&mut Script::new(), path).expect("the script runs");
}

#[test]
fn script_clean() {
    run("clean");
}

#[test]
fn script_cut() {
    run("cut");
}

#[test]
fn script_silence() {
    run("silence");
}

#[test]
fn script_bad_chunk() {
    run("bad_chunk");
}

#[test]
fn script_disk() {
    run("disk");
}

#[test]
fn script_offers() {
    run("offers");
}

#[test]
fn script_leftovers() {
    run("leftovers");
}

#[test]
fn script_reuse() {
    run("reuse");
}

#[test]
fn script_ends() {
    run("ends");
}

#[test]
fn every_state_that_is_not_final_can_end() {
    use TransferState::*;
    let states = [
        Offered,
        FetchingManifest,
        Planning,
        Pulling,
        Verifying,
        Durable,
        Stepped,
        Installed,
        Superseded,
        Failed(String::new()),
    ];
    for from in &states {
        assert!(!may_follow(from, &Offered));
        assert_eq!(may_follow(from, &Superseded), !from.is_final(), "{}", from.name());
        assert_eq!(may_follow(from, &Failed("x".to_owned())), !from.is_final());
        let next = states.iter().filter(|to| may_follow(from, to)).count();
        assert_eq!(next == 0, from.is_final(), "{}", from.name());
    }
    for (from, to, _) in TRANSITIONS {
        let known = |name: &str| states.iter().any(|state| state.name() == name);
        assert!(known(from) && known(to), "{from} to {to}");
    }
}

#[test]
fn invalid_offers_start_no_pull() {
    let mut script = Script::new();
    let content = script.content("s1").expect("known");
    let mut reference = content.reference(&[1]);
    reference.cluster = crate::ClusterId([0; 16]);
    let text = script.send(offer(reference, 40));
    assert!(text.contains("failed: it belongs to another cluster"), "{text}");
    let reference = content.reference(&[]);
    let text = script.send(offer(reference, 40));
    assert!(text.contains("has no source"), "{text}");
    assert_eq!(script.status(), "idle");
}

#[test]
fn two_snapshots_of_the_same_index_are_distinguished() {
    let mut script = Script::new();
    let other = Content::random(40, &[600], 3);
    script.contents.push(("other", other.clone()));
    let reference = script.content("s1").expect("known").reference(&[1]);
    script.send(offer(reference, 40));
    let attempt = script.attempt;
    let reason = "refused".to_owned();
    script.send(Input::Disconnected { attempt, reason });
    let reference = other.reference(&[2]);
    script.send(offer(reference, 40));
    let status = script.receiver.status(script.now()).expect("it pulls");
    assert_eq!(status.snapshot, other.id, "the first one has no data and no source");
}

#[test]
fn a_manifest_that_contradicts_its_offer_is_refused() {
    let mut script = Script::new();
    let content = script.content("s1").expect("known");
    // The manifest has the right digest, but describes an older state than the offer.
    let reference = content.reference(&[1]);
    script.send(offer(reference, 41));
    script.send(Input::Connected { attempt: script.attempt });
    let request = script.other.pop().expect("the manifest is requested");
    script.send(Input::Manifest { request, bytes: content.encoded.clone() });
    let request = script.other.pop().expect("the manifest is requested again");
    let text = script.send(Input::Manifest { request, bytes: content.encoded });
    assert!(text.contains("wrong manifest"), "{text}");
}

#[test]
fn late_answers_of_an_ended_pull_are_ignored() {
    let mut script = Script::new();
    let content = script.content("s1").expect("known");
    let reference = content.reference(&[1]);
    script.send(offer(reference, 40));
    let attempt = script.attempt;
    script.send(Input::Cancel);
    for input in [
        Input::Connected { attempt },
        Input::Disconnected { attempt, reason: String::new() },
        Input::Manifest { request: 1, bytes: Bytes::from_static(b"x") },
        Input::uncompressed(1, Bytes::from_static(b"x")),
        Input::Verdict { request: 1, part_is_good: true },
        Input::Disk { ticket: 1, result: DiskResult::Done },
        Input::Installed(content.id),
        Input::Cancel,
    ] {
        assert_eq!(script.send(input.clone()), "", "{input:?}");
    }
    // A disk operation that waits because the disk is full is still cancelled.
    let full = DiskResult::Full { reason: String::new() };
    let text = script.send(Input::Disk { ticket: 77, result: full });
    assert_eq!(text, "drop the disk operation that found the disk full\n");
}

#[test]
fn a_durable_snapshot_is_reported_again_after_a_restart() {
    let mut script = Script::new();
    let content = script.content("s1").expect("known");
    let manifest = Some(content.encoded.clone());
    let staged = StagedSnapshot { record: content.record(), manifest, durable: true };
    let text = script.send(Input::Resume(Box::new(staged)));
    assert_eq!(text, "event: s1 at 40 is durable\n");
}

#[test]
fn a_failed_pull_that_is_found_after_a_restart_is_kept_for_the_next() {
    let mut script = Script::new();
    let state = TransferState::Failed("its source is gone".to_owned());
    let record = PullRecord { state, ..script.content("s2").expect("known").record() };
    script.send(Input::Resume(Box::new(StagedSnapshot { record, manifest: None, durable: false })));
    begin(&mut script);
    assert_eq!(script.show_disk(&script.disk[0].1), "disk: keep only [s1, s2]");
}

fn offer(reference: SnapshotReference, index: Index) -> Input {
    Input::Offer(SnapshotOffer { reference, index, message_bytes: 300, embedded: None })
}

/// Offers `s1` and delivers its manifest.
fn begin(script: &mut Script) {
    let content = script.content("s1").expect("known");
    let reference = content.reference(&[1]);
    script.send(offer(reference, 40));
    script.send(Input::Connected { attempt: script.attempt });
    let request = script.other.pop().expect("the manifest is requested");
    script.send(Input::Manifest { request, bytes: content.encoded });
}

#[test]
fn a_low_rate_limit_does_not_time_out_the_source() {
    // etcd #16377, tikv #17881, ClickHouse NuRaft #121: fixed timeouts of 5 s or 60 s were too
    // short for large states.
    let mut script = Script::new();
    script.send(Input::Limit(10_000));
    begin(&mut script);
    script.run_disk(None);
    script.chunk(None, false).expect("it was requested");
    script.run_disk(None);
    let mut text = String::new();
    while script.receiver.reads_at(script.now()).is_none_or(|at| at > script.now().instant) {
        script.now_ms += 1_000;
        let now = script.now();
        script.receiver.handle_timer(now);
        text += &script.drain();
    }
    assert!(script.now_ms > 100_000, "{} ms", script.now_ms);
    assert!(!text.contains("disconnect"), "{text}");
}

#[test]
fn a_part_in_the_local_store_is_not_requested() {
    let mut script = Script::new();
    begin(&mut script);
    let (ticket, _) = script.disk.pop_back().expect("the staging area is opened");
    script.disk.clear();
    script.send(Input::Disk { ticket, result: DiskResult::Opened { record: None } });
    let (ticket, _) = script.disk.pop_front().expect("the first part is inspected");
    let result = DiskResult::Inspected(Finding::Verified(Origin::Store));
    script.send(Input::Disk { ticket, result });
    let text = script.run_disk(None);
    assert!(text.contains(": 1:0+600\n"), "{text}");
    let status = script.receiver.status(script.now()).expect("it pulls");
    assert_eq!(status.reused_bytes, 2 * CHUNK as u64 + 100);
}

#[test]
fn many_small_parts_share_requests() {
    // camunda #5135: thousands of small files took 5 min instead of 1.5 s.
    let manifest = Arc::new(Content::random(40, &[600; 5_000], 17).manifest);
    let mut tracker = chunk_tracker::ChunkTracker::new(manifest);
    for part in 0..5_000 {
        tracker.handle_inspected(part, &Finding::nothing(1));
    }
    let requests = std::iter::repeat_with(|| tracker.take(RUN_BYTES_MIN));
    let requests = requests.take_while(|ranges| !ranges.is_empty()).count();
    assert!(requests < 60, "{requests} requests for 5000 parts");
}

/// Pulls one chunk of `s1`, whose source then dies, and plans `s2` with this result for its large part.
fn try_other_snapshot(inspected: Option<&str>) -> (Script, TransferStatus) {
    let mut script = Script::new();
    let trial_after = Some(Duration::from_secs(3));
    let options = ReceiverOptions { trial_after, ..ReceiverOptions::new(9, CLUSTER, 1) };
    script.receiver = Receiver::new(options, None, script.now());
    begin(&mut script);
    script.run_disk(None);
    script.chunk(None, false).expect("it was requested");
    script.run_disk(None);

    let other = script.content("s2").expect("known");
    script.send(offer(other.reference(&[2]), 50));
    script.now_ms += 3_000;
    script.receiver.handle_timer(script.now());
    script.drain();
    script.send(Input::Connected { attempt: script.attempt });
    let request = script.other.pop().expect("the other manifest is requested");
    script.send(Input::Manifest { request, bytes: other.encoded });
    let text = script.run_disk(inspected) + &script.run_disk(None);
    assert_eq!(text.contains("disk: remove s2"), inspected.is_none(), "{text}");

    let status = script.receiver.status(script.now()).expect("it pulls");
    (script, status)
}

#[test]
fn a_silent_source_is_left_at_once_if_the_other_snapshot_reuses_its_data() {
    let (_, status) = try_other_snapshot(Some("reused"));
    assert_eq!((status.index, status.discarded_bytes), (50, 0));
}

#[test]
fn a_silent_source_gets_its_grace_period_if_a_change_would_lose_its_data() {
    let (mut script, status) = try_other_snapshot(None);
    assert_eq!((status.index, status.discarded_bytes), (40, 0));

    let index_at = |script: &mut Script, now_ms| {
        script.now_ms = now_ms;
        script.receiver.handle_timer(script.now());
        script.receiver.status(script.now()).expect("it pulls").index
    };
    assert_eq!(index_at(&mut script, 59_000), 40);
    assert_eq!(index_at(&mut script, 60_000), 50);
}

#[test]
fn a_source_cannot_make_a_pull_wait_for_ever_in_silence() {
    let mut script = Script::new();
    begin(&mut script);
    script.run_disk(None);
    let request = script.requested[0].0;
    assert_eq!(script.send(Input::Queued { request, ahead: 1 }), "");

    script.now_ms += crate::limits::QUEUED_MAX.as_millis() as u64;
    let text = script.send(Input::Queued { request, ahead: 1 });
    assert!(text.contains("another offer is needed"), "{text}");
}

/// Offers `s1` with its data. `corruption` may change the data.
fn embedded(corruption: impl FnOnce(&mut EmbeddedSnapshot)) -> (Script, String) {
    let mut script = Script::new();
    let content = script.content("s1").expect("known");
    let manifest = content.encoded.clone();
    let parts = content.parts.clone();
    let mut embedded = EmbeddedSnapshot { manifest, parts };
    corruption(&mut embedded);
    let Input::Offer(offer) = offer(content.reference(&[1]), 40) else { unreachable!() };
    let offer = SnapshotOffer { embedded: Some(embedded), ..offer };
    let mut text = script.send(Input::Offer(offer));
    text += &script.run_disk(None);
    (script, text)
}

#[test]
fn an_embedded_snapshot_is_staged_without_a_connection() {
    let (_, text) = embedded(|_| {});
    assert!(text.ends_with("event: s1 at 40 is durable\n"), "{text}");
    assert!(!text.contains("connect"), "{text}");
}

#[test]
fn wrong_data_of_an_embedded_snapshot_is_pulled_from_the_source() {
    // nodedb: an empty message that was marked as the last one advanced the applied index.
    let empty = |embedded: &mut EmbeddedSnapshot| {
        *embedded = EmbeddedSnapshot { manifest: Bytes::new(), parts: vec![] }
    };
    let without_parts = |embedded: &mut EmbeddedSnapshot| embedded.parts.clear();
    let hollow = |embedded: &mut EmbeddedSnapshot| embedded.parts.fill(Bytes::new());
    let flipped = |embedded: &mut EmbeddedSnapshot| {
        let mut part = embedded.parts[0].to_vec();
        part[3] ^= 1;
        embedded.parts[0] = part.into();
    };
    for (name, (_, text)) in [
        ("empty", embedded(empty)),
        ("without parts", embedded(without_parts)),
        ("empty parts", embedded(hollow)),
        ("a flipped bit", embedded(flipped)),
    ] {
        assert!(text.contains("connect"), "{name}: {text}");
        assert!(!text.contains("durable"), "{name}: {text}");
    }
}
