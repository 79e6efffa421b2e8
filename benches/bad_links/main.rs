//! Measures how much of the bandwidth of a bad network link ratoon's transfers use, compared with
//! TCP with BBR and with Cubic on the same link. The nodes are real processes. docs/benchmarks.md
//! explains the results.

mod clients;
#[path = "../support/ip_link.rs"]
mod ip_link;
mod links;
mod network;
#[allow(dead_code, reason = "this benchmark uses only a part of it")]
#[path = "../support/mod.rs"]
mod support;
mod tcp;
mod transfers;

use std::net::SocketAddr;
use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use links::BadLink;
use network::Network;
use serde::Serialize;
use support::arguments::Common;
use support::machine::Machine;
use support::report::{Spread, shown};
use support::{Failed, report};
use transfers::Setup;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    /// Names of links, separated by commas, or `all`.
    #[arg(long, value_delimiter = ',', default_value = "loss-2")]
    links: Vec<String>,
    /// What crosses each link, separated by commas [default: depends on the link].
    #[arg(long, value_delimiter = ',')]
    transfers: Vec<Transfer>,
    /// Each payload is what its link can carry in this time.
    #[arg(long, default_value_t = 20.0)]
    seconds: f64,
    /// Nodes of the near cluster.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// The benchmark runs itself with this flag, as the far end of a TCP connection.
    #[arg(long, hide = true)]
    receive_tcp: Option<SocketAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize)]
enum Transfer {
    Snapshot,
    Packs,
    Log,
    /// The Raft log, to a node that was stopped.
    CatchUp,
    Fetch,
    /// TCP with BBR.
    Bbr,
    /// TCP with Cubic.
    Cubic,
    /// TCP with Cubic, while a snapshot crosses the link.
    Shared,
}

#[derive(Clone, Copy, Serialize)]
struct Measured {
    /// Link utilisation: the payload, divided by what the link could have carried in the same time.
    share: f64,
    /// See `BadLink::cost`.
    cost: Option<f64>,
    /// The 99th percentile of the clients' latency during the transfer, divided by that before.
    p99_ratio: Option<f64>,
    elections: u64,
}

#[derive(Serialize)]
struct Row {
    link: &'static str,
    transfer: Transfer,
    /// The error of a run that has failed, for example because it was too slow.
    runs: Vec<Result<Measured, String>>,
}

const COLUMNS: &[&str] =
    &["link", "transfer", "share", "x BBR", "bytes sent", "p99 of clients", "elections"];

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<(), Failed> {
    if let Some(sender) = flags.receive_tcp {
        return tcp::receive(sender, flags.seconds);
    }
    let links = select(&flags.links)?;
    network::isolate()?;
    let machine = Machine::inspect(flags.common.directory()?.path());
    machine.lines().iter().for_each(report::progress);
    let network = Network::create()?;
    let mut rows = Vec::new();
    for link in &links {
        let transfers = if flags.transfers.is_empty() { link.transfers } else { &flags.transfers };
        for &transfer in transfers {
            let mut row = Row { link: link.about, transfer, runs: Vec::new() };
            for _ in 0..flags.common.runs {
                let measured = measure(&flags, &network, link, transfer).await;
                row.runs.push(measured.map_err(|error| error.to_string()));
            }
            report::progress(row.cells(&[]).join(" | "));
            rows.push(row);
        }
    }
    let table = rows.iter().map(|row| row.cells(&rows)).collect();
    report::result(&machine.lines(), COLUMNS, table, &[]);
    let document = serde_json::json!({"machine": machine, "seconds": flags.seconds, "rows": rows});
    flags.common.json.iter().try_for_each(|path| report::write_json(path, "bad_links", &document))
}

fn select(names: &[String]) -> Result<Vec<BadLink>, Failed> {
    let all = links::all();
    if names == ["all"] {
        return Ok(all);
    }
    let known: Vec<&str> = all.iter().map(|link| link.name).collect();
    let find = |name: &String| match all.iter().find(|link| link.name == name) {
        Some(link) => Ok(link.clone()),
        None => Err(format!("there is no link {name:?}, only {}", known.join(", ")).into()),
    };
    names.iter().map(find).collect()
}

async fn measure(
    flags: &Flags,
    network: &Network,
    link: &BadLink,
    transfer: Transfer,
) -> Result<Measured, Failed> {
    let setup = Setup::new(flags, network, link).await?;
    match transfer {
        Transfer::Snapshot => setup.snapshot().await,
        Transfer::Packs => setup.packs().await,
        Transfer::Log => setup.log().await,
        Transfer::CatchUp => setup.catch_up().await,
        Transfer::Fetch => setup.fetch().await,
        Transfer::Bbr => setup.tcp("bbr").await,
        Transfer::Cubic => setup.tcp("cubic").await,
        Transfer::Shared => setup.cubic_beside_snapshot().await,
    }
}

impl Row {
    fn spread(&self, of: impl Fn(&Measured) -> Option<f64>) -> Option<Spread> {
        Spread::of(self.runs.iter().flatten().filter_map(of))
    }

    /// `all` has the row of TCP BBR on the same link, if that was measured.
    fn cells(&self, all: &[Row]) -> Vec<String> {
        let bbr = all.iter().find(|row| row.link == self.link && row.transfer == Transfer::Bbr);
        let bbr = bbr.and_then(|row| row.spread(|run| Some(run.share)));
        let share = match self.runs.iter().find_map(|run| run.as_ref().err()) {
            Some(error) => error.clone(),
            None => shown(self.spread(|run| Some(run.share))),
        };
        vec![
            self.link.to_owned(),
            format!("{:?}", self.transfer),
            share,
            shown(self.spread(|run| Some(run.share / bbr?.median))),
            shown(self.spread(|run| run.cost)),
            shown(self.spread(|run| run.p99_ratio)),
            self.runs.iter().flatten().map(|run| run.elections).sum::<u64>().to_string(),
        ]
    }
}
