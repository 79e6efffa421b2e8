//! Runs one sequence of commands on the model and on two replicas, and minimizes a failing
//! sequence.

use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{Context, Result, ensure};
use ratoon_core::features::integrity::{ContentDigest, DigestRun, content_digest};
use ratoon_core::store::Genesis;
use ratoon_history::random::Random;
use ratoon_model::codec;
use ratoon_model::kv::View;
use ratoon_model::limits::SESSIONS_MAX;
use ratoon_model::types::{
    Addresses, ClusterId, ClusterTime, Command, Committed, Failure, Keyring, Node, NodeId, Payload,
    Purged, RegisteredClient, Release, Request, ScanOptions, Term, UnixTime,
};
use ratoon_simulation::model::draw::Draw;
use ratoon_simulation::model::fields::decode_valid;
use ratoon_simulation::model::figures::Figures;
use ratoon_simulation::model::reads::{self, OpenScan};
use ratoon_simulation::model::reference::{Actual, Prediction, Reference, agree};

use super::replica::Replica;

/// Creation time of the cluster.
const FOUNDED_MS: u64 = 1_000_000;
/// Maximum number of open scans.
const SCANS_MAX: usize = 4;
/// Number of commands between full comparisons.
const ALL_EVERY: usize = 60;
/// Commands per sequence.
const COMMANDS: std::ops::RangeInclusive<u64> = 100..=500;
/// One of this many sequences starts with more sessions than the state keeps.
const SESSIONS_EVERY: u64 = 500;

/// A sequence of commands, derived from a seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sequence {
    pub seed: u64,
    /// The second replica is on RocksDB.
    pub on_disk: bool,
}

/// A command with its accompanying events.
#[derive(Clone, Debug)]
pub struct Step {
    /// The time in the entry.
    pub time: u64,
    /// None: an entry that contains only the time.
    pub request: Option<Request>,
    /// Seed of the crashes, batches and reads; 0: there are none.
    pub seed: u64,
}

/// A violation, and the commands that lead to it.
pub struct Violation {
    pub what: String,
    pub steps: Vec<Step>,
}

/// Runs the sequence of a seed.
pub fn play(sequence: Sequence) -> std::result::Result<Figures, Box<Violation>> {
    let mut random = Random::new(sequence.seed);
    let mut steps = Vec::new();
    let played = guarded(|| {
        let mut stage = Stage::new(sequence)?;
        let sessions = match sequence.seed.is_multiple_of(SESSIONS_EVERY) {
            true => SESSIONS_MAX as u64 + 5,
            false => 0,
        };
        for _ in 0..sessions {
            let request = Request::from(Command::OPEN_SESSION);
            steps.push(Step { time: FOUNDED_MS, request: Some(request), seed: 0 });
            stage.take(&steps[steps.len() - 1])?;
        }
        for _ in 0..random.between(*COMMANDS.start(), *COMMANDS.end()) {
            let mut draw = Draw { random: &mut random, model: &stage.model };
            let time = draw.time();
            let request = (!draw.random.chance(10)).then(|| draw.request());
            steps.push(Step { time, request, seed: random.next_u64() | 1 });
            stage.take(&steps[steps.len() - 1])?;
        }
        stage.end()
    });
    played.map_err(|what| Box::new(Violation { what, steps }))
}

/// Minimizes a failing sequence: removes the commands and events that the violation does not need.
pub fn minimise(sequence: Sequence, violation: Violation) -> Violation {
    let Violation { what, mut steps } = violation;
    let mut smallest = what;
    let replay = |steps: &[Step]| {
        guarded(|| {
            let mut stage = Stage::new(sequence)?;
            steps.iter().try_for_each(|step| stage.take(step))?;
            stage.end()
        })
    };
    if replay(&steps).is_ok() {
        let what = format!("{smallest}\n(not reproducible: it depends on more than the seed)");
        return Violation { what, steps };
    }
    for quiet in [false, true] {
        for position in (0..steps.len()).rev() {
            let before = steps[position].clone();
            match quiet {
                false if before.request.is_some() => steps[position].request = None,
                true if before.seed != 0 => steps[position].seed = 0,
                _ => continue,
            }
            match replay(&steps) {
                Ok(_) => steps[position] = before,
                Err(what) => smallest = what,
            }
        }
    }
    Violation { what: smallest, steps }
}

/// A panic in the code under test is a violation like any other.
fn guarded(play: impl FnOnce() -> Result<Figures>) -> std::result::Result<Figures, String> {
    match catch_unwind(AssertUnwindSafe(play)) {
        Ok(played) => played.map_err(|error| format!("{error:#}")),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
            Err(format!("a panic: {}", text.unwrap_or_default()))
        }
    }
}

/// The model and the replicas.
struct Stage {
    model: Reference,
    /// Uses the in-memory fake, writes each entry immediately, and never crashes.
    steady: Replica,
    /// Writes in batches, crashes, and is replaced by snapshots.
    other: Replica,
    log: Vec<(Committed, Actual)>,
    scans: Vec<OpenScan>,
    figures: Figures,
}

impl Stage {
    fn new(sequence: Sequence) -> Result<Stage> {
        let addresses = Addresses {
            raft: "a:1".into(),
            bulk: "a:2".into(),
            api: "a:3".into(),
            ..Default::default()
        };
        let founded = Genesis {
            cluster: ClusterId([7; 16]),
            node: Node {
                id: NodeId(1),
                addresses,
                learner: false,
                lacks_packs: false,
                priority: 0,
            },
            keyring: Keyring::of_node((NodeId(1), [0; 32])),
            created_at: UnixTime::from_millis(FOUNDED_MS),
            client: RegisteredClient::first([0; 32]),
            feature_level: Release::THIS.levels.highest,
        };
        let mut figures = Figures::default();
        figures.count(if sequence.on_disk { "sequences on RocksDB" } else { "sequences" });
        Ok(Stage {
            model: Reference::new(FOUNDED_MS),
            steady: Replica::new(&founded, false)?,
            other: Replica::new(&founded, sequence.on_disk)?,
            log: Vec::new(),
            scans: Vec::new(),
            figures,
        })
    }

    /// Applies one step to the model and to both replicas, and compares the results.
    fn take(&mut self, step: &Step) -> Result<()> {
        let bytes = step.request.as_ref().map(codec::encode_request).unwrap_or_default();
        let payload =
            Payload::Command(codec::encode_entry(ClusterTime::from_millis(step.time), &bytes));
        let entry = Committed { index: self.model.index() + 1, term: Term(2), payload };
        let expected = match &step.request {
            Some(request) => match decode_valid(bytes) {
                Ok(_) => self.model.apply(step.time, request),
                Err(error) => {
                    self.model.skip(step.time);
                    (entry.index, Err(Failure::from(error).code))
                }
            },
            None => {
                self.model.skip(step.time);
                (entry.index, Ok(Prediction::Done))
            }
        };
        let context = || format!("entry {}, {:?}", entry.index, step.request);
        let actual = self.steady.apply(&entry).with_context(context)?;
        self.steady.write()?;
        agree(&actual, &expected).with_context(context)?;
        let other = self.other.apply(&entry).with_context(context)?;
        ensure!(
            other == actual,
            "one replica answers {actual:?}, the other {other:?}: {}",
            context()
        );
        self.count(step, &actual);
        self.log.push((entry, actual));
        self.run_side_events(&mut Random::new(step.seed), step.seed != 0)
            .with_context(|| format!("after {}", self.describe_step(step)))
    }

    fn describe_step(&self, step: &Step) -> String {
        format!("entry {}, {:?}", self.model.index(), step.request)
    }

    fn count(&mut self, step: &Step, answer: &Actual) {
        let Some(request) = &step.request else { return };
        let kind = kind(&request.command);
        let end = if answer.1.is_ok() { "done" } else { "refused" };
        self.figures.count(format!("{kind} {end}"));
        self.figures.count("commands");
        if matches!(
            request.command,
            Command::Purge(_) | Command::TrimChanges(_) | Command::TrimTimes(_)
        ) && let Ok(response) = &answer.1
            && let Ok(Purged { rows, done, .. }) = &response.decode()
        {
            self.figures.add("rows collected", *rows);
            self.figures.add("passes of garbage collection", u64::from(*done));
        }
    }

    /// Random reads, flushes, crashes and installs after a command.
    fn run_side_events(&mut self, random: &mut Random, anything: bool) -> Result<()> {
        if !anything {
            return self.other.write();
        }
        if random.chance(350) {
            let view = self.steady.view()?;
            self.read(&*view, random)?;
        }
        let all = self.log.len().is_multiple_of(ALL_EVERY);
        if !all && random.chance(600) {
            return Ok(());
        }
        self.other.write()?;
        if random.chance(100) {
            self.other.flush(random)?;
        }
        if random.chance(10) {
            self.other.take_checkpoint()?;
        }
        if random.chance(25) {
            let forgotten = self.other.crash(&self.log, random)?;
            self.figures.count("restarts");
            self.figures.add("entries applied again", forgotten);
        }
        if random.chance(10) {
            self.figures.add("installs", u64::from(self.other.install(&self.log, random)?));
        }
        if random.chance(300) {
            let view = self.other.view()?;
            self.read(&*view, random).context("on the replica that crashes")?;
        }
        if all { self.compare_all(random) } else { Ok(()) }
    }

    fn read(&mut self, view: &dyn View, random: &mut Random) -> Result<()> {
        let mut draw = Draw { random, model: &self.model };
        reads::check_some(view, &mut draw, &mut self.figures)?;
        if self.scans.len() < SCANS_MAX && draw.random.chance(200) {
            let name = draw.name();
            let revision = draw.revision();
            let options = ScanOptions { limit: 1, revision, ..reads::scan_options(&mut draw) };
            let scan = reads::begin_scan(view, &self.model, &name, options, &mut self.figures)?;
            self.scans.extend(scan);
        } else if !self.scans.is_empty() {
            let position = draw.random.below(self.scans.len() as u64) as usize;
            let scan = self.scans.swap_remove(position);
            self.scans.extend(reads::next_page(view, &self.model, scan, &mut self.figures)?);
        }
        Ok(())
    }

    /// Checks that both replicas match the model and are equal in every row.
    fn compare_all(&mut self, random: &mut Random) -> Result<()> {
        let steady = self.steady.view()?;
        let other = self.other.view()?;
        reads::check_all(&*steady, &self.model, &mut self.figures)?;
        reads::check_all(&*other, &self.model, &mut self.figures)
            .context("on the replica that crashes")?;
        let one = content_digest(&*steady)?;
        let stepped =
            digest_in_steps(DigestRun::new(&*other)?, &*other, random.magnitude(1, 4_000))?;
        ensure!(one == stepped, "the replicas hold {one:?} and {stepped:?}");
        let live = self.model.collections.iter().filter(|(_, it)| it.name().is_some());
        let records: usize = live.map(|(id, _)| self.model.now(*id).all().len()).sum();
        // A clone contributes its stored counts, which may be estimates.
        let has_clones = self.model.collections.values().any(|it| !it.era().through.is_empty());
        ensure!(
            has_clones || one.records == records as u64,
            "{one:?} does not cover {records} records"
        );
        self.figures.count("digests compared");
        Ok(())
    }

    fn end(mut self) -> Result<Figures> {
        self.other.write()?;
        self.compare_all(&mut Random::new(1))?;
        let eras = self.model.collections.values().flat_map(|collection| &collection.eras);
        let materialized = eras.filter(|era| era.materialized).count();
        self.figures.add("clones materialized", materialized as u64);
        Ok(self.figures)
    }
}

/// The name of the command's variant.
fn kind(command: &Command) -> String {
    format!("{command:?}").split('(').next().unwrap_or_default().to_owned()
}

fn digest_in_steps(mut run: DigestRun, view: &dyn View, bytes: u64) -> Result<ContentDigest> {
    loop {
        if let Some(digest) = run.step(view, bytes)? {
            return Ok(digest);
        }
    }
}
