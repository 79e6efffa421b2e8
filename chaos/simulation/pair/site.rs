//! One cluster of a pair: a committed log, replicas that lag behind it, and a state that follows it entry
//! by entry. The log comes from whole simulated nodes, or from a queue that delays and loses proposals.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_core::codec::{decode_entry, decode_request, encode_entry, encode_request};
use ratoon_core::kv::{Batch, View};
use ratoon_core::proto::internal::v1::Page;
use ratoon_core::replica::Collector;
use ratoon_core::state::{State, StepSizes, genesis, read};
use ratoon_core::storage::StateStorage;
use ratoon_core::storage::memory::MemoryState;
use ratoon_core::types::{
    ClusterId, Command, Committed, Failure, Index, LinkCommand, Payload, Reply, Role,
};

use crate::cluster::{self, EPOCH_MS, World};
use crate::figures::Figures;
use crate::random::Random;

/// Events of whole nodes in one tick.
const EVENTS_PER_TICK: usize = 60;
const REPLICAS: usize = 3;

/// A committed entry with its result.
pub struct Entry {
    pub index: Index,
    pub command: Option<Command>,
    pub reply: Result<Reply, Failure>,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (index, reply) = (self.index, self.reply.as_ref().map_err(|failure| failure.code));
        match &self.command {
            Some(Command::Link(_, LinkCommand::Receive { page, .. })) => {
                write!(
                    f,
                    "{index}: {reply:?} for {:?}",
                    <Page as prost::Message>::decode(&page[..])
                )
            }
            command => write!(f, "{index}: {reply:?} for {command:?}"),
        }
    }
}

pub struct Site {
    /// None: the fields below replace the nodes.
    world: Option<World>,
    db: MemoryState,
    state: State,
    random: Random,
    clock_ms: u64,
    /// Proposals, each with the time from which on it is committed.
    proposed: Vec<(u64, Bytes)>,
    replicas: VecDeque<Arc<dyn View>>,
    collector: Collector,
}

/// Advances both clusters by one tick.
pub fn pass_time(sites: &mut [Site; 2], ms: u64) -> Result<()> {
    if let [Site { world: Some(one), .. }, Site { world: Some(other), .. }] = sites {
        return (0..EVENTS_PER_TICK).try_for_each(|_| {
            crate::run::step(if one.now_us() <= other.now_us() { one } else { other })
        });
    }
    for site in sites {
        site.clock_ms += ms;
        if site.random.chance(300) {
            site.replicas.push_front(site.newest());
            site.replicas.truncate(REPLICAS);
        }
        if site.random.chance(500)
            && let Some(step) =
                site.collector.next(Role::Leader, &site.db.latest(), site.clock_ms)?
        {
            site.enqueue(step.encode());
        }
    }
    Ok(())
}

impl Site {
    pub fn new(number: u8, with_nodes: bool, skew_ms: u64, mut random: Random) -> Site {
        let (id, db) = (ClusterId([number; 16]), MemoryState::new());
        db.write(&genesis(&cluster::genesis(id))).expect("memory does not fail");
        Site {
            world: with_nodes.then(|| World::paired(random.next_u64(), id)),
            state: State::load(&db.latest()).expect("a new state is valid"),
            collector: Collector::new(StepSizes {
                rows: random.between(16, 80) as usize,
                bytes: 4_000,
                times: 15,
            }),
            clock_ms: EPOCH_MS + skew_ms,
            proposed: Vec::new(),
            replicas: VecDeque::new(),
            db,
            random,
        }
    }

    pub fn index(&self) -> Index {
        self.state.applied()
    }

    pub fn newest(&self) -> Arc<dyn View> {
        self.db.view()
    }

    /// The state of some replica.
    pub fn replica(&mut self) -> Arc<dyn View> {
        let view = match &mut self.world {
            Some(world) => world.some_view(),
            None => self.replicas.get(self.random.below(2 * REPLICAS as u64) as usize).cloned(),
        };
        let is_known =
            |view: &Arc<dyn View>| read::applied(&**view).is_ok_and(|it| it <= self.index());
        view.filter(is_known).unwrap_or_else(|| self.newest())
    }

    pub fn propose(&mut self, command: impl Into<Command>) {
        let request = command.into().into();
        match &mut self.world {
            // The checks of the nodes expect their own collection to be the first.
            Some(_) if read::describe(&self.db.latest(), &cluster::collection()).is_err() => {}
            Some(world) => world.propose_anywhere(&request),
            None => self.enqueue(encode_request(&request)),
        }
    }

    fn enqueue(&mut self, request: Bytes) {
        match self.random.below(50) {
            0 => {}
            1 => self.proposed.push((self.clock_ms + self.random.magnitude(100, 5_000), request)),
            _ => self.proposed.push((0, request)),
        }
    }

    /// Applies the next committed entry.
    pub fn next_entry(&mut self) -> Result<Option<Entry>> {
        let index = self.index() + 1;
        let committed = match &self.world {
            Some(world) => world.checks.entry(index).cloned(),
            None => self.proposed.iter().position(|(due, _)| *due <= self.clock_ms).map(|at| {
                let payload =
                    Payload::Command(encode_entry(self.clock_ms, &self.proposed.remove(at).1));
                Committed { index, term: 1, payload }
            }),
        };
        let Some(committed) = committed else { return Ok(None) };
        let mut batch = Batch::default();
        let reply = self.state.apply(&self.db.latest(), &mut batch, &committed)?.reply;
        self.db.write(&batch)?;
        let command = match committed.payload {
            Payload::Command(entry) => {
                decode_request(decode_entry(entry)?.1).ok().map(|it| it.command)
            }
            _ => None,
        };
        Ok(Some(Entry { index, command, reply }))
    }

    pub fn end_faults(&mut self) {
        self.world.iter_mut().for_each(World::end_faults);
    }

    pub fn judge(&mut self) -> Result<()> {
        ensure!(
            State::load(&self.db.latest())? == self.state,
            "a restart would load another state"
        );
        self.world.iter_mut().try_for_each(crate::run::recover)
    }

    pub fn figures(&self) -> Figures {
        self.world
            .as_ref()
            .map_or(Figures { entries: self.index(), ..Figures::default() }, World::count)
    }
}
