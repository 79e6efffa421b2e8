//! Passes a checked input to the importer of the client library.

use ratoon_api::types::Failure;
use ratoon_client::import::{Feed, Sorted};

use super::files;
use super::files::LocalFile;
use super::input::{Input, Item, Plan, Skip};
use crate::failure::CliError;
use crate::text::Listing;

/// The input, after it was checked.
pub struct Checked {
    pub input: Input,
    pub plan: Plan,
    pub skip: Skip,
    /// A sorted copy of the records. If present, it is read instead of the input.
    pub sorted: Option<Sorted>,
}

impl Checked {
    /// Passes the input to `feed`, and returns the files of a tree that could not be read.
    /// Unreadable files are tolerated only in a tree that `replaces` no records. Any other input
    /// fails unless it is read as a whole.
    pub fn feed(&self, feed: &mut Feed, replaces: bool) -> Result<Listing, CliError> {
        if let Some(sorted) = &self.sorted {
            feed_first_of_each_key(feed, sorted)?;
            return Ok(Listing::default());
        }

        let mut records = 0;
        let mut unread_files = Vec::new();
        let mut result = Ok(());
        let mut unread = self.input.read(&self.plan, self.skip, &mut |item| {
            if !matches!(item, Item::Skipped(_) | Item::Link(_)) {
                records += 1;
            }
            result = add(feed, item, &mut unread_files);
            result.is_ok()
        });
        result?;

        for problem in unread_files {
            unread.push(|| problem);
        }

        if matches!(self.input, Input::Tree(_)) && !replaces {
            return Ok(unread);
        }

        let planned = self.plan.records;
        if unread.count == 0 && records < planned {
            unread.push(|| {
                format!("it has shrunk from {planned} to {records} records since it was checked")
            });
        }

        if unread.count > 0 {
            let message = format!("could not read the whole input:\n{}", unread.text());
            return Err(CliError::refused(
                "file",
                message,
                "run it again when the input can be read",
            ));
        }
        Ok(unread)
    }
}

/// Feeds only the first record of each key. Duplicates get here only if bad lines are skipped;
/// otherwise the check has already rejected them.
fn feed_first_of_each_key(feed: &mut Feed, sorted: &Sorted) -> Result<(), Failure> {
    // No key is empty.
    let mut last_key = Vec::new();
    feed.put_sorted(sorted, |record| {
        let is_first = record.key != last_key;
        record.key.clone_into(&mut last_key);
        is_first
    })
}

fn add(feed: &mut Feed, item: Item, unread: &mut Vec<String>) -> Result<(), Failure> {
    match item {
        Item::Record(record) => feed.put((&record).into())?,
        Item::File(key, path) => {
            match feed.upload(async |upload| files::read(upload, key, &path).await)? {
                LocalFile::Uploaded(record) => feed.put((&record).into())?,
                LocalFile::Unreadable(error) => unread.push(error.to_string()),
            }
        }
        Item::Skipped(key) => feed.keep(&key)?,
        Item::Link(key) => {
            feed.keep(&key)?;
            feed.keep_prefix(&[&key[..], b"/"].concat())?;
        }
    }
    Ok(())
}
