//! Prints the pages of a diff in one of its forms.

use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};

use super::Operation;
use super::content::{COMPARED_BYTES_MAX, Line, Patch, Side, Style};
use super::screen::Screen;
use super::stat::Stat;
use crate::address::Address;
use crate::export::directory_of_marker;
use crate::failure::CliError;
use crate::output::Output;
use crate::{record_json, text};
use ratoon_api::proto::collection_from;
use ratoon_api::types::{CollectionName, Failure, KeyBounds, Moment, Record};
use ratoon_api::v1::Difference;
use ratoon_client::Client;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    Keys,
    /// Like `Keys`, without the other differences.
    Conflicts,
    Values,
    Patch,
    Stat,
}

pub struct Printer {
    pub output: Output,
    pub form: Form,
    pub bounds: KeyBounds,
}

/// A collection at the index at which the diff reads it.
struct Origin<'a> {
    client: &'a Client,
    collection: &'a CollectionName,
    index: u64,
}

impl Origin<'_> {
    async fn side(&self, record: &Option<Record>) -> Result<Side, Failure> {
        let Some(record) = record else { return Ok(Side::default()) };
        let is_compared = record.content_bytes() <= COMPARED_BYTES_MAX;
        let content = if is_compared { Some(self.content(record).await?) } else { None };
        Ok(Side::new(record, content))
    }

    async fn content(&self, record: &Record) -> Result<Bytes, Failure> {
        let moment = Moment::Index(self.index);
        let mut download = self.client.read_file(self.collection, record, &moment)?;
        let mut content = BytesMut::new();
        while let Some(piece) = download.next().await? {
            content.extend_from_slice(&piece);
        }
        Ok(content.freeze())
    }
}

impl Printer {
    /// Returns the number of differences. Without `from`, they are those of a merge.
    pub async fn all(
        &self,
        client: &Client,
        from: Option<&Address>,
        to: &Address,
    ) -> Result<u64, CliError> {
        let from = from.map(|from| (&from.collection, &from.moment));
        let keys_only = matches!(self.form, Form::Keys | Form::Conflicts);
        let diff = client.diff(from, (&to.collection, &to.moment), keys_only);
        let mut diff = diff.within(&self.bounds);
        let (mut screen, mut stat) = (None, Stat::new());
        let (mut count, mut markers) = (0, 0);
        while let Some(page) = diff.next().await? {
            let origins = [
                Origin { client, collection: &collection_from(page.from)?, index: page.from_index },
                Origin { client, collection: &to.collection, index: page.to_index },
            ];
            let is_wanted = |found: &&Difference| found.conflict || self.form != Form::Conflicts;
            let mut lines = Vec::new();
            for difference in page.differences.iter().filter(is_wanted) {
                count += 1;
                let is_listed = self.output.json && self.form != Form::Stat;
                if is_marker(difference) && !is_listed {
                    markers += 1;
                } else if self.form == Form::Stat {
                    stat.add(difference);
                } else {
                    lines.extend(self.lines(difference, &origins).await?);
                }
                // A patch can be much larger than its page.
                if self.form == Form::Patch {
                    self.print(&mut screen, &std::mem::take(&mut lines))?;
                }
            }
            self.print(&mut screen, &lines)?;
        }
        drop(screen);
        if self.form == Form::Stat {
            let mut document = stat.json();
            document["folder_markers"] = markers.into();
            self.output.result(document, &stat.text())?;
        }
        if markers > 0 {
            self.output.note(&format!("not shown: {}", text::counted(markers, "folder marker")));
        }
        Ok(count)
    }

    /// The pager starts with the first line, so that it does not hide an error or a word while waiting.
    fn print(&self, screen: &mut Option<Screen>, lines: &[Line]) -> Result<(), CliError> {
        if lines.is_empty() {
            return Ok(());
        }
        screen.get_or_insert_with(|| Screen::open(self.output)).print(lines)
    }

    async fn lines(
        &self,
        difference: &Difference,
        [from, to]: &[Origin<'_>; 2],
    ) -> Result<Vec<Line>, Failure> {
        let has_values = self.form == Form::Values;
        if self.form != Form::Patch {
            return Ok(vec![match self.output.json {
                true => Line(Style::Plain, document(difference, has_values).to_string()),
                false => summary(difference, has_values),
            }]);
        }
        let (from, to) = tokio::try_join!(from.side(&difference.from), to.side(&difference.to))?;
        let patch = Patch::new(&from, &to);
        if self.output.json {
            let mut document = document(difference, has_values);
            patch.describe(&mut document);
            return Ok(vec![Line(Style::Plain, document.to_string())]);
        }
        let Line(_, heading) = summary(difference, has_values);
        Ok([Line(Style::Heading, heading)].into_iter().chain(patch.lines()).collect())
    }
}

/// Like git, a diff does not show that a directory comes or goes. It shows any other change of a marker.
fn is_marker(Difference { key, from, to, conflict }: &Difference) -> bool {
    let ((Some(only), None) | (None, Some(only))) = (from, to) else { return false };
    directory_of_marker(key).is_some() && only.content_bytes() == 0 && !conflict
}

fn document(difference: &Difference, has_values: bool) -> Value {
    let Difference { key, from, to, conflict } = difference;
    let encode = |record| record_json::encode(record, has_values);
    let mut document = json!({
        "op": Operation::of(difference).name(),
        "from": from.as_ref().map(encode),
        "to": to.as_ref().map(encode),
        "conflict": conflict,
    });
    record_json::set_key(&mut document, "key", key);
    document
}

fn summary(difference: &Difference, has_values: bool) -> Line {
    let Difference { key, from, to, conflict } = difference;
    let (style, word) = match Operation::of(difference) {
        _ if *conflict => (Style::Heading, "conflict"),
        Operation::Add => (Style::Added, Operation::Add.name()),
        Operation::Change => (Style::Plain, Operation::Change.name()),
        Operation::Delete => (Style::Removed, Operation::Delete.name()),
    };
    let mut cells = vec![word.to_owned(), text::escape(key)];
    if has_values {
        let value = |record| text::value(record, text::escape);
        cells.extend([from, to].map(|side| side.as_ref().map_or("-".to_owned(), value)));
    }
    Line(style, cells.join("\t"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(key: &'static str, value: &'static str) -> Difference {
        let to = Some(Record { value: value.into(), ..Record::default() });
        Difference { key: key.into(), to, ..Difference::default() }
    }

    #[test]
    fn only_an_empty_record_without_a_conflict_is_hidden_as_a_folder_marker() {
        assert!(is_marker(&added("dir/", "")));
        assert!(!is_marker(&added("dir/", "content")) && !is_marker(&added("file", "")));
        assert!(!is_marker(&Difference { conflict: true, ..added("dir/", "") }));
    }

    #[test]
    fn a_summary_has_values_only_on_request() {
        assert_eq!(summary(&added("k", "v"), false).1, "add\tk");
        assert_eq!(summary(&added("k", "v"), true).1, "add\tk\t-\tv");
    }
}
