//! The scenarios that the binary `ratoon` does not have.

mod failpoints;
mod full_disk;
mod pair;
mod power_loss;
mod upgrade;

use std::num::NonZero;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use ratoon_model::limits::MIB;
use ratoon_runner::scenario::{CLUSTER, Scenario, TRANSFER, at_least};
use ratoon_runner::{Check, Report, RunOptions, in_directory};

/// Random faults under the usual test clients and checks.
pub const AUDITED: &[Scenario] = &[
    Scenario {
        name: "full-disk",
        about: "the disk of a pulling node becomes full, and gets free space again; needs root",
        dataset_bytes: 40 * MIB as u64,
        minimum: at_least(2, 1, 0),
        run: |cluster| Box::pin(full_disk::run(cluster)),
        ..TRANSFER
    },
    Scenario {
        name: "power-loss",
        about: "receiver, source, leader or all nodes lose power, and unsynced data; needs FUSE",
        dataset_bytes: 48 * MIB as u64,
        writes_per_minute_min: 100,
        minimum: at_least(4, 1, 1),
        set_up: power_loss::mount_disk,
        run: |cluster| Box::pin(power_loss::run(cluster)),
        ..TRANSFER
    },
    Scenario {
        name: "upgrade",
        about: "the nodes are upgraded, rolled back, upgraded again and finalized, among faults",
        minimum: at_least(20, 3, 0),
        run: |cluster| Box::pin(upgrade::run(cluster)),
        ..CLUSTER
    },
];

pub const SCRIPTS: &[Script] = &[
    Script {
        name: "failpoints",
        about: "a node crashes at every failpoint, and is slow there",
        play: |stage| Box::pin(failpoints::run(stage)),
    },
    Script {
        name: "fetch",
        about: "1 GB is fetched from another cluster, with a cut at every 5% and kills at both ends",
        play: |stage| Box::pin(pair::fetch(stage)),
    },
    Script {
        name: "promotions",
        about: "a mirror and its source change roles 20 times, with writers in both clusters",
        play: |stage| Box::pin(pair::promotions(stage)),
    },
    Script {
        name: "watch",
        about: "a fast and a slow consumer watch a collection while 20 leaders are killed",
        play: |stage| Box::pin(pair::watch(stage)),
    },
];

/// A scenario with fixed steps, and with clients and checks of its own.
pub struct Script {
    pub name: &'static str,
    pub about: &'static str,
    play: for<'a> fn(&'a Stage<'a>) -> LocalBoxFuture<'a, Result<Vec<Check>>>,
}

/// Which part of a script runs.
#[derive(Debug, clap::Args)]
pub struct Selection {
    /// For fixed steps: run only one in N of them, or with that share of the data.
    #[arg(long, value_name = "N", default_value = "1")]
    sample: NonZero<usize>,
    /// For `failpoints`: only those whose names have this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    only: String,
}

/// What a script runs with.
struct Stage<'a> {
    program: &'a Path,
    directory: &'a Path,
    selection: &'a Selection,
}

impl Script {
    pub async fn run(&self, options: &RunOptions, selection: &Selection) -> Result<Report> {
        let began = Instant::now();
        in_directory(options, async |directory| {
            let stage = Stage { program: &options.program, directory, selection };
            let checks = (self.play)(&stage).await?;
            Ok(Report {
                scenario: self.name.to_owned(),
                about: self.about.to_owned(),
                seconds: began.elapsed().as_secs_f64(),
                verdict: Report::verdict_of(&checks),
                checks,
                ..Report::default()
            })
        })
        .await
    }
}

/// A check from what was seen to hold, or from what went wrong.
fn check(name: impl Into<String>, result: Result<String>) -> Check {
    let ok = result.is_ok();
    Check { name: name.into(), ok, detail: result.unwrap_or_else(|error| format!("{error:#}")) }
}
