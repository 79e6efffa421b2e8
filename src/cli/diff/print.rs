//! Prints the pages of a diff in one of its forms.

use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};

use super::screen::Screen;
use crate::failure::CliError;
use crate::output::Output;
use crate::{record_json, text};
use ratoon_api::diff::{
    COMPARED_BYTES_MAX, CollectionChange, CollectionChanges, Line, Operation, Patch, Side, Stat,
    Style, is_marker, qualify_keys,
};
use ratoon_api::documents::set_key;
use ratoon_api::proto::collection_from;
use ratoon_api::types::{Failure, Index, Record, Revision, Scope};
use ratoon_api::v1::{self, DiffResponse, Difference};
use ratoon_client::{Client, Diff};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    Keys,
    /// Like `Keys`, but only the conflicts.
    Conflicts,
    Values,
    Patch,
    Stat,
}

pub struct Printer {
    pub output: Output,
    pub form: Form,
}

#[derive(Default)]
pub struct Printed {
    /// The differences, including those of collections as a whole.
    pub count: u64,
    /// Those of them that are conflicts.
    pub conflicts: u64,
    /// The reason of the first conflict of a collection as a whole.
    pub collection_conflict: Option<String>,
    /// The index at which the new side was read.
    pub to_index: Index,
}

/// A collection at the index at which the diff reads it.
struct Origin<'a> {
    client: &'a Client,
    collection: &'a Option<v1::CollectionName>,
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
        let name = collection_from(self.collection.clone())?;
        let revision = Revision::Index(self.index);
        let mut download = self.client.read_file(&name, record, &revision)?;
        let mut content = BytesMut::new();
        while let Some(piece) = download.next().await? {
            content.extend_from_slice(&piece);
        }
        Ok(content.freeze())
    }
}

impl Printer {
    pub fn is_keys_only(&self) -> bool {
        matches!(self.form, Form::Keys | Form::Conflicts)
    }

    /// Prints all pages of a diff. `scope` is either side of the diff.
    pub async fn all(
        &self,
        client: &Client,
        mut diff: Diff,
        scope: &Scope,
    ) -> Result<Printed, CliError> {
        let mut screen = None;
        let mut stat = Stat::default();
        let mut printed = Printed::default();
        let mut changes = CollectionChanges::default();
        let mut collections = Vec::new();

        while let Some(mut page) = diff.next().await? {
            printed.to_index = page.to_index;
            if scope.name.is_none() {
                qualify_keys(&mut page);
            }

            if let Some(change) = changes.in_page(&page)
                && (change.is_conflict() || self.form != Form::Conflicts)
            {
                printed.count += 1;
                if change.is_conflict() {
                    printed.conflicts += 1;
                    printed.collection_conflict =
                        printed.collection_conflict.or(change.reason.clone());
                }
                match self.form {
                    Form::Stat => collections.push(change),
                    _ => self.print(&mut screen, &[self.collection_line(&change)])?,
                }
            }

            page.differences.retain(|found| found.conflict || self.form != Form::Conflicts);
            printed.count += page.differences.len() as u64;
            printed.conflicts +=
                page.differences.iter().filter(|found| found.conflict).count() as u64;
            page.differences.iter().for_each(|difference| stat.add(difference));
            if self.form != Form::Stat {
                self.page(client, &page, &mut screen).await?;
            }
        }
        drop(screen);

        if self.form == Form::Stat {
            let mut document = stat.json();
            document["to_index"] = printed.to_index.into();
            document["collections"] = json!(collections);
            let mut lines: Vec<String> = collections.iter().map(collection_text).collect();
            lines.push(text::table(&Stat::HEADER, &[1, 2, 3, 4, 5], stat.rows()));
            self.output.result(document, &lines.join("\n"))?;
        }

        if stat.folder_markers > 0 && !self.output.json {
            let markers = text::counted(stat.folder_markers, "folder marker");
            self.output.note(&format!("not shown: {markers}"));
        }
        Ok(printed)
    }

    fn collection_line(&self, change: &CollectionChange) -> Line {
        let style = match change.op {
            "add" => Style::Added,
            "delete" => Style::Removed,
            _ => Style::Heading,
        };
        if self.output.json {
            Line(style, json!(change).to_string())
        } else {
            Line(style, collection_text(change))
        }
    }

    async fn page(
        &self,
        client: &Client,
        page: &DiffResponse,
        screen: &mut Option<Screen>,
    ) -> Result<(), CliError> {
        let origins = [
            Origin { client, collection: &page.from, index: page.from_index },
            Origin { client, collection: &page.to, index: page.to_index },
        ];
        let mut lines = Vec::new();
        for difference in
            page.differences.iter().filter(|found| self.output.json || !is_marker(found))
        {
            lines.extend(self.lines(difference, &origins).await?);
            // A patch can be much larger than its page.
            if self.form == Form::Patch {
                self.print(screen, &std::mem::take(&mut lines))?;
            }
        }
        self.print(screen, &lines)
    }

    /// Prints lines. The pager starts only with the first line, so that it does not hide an error
    /// or a wait notice.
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
            return Ok(vec![if self.output.json {
                Line(Style::Plain, document(difference, has_values).to_string())
            } else {
                summary(difference, has_values)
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

fn collection_text(
    CollectionChange { op, collection, new_name, reason }: &CollectionChange,
) -> String {
    match new_name.as_ref().or(reason.as_ref()) {
        Some(detail) => format!("{op} collection\t{collection}\t{detail}"),
        None => format!("{op} collection\t{collection}"),
    }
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
    set_key(&mut document, "key", key);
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
        let to = Some(Record { value: value.into(), ..Default::default() });
        Difference { key: key.into(), to, ..Default::default() }
    }

    #[test]
    fn a_summary_has_values_only_on_request() {
        assert_eq!(summary(&added("k", "v"), false).1, "add\tk");
        assert_eq!(summary(&added("k", "v"), true).1, "add\tk\t-\tv");
    }
}
