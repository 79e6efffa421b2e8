//! Files and backups: the code of the nodes runs as tasks over one committed log. Nodes lag, crash, join,
//! leave, and wrongly believe that they lead. Proposals and requests for objects are lost, late or repeated,
//! and object stores answer wrongly.
//!
//! Raft itself does not run here; the other simulations cover it.

mod actors;
mod checks;
mod node;
mod world;

use anyhow::{Result, ensure};
use ratoon_core::proto::v1::BackupAction;
use ratoon_core::state::{backups, read};
use ratoon_core::types::{CollectionCommand, Dependants};

use crate::figures::Figures;
use crate::run::{Options, Report, catch};
use actors::{BACKUP_URL, namespace, set_backup};
use world::Sim;
pub(crate) use world::{Woken, at_once};

const SECONDS_DEFAULT: u64 = 60;
/// Longer than any delay of a message.
const DELAY_MS_MAX: u64 = 30_000;
const CALM_ROUNDS_MAX: usize = 60;

pub fn run(options: &Options) -> Report {
    let sim = Sim::new(options);
    let seconds = if options.steps == 0 { SECONDS_DEFAULT } else { options.steps };
    let result = catch(|| sim.run(play(sim.clone(), seconds)));
    let world = sim.lock();
    let violation =
        result.err().map(|error| format!("at entry {}: {error:#}", world.state.applied()));
    let figures = Figures { seeds: 1, entries: world.state.applied(), ..world.figures };
    Report { figures, trace_hash: world.trace.hash(), violation }
}

async fn play(sim: Sim, seconds: u64) -> Result<()> {
    actors::set_up(&sim)?;
    for _ in 0..seconds {
        actors::act(&sim)?;
        sim.sleep(1_000).await;
    }
    actors::end_faults(&sim);
    sim.skip(DELAY_MS_MAX);
    settle(&sim, checks::is_replicated).await?;
    checks::all_files(&sim).await?;
    back_up(&sim, BackupAction::Create, None).await?;
    checks::restore_points(&sim, 6)?;
    for name in read::collection_names(&*sim.view(), &namespace())? {
        let drop = CollectionCommand::Drop { name, dependants: Dependants::Detach };
        settle(&sim, |sim| Ok(sim.execute(drop.clone())?.map(|_| ())?)).await?;
    }
    settle(&sim, checks::is_empty).await?;
    back_up(&sim, BackupAction::Prune, Some(0)).await?;
    checks::restore_points(&sim, 1)?;
    checks::is_pruned(&sim)
}

/// Lets hours pass until a check holds.
async fn settle(sim: &Sim, check: impl Fn(&Sim) -> Result<()>) -> Result<()> {
    for _ in 0..CALM_ROUNDS_MAX {
        sim.sleep(2_000).await;
        if check(sim).is_ok() {
            return Ok(());
        }
        sim.skip(1_200_000);
    }
    check(sim)
}

async fn back_up(sim: &Sim, action: BackupAction, keep_ms: Option<u64>) -> Result<()> {
    let (index, _) = sim.execute(set_backup(action, Some(0), keep_ms))??;
    for _ in 0..CALM_ROUNDS_MAX {
        sim.sleep(1_000).await;
        let progress =
            backups::destination(&*sim.view(), BACKUP_URL)?.status.and_then(|it| it.progress);
        if let Some(progress) = progress.filter(|it| it.served >= index) {
            ensure!(
                progress.index >= index && progress.missing_object.is_empty(),
                "a backup fails without faults: {progress:?}"
            );
            return Ok(());
        }
    }
    anyhow::bail!("a backup never ends")
}
