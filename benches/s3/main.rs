//! Measures PUT, GET and LIST of the S3 endpoint beside MinIO and Garage. docs/benches.md explains the results.

mod floor;
mod servers;
#[allow(dead_code, reason = "each benchmark uses a part")]
#[path = "../support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use bytes::Bytes;
use clap::Parser;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use support::Failed;
use support::arguments::Common;
use support::comparisons::timed;
use support::machine::Machine;
use support::report::{self, Spread, shown};

/// The size of an object, and how many one run writes.
const SIZES: [(&str, usize, usize); 3] =
    [("1 KiB", 1 << 10, 3_000), ("100 KiB", 100 << 10, 1_000), ("10 MiB", 10 << 20, 24)];
const OPERATIONS: [&str; 3] = ["PUT", "GET", "LIST"];
/// One listing would be too short to be timed, so it is repeated for at least this many objects.
const LISTED: usize = 10_000;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    common: Common,
    /// The program `minio`; without it, MinIO is omitted.
    #[arg(long)]
    minio: Option<PathBuf>,
    /// The program `garage`; without it, Garage is omitted.
    #[arg(long)]
    garage: Option<PathBuf>,
    /// Concurrent requests.
    #[arg(long, default_value_t = 8)]
    clients: usize,
    /// Measure only objects of this size.
    #[arg(long, value_parser = SIZES.map(|(name, _, _)| name))]
    size: Option<String>,
}

/// Objects a second in each run: by operation and size, and then by server.
type Rates = BTreeMap<(usize, usize), Vec<Vec<f64>>>;

#[tokio::main]
async fn main() -> ExitCode {
    report::finish(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<(), Failed> {
    let directories =
        [flags.common.directory()?, flags.common.directory()?, flags.common.directory()?];
    let machine = Machine::inspect(directories[0].path());
    let mut servers = vec![servers::ratoon(&flags.common.program, directories[0].path()).await?];
    if let Some(program) = &flags.minio {
        servers.push(servers::minio(program, directories[1].path()).await?);
    }
    if let Some(program) = &flags.garage {
        servers.push(servers::garage(program, directories[2].path()).await?);
    }
    let (mut rates, mut floors) = (Rates::new(), Vec::new());
    for run in 0..flags.common.runs {
        for (size, (name, bytes, count)) in SIZES.into_iter().enumerate() {
            if flags.size.as_ref().is_some_and(|only| only != name) {
                continue;
            }
            let objects = objects(bytes, count);
            // The first server also pays for the growth of the client's heap, so each goes first in turn.
            let turns = servers.iter().enumerate().cycle().skip(run);
            for (position, server) in turns.take(servers.len()) {
                let measured =
                    measure(&server.s3, &format!("data/{run}-{size}"), &objects, flags.clients)
                        .await?;
                report::progress(format!(
                    "{}, {name}: {measured:.0?} objects a second",
                    server.name
                ));
                for (operation, rate) in measured.into_iter().enumerate() {
                    let by_server = rates
                        .entry((operation, size))
                        .or_insert_with(|| vec![Vec::new(); servers.len()]);
                    by_server[position].push(rate);
                }
            }
            if size + 1 == SIZES.len() {
                floors.push(floor::run(directories[0].path(), &objects, flags.clients).await?);
            }
        }
    }
    let names: Vec<_> = servers.iter().map(|server| server.name).collect();
    let note = Spread::of(floors).map(|spread| {
        let floor = shown(Some(spread));
        format!("the floor of the largest PUT, without ratoon's code, is {floor} objects a second")
    });
    show(&rates, &names, note.as_slice(), &machine, &flags.common)
}

/// All differ, because ratoon and Garage store equal content once.
fn objects(bytes: usize, count: usize) -> Vec<Bytes> {
    let object = |_| {
        let mut content = vec![0; bytes];
        rand::fill(&mut content[..]);
        content.into()
    };
    (0..count).map(object).collect()
}

/// Objects a second for each of `OPERATIONS`. Fails if the server returns anything wrong.
async fn measure(
    s3: &AmazonS3,
    directory: &str,
    objects: &[Bytes],
    clients: usize,
) -> Result<[f64; 3], Failed> {
    let path = |number: usize| Path::from(format!("{directory}/{number}"));
    let put =
        async |number: usize| s3.put(&path(number), objects[number].clone().into()).await.map(drop);
    let get = async |number: usize| match s3.get(&path(number)).await?.bytes().await?
        == objects[number]
    {
        true => Ok(()),
        false => Err(Failed::from("an object has other content")),
    };
    let list = async |_| {
        let listed: Vec<_> = s3.list(Some(&Path::from(directory))).try_collect().await?;
        (listed.len() == objects.len())
            .then_some(())
            .ok_or_else(|| Failed::from("a listing is incomplete"))
    };
    let numbers = || stream::iter(0..objects.len());
    let put_ms = timed(numbers().map(put).buffer_unordered(clients).try_collect::<()>()).await?;
    let get_ms = timed(numbers().map(get).buffer_unordered(clients).try_collect::<()>()).await?;
    let listings = LISTED.div_ceil(objects.len());
    let list_ms =
        timed(stream::iter(0..listings).then(list).try_collect::<()>()).await? / listings as f64;
    Ok([put_ms, get_ms, list_ms].map(|ms| 1000.0 * objects.len() as f64 / ms))
}

fn show(
    rates: &Rates,
    names: &[&str],
    notes: &[String],
    machine: &Machine,
    flags: &Common,
) -> Result<(), Failed> {
    let ratios: Vec<_> = names[1..].iter().map(|name| format!("ratoon / {name}")).collect();
    let ratios = ratios.iter().map(String::as_str);
    let columns: Vec<_> =
        ["objects a second"].into_iter().chain(names.iter().copied()).chain(ratios).collect();
    let row = |((operation, size), by_server): (&(usize, usize), &Vec<Vec<f64>>)| {
        let mut row = vec![format!("{}, {}", OPERATIONS[*operation], SIZES[*size].0)];
        row.extend(by_server.iter().map(|runs| shown(Spread::of(runs.iter().copied()))));
        for runs in &by_server[1..] {
            row.push(shown(Spread::of(
                by_server[0].iter().zip(runs).map(|(own, other)| own / other),
            )));
        }
        row
    };
    let rows: Vec<_> = rates.iter().map(row).collect();
    let document =
        serde_json::json!({"machine": machine, "columns": columns, "rows": rows, "notes": notes});
    report::result(&machine.lines(), &columns, rows, notes);
    flags.json.iter().try_for_each(|path| report::write_json(path, "s3", &document))
}
