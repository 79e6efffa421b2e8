//! Two clusters in one world: watches, diffs, merges, fetches, mirrors, promotions and failbacks, over a
//! connection that is cut, delays and repeats.
//!
//! The actors send commands without waiting for answers. `oracle.rs` checks every committed entry.

mod actors;
mod oracle;
mod site;
mod watcher;

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use prost::Message;
use ratoon_core::proto::internal::v1::PageRequest;
use ratoon_core::proto::v1::LinkState;
use ratoon_core::replica::LinkPacer;
use ratoon_core::state::{links, read};
use ratoon_core::types::{Code, Command, Failure, Index, LinkCommand, NodeId, Scope};

use crate::figures::Figures;
use crate::random::Random;
use crate::run::{Options, Report, catch};
use crate::trace::Trace;
use oracle::Oracle;
use site::{Entry, Site};
use watcher::Watcher;

const NAMESPACE: &str = "data";
const TICKS_DEFAULT: u64 = 700;
const CALM_TICKS_MAX: u64 = 20_000;
/// One seed in this many runs whole nodes. The others run only logs, which is much faster.
const WITH_NODES_EVERY: u64 = 16;

/// What a seed has chosen.
#[derive(Clone, Debug)]
struct Plan {
    scope: Scope,
    is_mirror: bool,
    history_ms: u64,
    keys: u64,
    /// Shares of the ticks or commands, permille.
    writes: u64,
    expiring: u64,
    restructuring: u64,
    operating: u64,
    cuts: u64,
    /// Both clusters agree on when a record expires.
    has_one_clock: bool,
}

enum Packet {
    Request(Box<PageRequest>),
    Answer(Box<PageRequest>, Result<Vec<Bytes>, Failure>),
}

/// The task of a leader that fetches.
#[derive(Default)]
struct Fetcher {
    pacer: LinkPacer,
    /// The step of the proposed page, and the pages after it.
    applying: Option<(Index, VecDeque<Bytes>)>,
    /// A request that was sent while pages were applied, and its answer.
    early: Option<(PageRequest, Vec<Bytes>)>,
    /// It starts over at this tick, like a new leader, even if an answer is still on its way.
    due: u64,
}

struct Pair {
    plan: Plan,
    random: Random,
    trace: Trace,
    figures: Figures,
    sites: [Site; 2],
    oracle: Oracle,
    fetchers: [Fetcher; 2],
    watchers: Vec<Watcher>,
    /// By the tick of arrival, with the receiving site.
    packets: BTreeMap<u64, Vec<(usize, Packet)>>,
    tick: u64,
    cut_until: u64,
    is_calm: bool,
}

pub fn run(options: &Options) -> Report {
    let mut pair = Pair::new(options);
    let result =
        catch(|| pair.play(if options.steps == 0 { TICKS_DEFAULT } else { options.steps }));
    let mut figures = pair.figures;
    pair.sites.iter().for_each(|site| figures.add(&site.figures()));
    let figures = Figures { seeds: 1, steps: pair.tick, ..figures };
    let violation = result.err().map(|error| format!("at tick {}: {error:#}", pair.tick));
    Report { figures, trace_hash: pair.trace.hash(), violation }
}

impl Pair {
    fn new(options: &Options) -> Pair {
        let mut random = Random::new(options.seed);
        let with_nodes = options.seed.is_multiple_of(WITH_NODES_EVERY);
        let skew_ms = *random.pick(&[0, 0, 0, 2_000, 3_600_000]);
        let plan = Plan {
            scope: random.pick(&[NAMESPACE, "data/a"]).parse().expect("they are scopes"),
            is_mirror: random.chance(800),
            history_ms: *random.pick(&[0, 1_000, 8_000, 600_000]),
            keys: random.magnitude(4, 40),
            writes: random.between(150, 700),
            expiring: *random.pick(&[0, 0, 200]),
            restructuring: *random.pick(&[10, 60, 200]),
            operating: *random.pick(&[10, 40, 100]),
            cuts: *random.pick(&[0, 4, 12]),
            has_one_clock: skew_ms == 0 && !with_nodes,
        };
        Pair {
            sites: [0, 1]
                .map(|it| Site::new(it, with_nodes, u64::from(it) * skew_ms, random.fork())),
            watchers: (0..4).map(|number| Watcher::new(number, &mut random)).collect(),
            oracle: Oracle::new(plan.clone()),
            trace: Trace::new(options.listener.clone()),
            figures: Figures::default(),
            fetchers: Default::default(),
            packets: BTreeMap::new(),
            tick: 0,
            cut_until: 0,
            is_calm: false,
            plan,
            random,
        }
    }

    fn play(&mut self, ticks: u64) -> Result<()> {
        self.trace.describe(0, NodeId(0), || format!("{:?}", self.plan));
        while self.tick < ticks {
            self.step()?;
        }
        (self.is_calm, self.cut_until) = (true, 0);
        self.sites.iter_mut().for_each(Site::end_faults);
        let ends = self.sites.each_ref().map(Site::index);
        while let Some(missing) = self.unfinished(ends) {
            ensure!(self.tick < ticks + CALM_TICKS_MAX, "the clusters never converge: {missing}");
            self.step()?;
        }
        self.sites.iter_mut().try_for_each(Site::judge)
    }

    /// What is missing for a calm end: a receiver that has everything from before the calm.
    fn unfinished(&self, ends: [Index; 2]) -> Option<String> {
        let links = [0, 1].map(|at| self.oracle.link(at));
        let has_all = |at: usize| {
            matches!(links[at].state(), LinkState::Following | LinkState::Copied)
                && links[at].source_index >= ends[1 - at]
                && !links[at].verifying
        };
        let is_done = (has_all(0) || has_all(1)) && !self.oracle.is_merging();
        (!is_done).then(|| format!("{links:?}"))
    }

    fn step(&mut self) -> Result<()> {
        self.tick += 1;
        site::pass_time(&mut self.sites, self.random.interval(100))?;
        for at in 0..2 {
            while let Some(entry) = self.sites[at].next_entry()? {
                self.trace.describe(self.tick * 1000, NodeId(at as u64 + 1), || entry.to_string());
                self.trace.note(
                    self.tick * 1000,
                    NodeId(0),
                    "entry",
                    [entry.index, entry.reply.is_ok().into()],
                );
                let checked =
                    self.oracle.check(at, &entry, &*self.sites[at].newest(), &mut self.figures);
                checked.with_context(|| format!("cluster {}, entry {}", at + 1, entry.index))?;
                self.page_applied(at, &entry)?;
            }
            self.act(at);
            if self.tick >= self.fetchers[at].due {
                self.request(at)?;
            }
        }
        if !self.is_calm && self.random.chance(self.plan.cuts) {
            self.cut_until = self.tick + self.random.magnitude(5, 200);
            self.figures.cuts += 1;
        }
        for (at, packet) in self.packets.remove(&self.tick).unwrap_or_default() {
            match packet {
                Packet::Request(request) => {
                    let pages = self.serve(at, &request)?;
                    self.send(1 - at, Packet::Answer(request, pages));
                }
                Packet::Answer(request, Ok(pages)) => self.receive(at, *request, pages)?,
                Packet::Answer(request, Err(failure)) => self.fail(at, request.step, &failure),
            }
        }
        let at = self.random.below(2) as usize;
        match self.random.below(8) as usize {
            number @ 0..4 => {
                let site = &mut self.sites[number % 2];
                self.watchers[number].poll(site, &self.oracle, &mut self.figures).context("a watch")
            }
            4 => self.oracle.check_past(
                at,
                &*self.sites[at].replica(),
                &mut self.random,
                &mut self.figures,
            ),
            _ => Ok(()),
        }
    }

    fn send(&mut self, to: usize, packet: Packet) {
        let is_late = !self.is_calm && self.random.chance(30);
        let delay = if is_late { self.random.magnitude(2, 200) } else { 1 };
        if self.tick >= self.cut_until {
            self.packets.entry(self.tick + delay).or_default().push((to, packet));
        }
    }

    fn request(&mut self, at: usize) -> Result<()> {
        let view = if self.random.chance(100) {
            self.sites[at].replica()
        } else {
            self.sites[at].newest()
        };
        let Ok((_, Some(mut request))) =
            links::next_request(&*view, &self.plan.scope, read::time(&*view)?)
        else {
            return Ok(());
        };
        request.page_bytes = self.random.magnitude(256, 16_000) as u32;
        self.fetchers[at].pacer.size(&mut request, self.random.magnitude(256, 64_000));
        self.fetchers[at].due = self.tick + self.random.between(2, 30);
        match self.fetchers[at].early.take().filter(|it| links::is_same_request(&it.0, &request)) {
            Some((_, pages)) => return self.receive(at, request, pages),
            None => self.send(1 - at, Packet::Request(request.into())),
        }
        Ok(())
    }

    fn receive(&mut self, at: usize, request: PageRequest, pages: Vec<Bytes>) -> Result<()> {
        let step = request.step;
        self.fetchers[at].early = match links::following_request(request, &pages) {
            Some(early) if self.tick >= self.cut_until => {
                self.serve(1 - at, &early)?.ok().map(|pages| (early, pages))
            }
            _ => None,
        };
        self.propose_page(at, step, pages.into());
        Ok(())
    }

    fn serve(&mut self, at: usize, request: &PageRequest) -> Result<Result<Vec<Bytes>, Failure>> {
        let (newest, replica) = (self.sites[at].newest(), self.sites[at].replica());
        let now_ms = read::time(&*newest)?.monotonic_ms;
        for (command, _) in links::prepare(&*newest, request, now_ms).unwrap_or_default() {
            self.sites[at].propose(command);
        }
        // Nodes answer from the newest state. A cursor must be safe at any replica anyway.
        let old = request
            .cursor
            .as_ref()
            .and_then(|_| links::read_pages(&*replica, request, now_ms).ok());
        let pages = match old.filter(|pages| pages[0].lineage.is_empty()) {
            Some(pages) => Ok(pages),
            None => links::read_pages(&*newest, request, now_ms).map_err(Failure::from),
        };
        if let Err(
            failure @ Failure {
                code: Code::Corrupt | Code::CursorInvalid | Code::Unavailable, ..
            },
        ) = &pages
        {
            bail!("the source cannot answer: {failure}");
        }
        self.figures.resyncs +=
            u64::from(request.cursor.is_some() && pages.as_ref().is_ok_and(|it| it[0].has_gap));
        Ok(pages.map(|pages| pages.iter().map(|page| page.encode_to_vec().into()).collect()))
    }

    fn propose_page(&mut self, at: usize, step: Index, mut pages: VecDeque<Bytes>) {
        let fetcher = &mut self.fetchers[at];
        let Some(page) = pages.pop_front() else {
            fetcher.early.iter_mut().for_each(|(early, _)| early.step = step);
            return fetcher.due = self.tick;
        };
        (fetcher.applying, fetcher.due) = (Some((step, pages)), fetcher.due.max(self.tick + 5));
        let receive = LinkCommand::Receive { step, page, age_ms: 0, wire_bytes: 0 };
        self.sites[at].propose(Command::Link(self.plan.scope.clone(), receive));
    }

    fn page_applied(&mut self, at: usize, entry: &Entry) -> Result<()> {
        let Some(Command::Link(_, LinkCommand::Receive { step, .. })) = entry.command else {
            return Ok(());
        };
        match (&entry.reply, self.fetchers[at].applying.take_if(|(own, _)| *own == step)) {
            (Ok(_), Some((_, pages))) => self.propose_page(at, entry.index, pages),
            (Err(failure), _) => {
                let is_expected = matches!(
                    failure.code,
                    Code::ConditionFailed
                        | Code::Diverged
                        | Code::LinkNotFound
                        | Code::HasDependants
                );
                ensure!(is_expected, "the receiver refuses a page: {failure}");
                self.fail(at, step, failure);
            }
            (Ok(_), None) => {}
        }
        Ok(())
    }

    fn fail(&mut self, at: usize, step: Index, failure: &Failure) {
        if let (_, Some(failure)) = self.fetchers[at].pacer.failed(failure, self.oracle.link(at)) {
            self.sites[at].propose(Command::Link(
                self.plan.scope.clone(),
                LinkCommand::Fail { step, failure },
            ));
        }
    }
}
