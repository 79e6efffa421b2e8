//! Previews of commands that replace files on this machine, or objects in a store.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use futures::TryStreamExt;

use super::{Loss, Preview};
use crate::context::Context;
use crate::export;
use crate::failure::CliError;
use crate::format::Format;
use crate::location::Location;
use crate::text::{self, Listing};
use crate::{get, object, parse};
use ratoon_api::diff::directory_of_marker;
use ratoon_api::types::{ScanOptions, ScanShow};

pub async fn get(context: &Context, arguments: get::Arguments) -> Result<Preview, CliError> {
    arguments.find(&context.client(&arguments.target)?).await?;
    let loss = match arguments.output {
        Some(Location::Local(path)) => replaced_file(&path),
        Some(Location::Url(url)) => replaced_object(context, &url).await?,
        None => None,
    };
    Ok(Preview { losses: loss.into_iter().collect(), refusal: None })
}

pub async fn export(context: &Context, arguments: export::Arguments) -> Result<Preview, CliError> {
    let format = arguments.format();
    let export::Arguments { source, path, prefix, force, .. } = arguments;
    let client = context.client(&source)?;
    client.describe_collection(&source.collection).await?;
    let path = match path {
        Location::Local(path) => path,
        Location::Url(url) => {
            export::check_format_of_object(format)?;
            let loss = replaced_object(context, &url).await?;
            let refusal = if loss.is_some() && !force { Some(object::exists(&url)) } else { None };
            return Ok(Preview { losses: loss.into_iter().collect(), refusal });
        }
    };
    let refusal = export::check_target(&path, format, force).err();
    if format != Format::Tree {
        return Ok(Preview { losses: replaced_file(&path).into_iter().collect(), refusal });
    }
    let prefix = parse::key_bound(&prefix, false)?;
    let options = ScanOptions {
        prefix: prefix.clone(),
        revision: source.revision,
        show: ScanShow::Keys,
        ..ScanOptions::default()
    };
    let mut records = std::pin::pin!(context.patient(&client).scan(&source.collection, options));
    let mut existing = Listing::default();
    let mut bytes = 0;
    while let Some(record) = records.try_next().await? {
        let relative = &record.key[prefix.len()..];
        if export::is_root_marker(&record.key, &prefix) {
            continue;
        }
        let named = directory_of_marker(relative).unwrap_or(relative);
        if let Some(problem) = export::unsafe_path(named) {
            let message =
                format!("the key {} is no safe path: {problem}", text::escape(&record.key));
            let refusal = CliError::refused("unsafe_keys", message, "use --format jsonl");
            return Ok(Preview { losses: Vec::new(), refusal: Some(refusal) });
        }
        if let Some(file_bytes) = size_of_file(&path.join(OsStr::from_bytes(relative))) {
            existing.push(|| text::escape(relative));
            bytes += file_bytes;
        }
    }
    let loss = Loss::new("overwrite", "files", path.display()).note("those that differ");
    Ok(Preview { losses: loss.listing(existing, Some(bytes)).into_iter().collect(), refusal })
}

fn replaced_file(path: &Path) -> Option<Loss> {
    if path == Path::new("-") {
        return None;
    }
    let bytes = size_of_file(path)?;
    Some(Loss { bytes: Some(bytes), ..Loss::new("overwrite", "file", path.display()) })
}

async fn replaced_object(context: &Context, url: &str) -> Result<Option<Loss>, CliError> {
    let Some(bytes) = object::size(context, url).await? else { return Ok(None) };
    Ok(Some(Loss { bytes: Some(bytes), ..Loss::new("overwrite", "file", url) }))
}

fn size_of_file(path: &Path) -> Option<u64> {
    // The command could not replace a file that it cannot even look up.
    let metadata = fs::metadata(path).ok()?;
    metadata.is_file().then_some(metadata.len())
}
