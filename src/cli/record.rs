//! Arguments of `put` and `patch`: a key, and content from the command line, stdin, a file or a URL.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use clap::{ArgGroup, Args};
use futures::{StreamExt, TryStreamExt, stream};

use super::address::{self, Address};
use super::content::{self, Content, ExpectedDigest};
use super::context::Context;
use super::failure::CliError;
use super::location::{self, Location};
use super::parse;
use ratoon_api::limits::VALUE_BYTES_MAX;
use ratoon_api::types::{Action, Condition, Write};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("content").required(true).args(["value", "file"])))]
pub struct RecordArguments {
    /// The collection.
    #[arg(value_name = "NS/NAME", value_parser = address::collection)]
    pub target: Address,
    /// The key, 1 B to 4 KiB.
    pub key: OsString,
    /// The value; `-` reads it from stdin.
    value: Option<OsString>,
    /// Read the content from this path, or from an https, http, s3, gs or az URL.
    #[arg(long, value_name = "PATH", value_parser = location::readable())]
    pub file: Option<Location>,
    /// Write nothing unless the content of --file has this digest: sha256:HEX or blake3:HEX.
    #[arg(long, conflicts_with = "value", value_parser = content::expected_digest)]
    pub digest: Option<ExpectedDigest>,
    /// KEY is given in hexadecimal.
    #[arg(long)]
    pub key_hex: bool,
    /// Write only if the record has this version (compare-and-swap).
    #[arg(long, value_name = "VERSION")]
    pub if_version: Option<u64>,
}

impl RecordArguments {
    /// A write of the key, with the precondition of `--if-version`.
    pub fn write(&self, action: Action) -> Result<Write, CliError> {
        let key = parse::key(&self.key, self.key_hex)?;
        let condition = self.if_version.map_or(Condition::Always, Condition::Version);
        Ok(Write { condition, ..Write::new(&self.target.collection, key, action) })
    }

    pub fn open(&self, context: &Context) -> Result<Content, CliError> {
        match (&self.file, &self.value) {
            (Some(file), _) => content::open(context, file, self.digest.clone()),
            (None, Some(value)) if value == "-" => {
                content::open(context, &Location::Local(value.into()), None)
            }
            (None, Some(value)) => {
                Ok(stream::iter([Ok(Bytes::copy_from_slice(value.as_bytes()))]).boxed())
            }
            (None, None) => unreachable!("clap requires a value or a file"),
        }
    }
}

/// Reads until the content ends, or until it has read more than `bytes_max`.
pub async fn read_head(content: &mut Content, bytes_max: usize) -> Result<Bytes, CliError> {
    let mut head = Vec::new();
    while head.len() <= bytes_max
        && let Some(data) = content.try_next().await?
    {
        head.extend_from_slice(&data);
    }
    Ok(head.into())
}

/// Reads a file; None if it is larger than the value limit.
pub fn read_file(path: &Path) -> Result<Option<Vec<u8>>, CliError> {
    File::open(path)
        .and_then(read_value)
        .map_err(CliError::file(format!("could not read the value from {}", path.display())))
}

/// Reads a value; `None` if it is over the limit. It reads at most one byte beyond the limit.
fn read_value(input: impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut value = Vec::new();
    input.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value)?;
    Ok((value.len() <= VALUE_BYTES_MAX).then_some(value))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_value_can_have_the_maximum_size_but_no_more() {
        let endless = || io::repeat(7);
        let full = read_value(endless().take(VALUE_BYTES_MAX as u64)).unwrap();
        assert_eq!(full.unwrap().len(), VALUE_BYTES_MAX);
        assert_eq!(read_value(endless()).unwrap(), None);
    }
}
