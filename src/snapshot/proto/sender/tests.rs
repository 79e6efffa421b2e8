//! Golden scripts of the source (`testscripts/sender/`), and tests of its limits.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::Write as _;
use std::time::Duration;

use goldenscript::{Command, Context, Runner};

use super::*;
use crate::ByteRange;
use crate::Instant;
use crate::limits::CHUNK_BYTES_MIN;
use crate::sample::Content;
use crate::timing::Random;

const CHUNK: usize = CHUNK_BYTES_MIN as usize;

struct Script {
    sender: Sender,
    now: Instant,
    contents: Vec<(&'static str, Content)>,
}

impl Script {
    fn new() -> Self {
        let contents = vec![
            ("s1", Content::random(40, &[2 * CHUNK + 100, 600], 1)),
            ("s2", Content::random(50, &[CHUNK, 600], 2)),
        ];
        Script { sender: Sender::new(SenderOptions::default()), now: Instant::ZERO, contents }
    }

    fn content(&self, name: &str) -> Result<&Content, Box<dyn StdError>> {
        let found = self.contents.iter().find(|(other, _)| *other == name);
        found.map(|(_, content)| content).ok_or_else(|| format!("unknown content {name}").into())
    }

    fn show(&self, snapshot: SnapshotId) -> &'static str {
        let found = self.contents.iter().find(|(_, content)| content.id == snapshot);
        found.map_or("?", |(name, _)| name)
    }

    fn send(&mut self, input: Input) -> String {
        self.sender.handle(self.now, input);
        self.drain()
    }

    fn drain(&mut self) -> String {
        let mut text = String::new();
        while let Some(output) = self.sender.poll_output() {
            let line = match output {
                Output::Open { snapshot } => format!("open {}", self.show(snapshot)),
                Output::Release { snapshot } => format!("release {}", self.show(snapshot)),
                Output::Respond { stream, response } => format!("{stream}: {response:?}"),
                Output::SendManifest { stream, .. } => format!("{stream}: send the manifest"),
                Output::ReadFrame { stream, frame: FrameSpec { range, .. }, .. } => {
                    format!("{stream}: read {}:{}+{}", range.part, range.offset, range.bytes)
                }
                Output::SendPiece { stream, bytes } => format!("{stream}: send {bytes} B"),
                Output::Finish { stream } => format!("{stream}: finish"),
                Output::Reset { stream } => format!("{stream}: reset"),
                Output::CheckPart { snapshot, part } => {
                    format!("check part {part} of {}", self.show(snapshot))
                }
                Output::Close { connection } => format!("close connection {connection}"),
                Output::Quarantined { snapshot, reason } => {
                    format!("quarantined {}: {reason}", self.show(snapshot))
                }
            };
            writeln!(text, "{line}").expect("writing to a string cannot fail");
        }
        text
    }

    fn wait(&mut self, ms: u64) -> String {
        self.now += Duration::from_millis(ms);
        self.sender.handle_timer(self.now);
        self.drain()
    }

    fn ask(&self, words: &[String], snapshot: SnapshotId) -> Result<PullRequest, String> {
        if words.iter().any(|word| word == "malformed") {
            return Err("gibberish".to_owned());
        }
        if words.iter().any(|word| word == "manifest") {
            return Ok(PullRequest::Manifest { snapshot });
        }
        let range = |word: &String| -> Option<ByteRange> {
            let (part, rest) = word.split_once(':')?;
            let (offset, bytes) = rest.split_once('+')?;
            let [part, offset, bytes]: [u64; 3] =
                [part.parse().ok()?, offset.parse().ok()?, bytes.parse().ok()?];
            Some(ByteRange { part: part as u32, offset, bytes })
        };
        Ok(PullRequest::Ranges { snapshot, ranges: words.iter().filter_map(range).collect() })
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn StdError>> {
        let mut args = command.consume_args();
        let snapshot = self.content(args.take_key("snapshot").unwrap_or("s1"))?.id;
        let keys: Vec<(String, u64)> = ["node", "stream", "suspect"]
            .into_iter()
            .filter_map(|key| Some((key.to_owned(), args.take_key(key)?.parse().ok()?)))
            .collect();
        let key = |name: &str| keys.iter().find(|(key, _)| key == name).map(|(_, value)| *value);
        let mut words = Vec::new();
        while let Some(word) = args.next_pos() {
            words.push(word.to_owned());
        }
        args.reject_next()?;
        let first: Option<u64> = words.first().and_then(|word| word.parse().ok());
        let number = || first.ok_or("a number is missing");
        Ok(match command.name.as_str() {
            "slots" => {
                let pulls_max = number()? as usize;
                self.sender = Sender::new(SenderOptions { pulls_max, ..SenderOptions::default() });
                String::new()
            }
            "connect" => {
                let receiver = key("node").ok_or("missing node")?;
                self.send(Input::Connected { connection: number()?, receiver })
            }
            "close" => self.send(Input::Closed { connection: number()? }),
            "ask" => {
                let request = match key("suspect") {
                    Some(part) => {
                        Ok(PullRequest::Suspect { snapshot, part: part as u32, chunk: 0 })
                    }
                    None => self.ask(&words[1..], snapshot),
                };
                let stream = key("stream").ok_or("missing stream")?;
                self.send(Input::Request { connection: number()?, stream, request })
            }
            "opened" => {
                let content = self.content(&words[0])?;
                let manifest = content.manifest.clone();
                let encoded = content.encoded.clone();
                let snapshot = content.id;
                let result = Ok(Arc::new(OpenSnapshot { manifest, encoded }));
                self.send(Input::Opened { snapshot, result })
            }
            "unknown" => {
                let snapshot = self.content(&words[0])?.id;
                self.send(Input::Opened { snapshot, result: Err(OpenFailure::Unknown) })
            }
            "ready" => {
                let bytes = words.get(1).ok_or("missing number of bytes")?.parse()?;
                self.send(Input::PieceReady { stream: number()?, bytes })
            }
            "sent" => self.send(Input::FrameSent { stream: number()? }),
            "limit" => self.send(Input::Limit(number()?)),
            "closed" => self.send(Input::StreamClosed { stream: number()? }),
            "failed" => {
                let is_corrupt = words.get(1).is_some_and(|word| word == "corrupt");
                let reason = "chunk 0 has the wrong checksum".to_owned();
                self.send(Input::FrameFailed { stream: number()?, is_corrupt, reason })
            }
            "checked" => {
                let result = Ok(words.get(1).is_some_and(|word| word == "good"));
                self.send(Input::PartChecked { snapshot, part: number()? as u32, result })
            }
            "wait" => self.wait(number()?),
            "shutdown" => self.send(Input::Shutdown),
            "taken" => format!("{} slots taken", self.sender.slots_taken()),
            other => return Err(format!("unknown command {other}").into()),
        })
    }
}

fn run(name: &str) {
    let path = format!("testscripts/sender/{name}");
    goldenscript::run(&mut Script::new(), path).expect("the script runs");
}

#[test]
fn script_serve() {
    run("serve");
}

#[test]
fn script_admission() {
    run("admission");
}

#[test]
fn script_refusals() {
    run("refusals");
}

#[test]
fn script_suspect() {
    run("suspect");
}

#[test]
fn network_faults_leak_no_slot() {
    // tikv #11157, #11341: admission counters leak on network faults.
    let mut script = Script::new();
    let Content { id: snapshot, manifest, encoded, .. } = script.contents[0].1.clone();
    let opened = Arc::new(OpenSnapshot { manifest, encoded });
    for seed in 0..200 {
        script.sender = Sender::new(SenderOptions::default());
        script.now = Instant::ZERO;
        let mut random = Random::new(seed);
        for step in 1..200_u64 {
            let [connection, stream] = [random.below(8), random.below(40)];
            let part = 0;
            let ranges = vec![ByteRange { part, offset: random.below(CHUNK as u64), bytes: 700 }];
            let input = match random.below(13) {
                0 | 1 => Input::Connected { connection: step * 100, receiver: connection },
                2 => Input::Closed { connection: random.below(step) * 100 },
                3..=5 => Input::Request {
                    connection: random.below(step + 1) * 100,
                    stream: step * 100,
                    request: Ok(PullRequest::Ranges { snapshot, ranges }),
                },
                6 => Input::Request {
                    connection: random.below(step) * 100,
                    stream: step * 100,
                    request: Ok(PullRequest::Suspect { snapshot, part, chunk: 0 }),
                },
                7 => Input::FrameSent { stream: stream * 100 },
                8 => Input::StreamClosed { stream: stream * 100 },
                9 => {
                    let reason = "EIO".to_owned();
                    Input::FrameFailed { stream: stream * 100, is_corrupt: false, reason }
                }
                10 => Input::PieceReady { stream: stream * 100, bytes: 700 },
                11 => Input::PartChecked { snapshot, part, result: Ok(true) },
                _ => Input::Opened { snapshot, result: Ok(Arc::clone(&opened)) },
            };
            script.send(input);
            script.now += Duration::from_millis(random.below(400));
            script.sender.handle_timer(script.now);
            script.drain();
            assert!(script.sender.slots_taken() <= SenderOptions::default().pulls_max);
        }
        // Everybody disconnects without a message: streams and connections just end.
        for connection in 0..200 {
            script.send(Input::Closed { connection: connection * 100 });
        }
        assert_eq!(script.sender.slots_taken(), 0, "seed {seed}");
        assert_eq!(script.sender.next_timer(script.now), None, "seed {seed}");
    }
}

#[test]
fn read_ahead_respects_the_memory_limit() {
    let mut script = Script::new();
    script.sender = Sender::new(SenderOptions {
        buffer_bytes_max: 3 * CHUNK as u64,
        ..SenderOptions::default()
    });
    let content = script.contents[0].1.clone();
    let snapshot = content.id;
    let manifest = content.manifest;
    let encoded = content.encoded;
    let mut sent = 0;
    for node in 1..=4 {
        script.send(Input::Connected { connection: node, receiver: node });
        for stream in 0..4 {
            let ranges = vec![ByteRange { part: 0, offset: 0, bytes: 2 * CHUNK as u64 }];
            let request = Ok(PullRequest::Ranges { snapshot, ranges });
            let stream = node * 10 + stream;
            let text = script.send(Input::Request { connection: node, stream, request });
            sent += text.matches(": read ").count();
        }
    }
    let result = Ok(Arc::new(OpenSnapshot { manifest, encoded }));
    sent += script.send(Input::Opened { snapshot, result }).matches(": read ").count();
    // Three for the first receiver, and one for each receiver that would otherwise have none.
    assert_eq!(sent, 3 + 3);
    let mut read = |stream| script.send(Input::FrameSent { stream }).matches(": read ").count();
    assert_eq!([read(10), read(11)], [0, 0], "the buffers still exceed the limit");
    assert_eq!(read(12), 1, "the first receiver has none any more");
}

#[test]
fn a_stalled_receiver_loses_its_stream_and_its_slot() {
    let mut script = Script::new();
    let content = script.contents[0].1.clone();
    let snapshot = content.id;
    let manifest = content.manifest;
    let encoded = content.encoded;
    script.send(Input::Connected { connection: 1, receiver: 1 });
    let ranges = vec![ByteRange { part: 0, offset: 0, bytes: 100 }];
    let request = Ok(PullRequest::Ranges { snapshot, ranges });
    script.send(Input::Request { connection: 1, stream: 10, request });
    let result = Ok(Arc::new(OpenSnapshot { manifest, encoded }));
    script.send(Input::Opened { snapshot, result });
    let mut text = String::new();
    while let Some(due_at) = script.sender.next_timer(script.now) {
        assert!(due_at > script.now, "the timer must be in the future");
        script.now = due_at;
        script.sender.handle_timer(due_at);
        text += &script.drain();
    }
    assert_eq!(text, "10: reset\n");
    assert_eq!(script.sender.slots_taken(), 0);
    assert!(script.now < Instant::from_millis(60_000));
}

#[test]
fn the_rate_limit_applies_to_all_receivers_together() {
    let mut script = Script::new();
    let content = script.contents[0].1.clone();
    let snapshot = content.id;
    let manifest = content.manifest;
    let encoded = content.encoded;
    let rate = 20_000;
    script.send(Input::Limit(rate));
    for node in 1..=4 {
        script.send(Input::Connected { connection: node, receiver: node });
        for channel in 0..4 {
            let ranges = vec![ByteRange { part: 0, offset: 0, bytes: CHUNK as u64 }];
            let request = Ok(PullRequest::Ranges { snapshot, ranges });
            let stream = 10 * node + channel;
            script.send(Input::Request { connection: node, stream, request });
        }
    }
    let result = Ok(Arc::new(OpenSnapshot { manifest, encoded }));
    script.sender.handle(Instant::ZERO, Input::Opened { snapshot, result });
    let mut left: BTreeMap<u64, u64> = BTreeMap::new();
    let mut heard_at = [Instant::ZERO; 5];
    let mut sent = 0;
    while script.now < Instant::from_millis(600_000) {
        let mut inputs = Vec::new();
        while let Some(output) = script.sender.poll_output() {
            match output {
                Output::ReadFrame { stream, frame: FrameSpec { range, .. }, .. } => {
                    left.insert(stream, range.bytes);
                    inputs.push(Input::PieceReady { stream, bytes: range.bytes });
                }
                Output::SendPiece { stream, bytes } => {
                    let receiver = stream as usize / 10;
                    let silence = script.now - heard_at[receiver];
                    assert!(silence < PULL_STALL_TIMEOUT / 2, "{silence:?}");
                    heard_at[receiver] = script.now;
                    sent += bytes;
                    let left = left.get_mut(&stream).expect("it was read");
                    *left -= bytes;
                    inputs.push(Input::PieceReady { stream, bytes: *left });
                }
                Output::Respond { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        for input in inputs {
            script.sender.handle(script.now, input);
        }
        script.now = script.sender.next_timer(script.now).expect("more is to be sent");
        script.sender.handle_timer(script.now);
    }
    assert!((590 * rate..610 * rate).contains(&sent), "{sent} B in 600 s");
}
