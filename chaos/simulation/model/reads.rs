//! Compares all kinds of reads with the model.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ratoon_core::store::RequestError;
use ratoon_core::store::read::{self, describe};
use ratoon_model::kv::View;
use ratoon_model::proto::collection_from;
use ratoon_model::types::{
    Code, CollectionName, Failure, Index, Record, Revision, ScanOptions, ScanPage, ScanShow,
};

use super::commands::is_within;
use super::draw::{Draw, KEYS};
use super::figures::Figures;
use super::reference::{ReadView, Reference, Shown};

/// A scan that continues page by page during writes.
pub struct OpenScan {
    collection_id: u64,
    index: Index,
    options: ScanOptions,
    /// Expected records of the remaining pages.
    left: Vec<Shown>,
}

/// Compares the result of one random read.
pub fn check_some(view: &dyn View, draw: &mut Draw<'_>, figures: &mut Figures) -> Result<()> {
    let name = draw.name();
    let revision = draw.revision();
    let context = || format!("a read of {name} at {revision:?}");
    match draw.random.below(5) {
        0 => check_describe(view, draw.model, &name),
        1 => {
            let count = draw.random.below(6);
            let keys: Vec<Bytes> = (0..count).map(|_| draw.key()).collect();
            check_multi_get(view, draw.model, &name, &keys, &revision)
        }
        2 | 3 => {
            let options = ScanOptions { revision: revision.clone(), ..scan_options(draw) };
            let scan = begin_scan(view, draw.model, &name, options, figures)?;
            let mut scan = scan;
            while let Some(open) = scan {
                scan = next_page(view, draw.model, open, figures)?;
            }
            Ok(())
        }
        _ => check_get(view, draw.model, &name, &draw.key(), &revision),
    }
    .with_context(context)?;
    figures.count("reads compared");
    Ok(())
}

/// Compares all current content.
pub fn check_all(view: &dyn View, model: &Reference, figures: &mut Figures) -> Result<()> {
    let namespaces = read::list_namespaces(view)?.into_iter().map(|info| info.name);
    let namespaces: Vec<String> = namespaces.collect();
    let expected: Vec<String> = model.namespaces.keys().map(ToString::to_string).collect();
    ensure!(namespaces == expected, "the namespaces are {namespaces:?}");
    let clients = read::clients(view)?;
    let expected: Vec<_> = model.clients.values().cloned().collect();
    ensure!(clients == expected, "the clients are {clients:?}");
    let mut names: Vec<(CollectionName, u64)> = Vec::new();
    let listed = read::list_collections(view, None, &Bytes::new(), |_| true).map_err(code)?;
    for info in listed.collections {
        names.push((collection_from(info.name)?, info.collection_id));
    }
    let expected = model.collections.iter().filter_map(|(collection_id, collection)| {
        collection.name().map(|name| (name.clone(), *collection_id))
    });
    let mut expected: Vec<_> = expected.collect();
    expected.sort();
    ensure!(names == expected, "the collections are {names:?}, not {expected:?}");
    for (name, _) in &names {
        check_describe(view, model, name)?;
        for key in KEYS {
            check_get(view, model, name, key, &Revision::Now)?;
        }
        for reverse in [false, true] {
            let options = ScanOptions { reverse, ..ScanOptions::default() };
            let mut scan = begin_scan(view, model, name, options, figures)?;
            while let Some(open) = scan {
                scan = next_page(view, model, open, figures)?;
            }
        }
        figures.add("reads compared", KEYS.len() as u64 + 3);
    }
    Ok(())
}

fn code(error: RequestError) -> anyhow::Error {
    anyhow::anyhow!(Failure::from(error))
}

/// The result of a read; None if it was refused as expected.
fn agreed<T>(got: Result<T, RequestError>, expected: Option<Code>) -> Result<Option<T>> {
    match (got.map_err(Failure::from), expected) {
        (Ok(got), None) => Ok(Some(got)),
        (Err(failure), Some(code)) if failure.code == code => Ok(None),
        (Ok(_), Some(code)) => bail!("it succeeded instead of failing with {code:?}"),
        (Err(failure), None) => bail!("it failed: {failure}"),
        (Err(failure), Some(code)) => bail!("it failed, but not with {code:?}: {failure}"),
    }
}

fn check_get(
    view: &dyn View,
    model: &Reference,
    name: &CollectionName,
    key: &[u8],
    revision: &Revision,
) -> Result<()> {
    let read_view = model.resolve(name, revision, model.index());
    let got = read::get(view, name, key, revision);
    let Some(got) = agreed(got, read_view.err())? else { return Ok(()) };
    let expected = read_view.ok().and_then(|read_view| read_view.get(key));
    same(key, got.as_ref(), expected.as_ref())
}

fn same(key: &[u8], got: Option<&Record>, expected: Option<&Shown>) -> Result<()> {
    let is_same = match (got, expected) {
        (Some(got), Some(expected)) => expected.is(got),
        (None, None) => true,
        _ => false,
    };
    let key = key.escape_ascii();
    ensure!(is_same, "key \"{key}\" holds {got:?}, the model has {expected:?}");
    Ok(())
}

fn check_multi_get(
    view: &dyn View,
    model: &Reference,
    name: &CollectionName,
    keys: &[Bytes],
    revision: &Revision,
) -> Result<()> {
    let read_view = model.resolve(name, revision, model.index());
    let got = read::multi_get(view, name, keys, revision, false);
    let Some((records, looked)) = agreed(got, read_view.err())? else { return Ok(()) };
    ensure!(looked == keys.len(), "{looked} of {} keys were looked up", keys.len());
    let read_view = read_view.ok();
    let found = keys.iter().filter_map(|key| read_view.as_ref()?.get(key));
    same_list(&records, &found.collect::<Vec<_>>())
}

fn same_list(records: &[Record], expected: &[Shown]) -> Result<()> {
    let is_same = records.len() == expected.len()
        && records.iter().zip(expected).all(|(got, expected)| expected.is(got));
    ensure!(is_same, "the records are {records:?}, the model has {expected:?}");
    Ok(())
}

fn check_describe(view: &dyn View, model: &Reference, name: &CollectionName) -> Result<()> {
    let collection_id = model.find(name);
    let refused = collection_id.is_none().then_some(Code::CollectionNotFound);
    let Some(info) = agreed(describe::describe(view, name), refused)? else { return Ok(()) };
    let Some(collection_id) = collection_id else { return Ok(()) };
    let collection = &model.collections[&collection_id];
    let era = collection.era();
    let (created, created_at) = collection.created;
    ensure!(
        (info.collection_id, info.created_index, info.created_unix_ms)
            == (collection_id, created, created_at.unix_ms),
        "its description is {info:?}"
    );
    // The counts of a clone are also inexact if its source had expiring records, or if garbage
    // collection was running on the source. The model does not track this.
    let is_excused = info.inexact && collection.origin.is_some();
    ensure!(is_excused || info.inexact == era.uncounted, "wrong flag for inexact counts: {info:?}");
    let records = model.now(collection_id).all();
    let bytes = records.iter().map(|it| it.record.key.len() + it.record.value.len());
    let expected = (records.len() as u64, bytes.sum::<usize>() as u64);
    let got = (info.records, info.bytes);
    // Expired records are counted until garbage collection deletes them.
    let fits = match era.expires() {
        true => got.0 >= expected.0 && got.1 >= expected.1,
        false => got == expected,
    };
    ensure!(fits || info.inexact, "records and bytes are {got:?}, the model has {expected:?}");
    Ok(())
}

/// The options of a scan without its revision.
pub fn scan_options(draw: &mut Draw<'_>) -> ScanOptions {
    let key = |draw: &mut Draw<'_>, permille| match draw.random.chance(permille) {
        true => draw.key(),
        false => Bytes::new(),
    };
    let prefix = key(draw, 300);
    let prefix = prefix.slice(..prefix.len().min(draw.random.below(3) as usize));
    ScanOptions {
        prefix,
        start: key(draw, 300),
        end: key(draw, 300),
        limit: draw.random.below(4) as u32,
        show: *draw.random.pick(&[
            ScanShow::Records,
            ScanShow::Records,
            ScanShow::Keys,
            ScanShow::Count,
        ]),
        reverse: draw.random.chance(400),
        ..ScanOptions::default()
    }
}

/// Compares the first page of a scan. Returns None if there are no more pages, or if the scan
/// failed as expected.
pub fn begin_scan(
    view: &dyn View,
    model: &Reference,
    name: &CollectionName,
    options: ScanOptions,
    figures: &mut Figures,
) -> Result<Option<OpenScan>> {
    let read_view = model.resolve(name, &options.revision, model.index());
    let page = read::scan(view, name, &options);
    let (Some(page), Ok(read_view), Some(collection_id)) =
        (agreed(page, read_view.err())?, read_view, model.find(name))
    else {
        return Ok(None);
    };
    ensure!(
        page.index == read_view.index,
        "it shows index {}, not {}",
        page.index,
        read_view.index
    );
    let left = expected(&read_view, &options);
    let scan = OpenScan { collection_id, index: read_view.index, options, left };
    take_page(scan, page, figures)
}

fn expected(read_view: &ReadView<'_>, options: &ScanOptions) -> Vec<Shown> {
    let mut left = read_view.all();
    left.retain(|shown| {
        let key = &shown.record.key;
        key.starts_with(&options.prefix) && is_within(key, &options.start, &options.end)
    });
    if options.reverse {
        left.reverse();
    }
    left
}

/// Compares the next page of a scan. Returns None if there are no more pages, or if the scan
/// failed as expected.
pub fn next_page(
    view: &dyn View,
    model: &Reference,
    scan: OpenScan,
    figures: &mut Figures,
) -> Result<Option<OpenScan>> {
    let Some(name) = model.collections[&scan.collection_id].name() else { return Ok(None) };
    let refused = model.read_view_at(scan.collection_id, scan.index, model.index()).err();
    let page = read::scan(view, name, &scan.options);
    let context = || format!("a further page of {name} as of {}: {:?}", scan.index, scan.options);
    match agreed(page, refused).with_context(context)? {
        Some(page) => take_page(scan, page, figures),
        None => Ok(None),
    }
}

fn take_page(
    mut scan: OpenScan,
    page: ScanPage,
    figures: &mut Figures,
) -> Result<Option<OpenScan>> {
    figures.count("pages compared");
    let options = &mut scan.options;
    let counts = options.show == ScanShow::Count;
    let count = if counts { page.count as usize } else { page.records.len() };
    let end = page.cursor.is_empty();
    let limit = options.limit as usize;
    let context = || format!("{options:?} shows {page:?}, the model has {:?}", scan.left);
    ensure!(count <= scan.left.len() && (counts || limit == 0 || count <= limit), context());
    ensure!(end == (count == scan.left.len()), context());
    let rest = scan.left.split_off(count);
    let mut shown = std::mem::replace(&mut scan.left, rest);
    if options.show == ScanShow::Keys {
        for shown in &mut shown {
            shown.record.value = Bytes::new();
            shown.json = None;
        }
    }
    if counts {
        let bytes: usize = shown.iter().map(|it| it.record.key.len() + it.record.value.len()).sum();
        ensure!(page.count_bytes == bytes as u64, "it counts {} bytes", page.count_bytes);
    } else {
        same_list(&page.records, &shown)?;
    }
    options.cursor = page.cursor;
    Ok((!end).then_some(scan))
}
