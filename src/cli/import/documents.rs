//! Reads the records of one file: JSON lines, a JSON array, multi-line JSON documents, CSV with a
//! header, or the members of a JSON object. Except for the last, the format is detected from the
//! first bytes.

use bytes::Bytes;
use ratoon_api::limits::{CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, RECORD_LINE_BYTES_MAX};
use ratoon_api::types::Record;
use serde::de::IgnoredAny;

use super::duplicates::LineNumber;
use super::elements::{Container, ElementReader};
use super::lines::{KeyPath, Line, LineReader, NOT_UTF8};
use super::rows::{HeaderError, RowReader, delimiter};
use super::source::{Input, Source, foreign_format};
use crate::export_marks::Marks;
use crate::failure::CliError;
use crate::{record_json, text};

/// MIME type of a value that is a JSON document.
pub const JSON: &str = "application/json";

/// Where the key of each document is.
#[derive(Clone, Debug)]
pub enum Keys {
    /// In these fields, which are joined by slashes. There is at least one.
    Fields(Vec<KeyPath>),
    /// The documents are the members of an object, and their names are the keys.
    Members,
    /// Each document is a whole record, as an export writes it.
    Exported,
}

/// How documents become records.
#[derive(Clone, Copy, Debug)]
pub struct Mapping<'a> {
    /// Prefix for all keys.
    pub prefix: &'a [u8],
    pub keys: &'a Keys,
    pub value_bytes_max: usize,
}

pub struct Documents<'a> {
    source: &'a Source,
    mapping: Mapping<'a>,
    /// For a CSV file, the columns with the key. They override the fields of the mapping.
    columns: Option<Keys>,
    reader: Reader,
    /// Documents read so far.
    count: u64,
    marks: Marks,
}

enum Reader {
    Lines(LineReader<Input>),
    Elements(ElementReader<Input>),
    Rows(RowReader),
}

pub enum Document {
    Record(Record),
    /// Over the limits; the text describes it. The key is unknown if even the line was too long.
    TooLarge(Option<Bytes>, String),
    /// Not a valid document; the text says what is wrong.
    Bad(String),
    Blank,
}

impl<'a> Documents<'a> {
    /// Opens a file and detects its format.
    pub fn open(source: &'a Source, mapping: Mapping<'a>) -> Result<Self, CliError> {
        let failed = || CliError::file(format!("could not read {source}"));
        let (head, input) = source.open().map_err(failed())?;
        if let Some((what, hint)) = foreign_format(&head) {
            return Err(unknown_format(format!("{source} is {what}"), hint));
        }
        // Even the export of an empty collection has its marks, and a compressed file its header.
        if (head.is_empty() && matches!(mapping.keys, Keys::Exported)) || source.is_empty_archive()
        {
            return Err(truncated(source));
        }

        let limit = match mapping.keys {
            Keys::Fields(_) => mapping.value_bytes_max,
            Keys::Members | Keys::Exported => RECORD_LINE_BYTES_MAX,
        };
        let start = head.trim_ascii_start();
        let first_line = start.split(|&byte| byte == b'\n').next().unwrap_or_default();
        let container = match (mapping.keys, start.first()) {
            (Keys::Members, Some(b'{')) => Some(Container::Object),
            (Keys::Members, _) => {
                return Err(unknown_format(format!("{source} is no JSON object"), "omit --object"));
            }
            (_, Some(b'[')) => Some(Container::Array),
            _ => None,
        };
        // Only a document of several lines has a line with nothing but its opening bracket.
        if container.is_some() || first_line.trim_ascii_end() == b"{" {
            let elements = ElementReader::new(input, container, limit).map_err(failed())?;
            return Ok(Documents::new(source, mapping, Reader::Elements(elements)));
        }

        let columns: Vec<String> = match mapping.keys {
            Keys::Fields(paths) => paths.iter().map(KeyPath::to_string).collect(),
            Keys::Members | Keys::Exported => Vec::new(),
        };
        let column = columns.first();
        let is_object = start.is_empty() || start.starts_with(b"{");
        let delimiter = match column {
            Some(column) if !is_object => delimiter(&head, column),
            _ => None,
        };
        // If only the first lines are bad, the others show that this is JSON.
        if is_object || delimiter.is_none() && head.windows(2).any(|pair| pair == b"\n{") {
            let lines = LineReader::new(input, limit);
            return Ok(Documents::new(source, mapping, Reader::Lines(lines)));
        }
        let Some(column) = column else {
            return Err(unknown_format(
                format!("{source} is not JSON"),
                "--format jsonl reads what `ratoon export --format jsonl` has written",
            ));
        };
        let Some(delimiter) = delimiter else {
            return Err(unknown_format(
                format!("{source} is neither JSON nor CSV with a column {column}"),
                "the first line of a CSV file has the names of its columns, in UTF-8; --key selects one",
            ));
        };
        let rows = RowReader::new(input, delimiter).map_err(|error| match error {
            HeaderError::Io(error) => failed()(error),
            HeaderError::DuplicateColumn(name) => unknown_format(
                format!("{source} has two columns {name:?}"),
                "give each column its own name",
            ),
        })?;
        let columns = Some(Keys::Fields(columns.iter().map(|name| KeyPath::field(name)).collect()));
        Ok(Documents { columns, ..Documents::new(source, mapping, Reader::Rows(rows)) })
    }

    fn new(source: &'a Source, mapping: Mapping<'a>, reader: Reader) -> Self {
        Documents { source, mapping, columns: None, reader, count: 0, marks: Marks::default() }
    }

    /// Whether the format marks its end, so that a truncation would have been noticed. Call it
    /// after the last document.
    pub fn marks_its_end(&self) -> bool {
        matches!(&self.reader, Reader::Elements(elements) if elements.is_one_container())
            || self.marks.are_present()
    }

    /// Whether the last value may be truncated. Call it after the last document.
    pub fn ends_within_field(&self) -> bool {
        matches!(&self.reader, Reader::Rows(rows) if rows.ends_within_field())
    }

    /// The position at which the last document begins. `file` is the number of this file among the
    /// arguments.
    pub fn position(&self, file: u32) -> LineNumber {
        let line = match &self.reader {
            Reader::Lines(lines) => lines.number(),
            Reader::Elements(elements) => elements.number(),
            Reader::Rows(rows) => rows.number(),
        };
        LineNumber { file, line, document: self.count }
    }

    /// Reads the next document; None at the end.
    pub fn next_document(&mut self) -> Result<Option<Document>, CliError> {
        self.count += 1;
        let line = match &mut self.reader {
            Reader::Lines(lines) => lines.next_line(),
            Reader::Elements(elements) => elements.next_element(),
            Reader::Rows(rows) => rows.next_row(),
        };
        let line = line.map_err(CliError::file(format_args!("could not read {}", self.source)))?;

        let line = match line {
            Some(Line::Broken(problem)) => {
                let line = self.position(0).line;
                return Err(CliError::refused(
                    "bad_syntax",
                    format!("{}:{line} {problem}; nothing after it can be read", self.source),
                    "correct the file",
                ));
            }
            None if !self.marks.are_paired() => return Err(truncated(self.source)),
            line => line,
        };

        let mapping =
            Mapping { keys: self.columns.as_ref().unwrap_or(self.mapping.keys), ..self.mapping };
        let is_export = matches!(mapping.keys, Keys::Exported);
        if let Some(Line::Whole(text)) = &line {
            self.marks.count(text);
        }

        Ok(line.map(|line| match line {
            Line::Bad(problem) | Line::Broken(problem) => Document::Bad(problem),
            Line::TooLong(bytes) => Document::TooLarge(None, format!("has {}", text::size(bytes))),
            Line::Whole(line) if line.trim_ascii().is_empty() => Document::Blank,
            Line::Whole(line) if is_export && crate::file_lines::is_content(line) => {
                Document::Blank
            }
            Line::Whole(line) => record_of(line, mapping).unwrap_or_else(Document::Bad),
        }))
    }
}

fn truncated(source: &Source) -> CliError {
    CliError::refused(
        "truncated_input",
        format!("{source} is not a whole export or archive; nothing was written"),
        "export again; if you have edited it, remove the tabs before its first and after its last line",
    )
}

fn unknown_format(message: String, hint: &str) -> CliError {
    CliError::refused("unknown_format", format!("{message}; nothing was written"), hint)
}

/// Splits the member of an object, `"name":value`.
fn split_member(member: &[u8]) -> Result<(String, &[u8]), String> {
    let member = str::from_utf8(member).map_err(|_| NOT_UTF8)?;
    let mut names = serde_json::Deserializer::from_str(member).into_iter::<String>();
    let name = names.next().and_then(Result::ok);
    let value = member[names.byte_offset()..].strip_prefix(':');
    let (name, value) = name.zip(value).ok_or("is not a name, a colon and a value")?;

    serde_json::from_str::<IgnoredAny>(value).map_err(|error| format!("is not JSON: {error}"))?;
    Ok((name, value.as_bytes()))
}

fn record_of(line: &[u8], mapping: Mapping<'_>) -> Result<Document, String> {
    let Mapping { prefix, keys, value_bytes_max } = mapping;
    let json = |key: Vec<u8>, value| Record {
        key: key.into(),
        value: Bytes::copy_from_slice(value),
        content_type: JSON.to_owned(),
        ..Record::default()
    };
    let mut record = match keys {
        Keys::Fields(paths) => {
            let parts = paths.iter().map(|path| path.key_of(line));
            json(parts.collect::<Result<Vec<_>, _>>()?.join(&b'/'), line)
        }
        Keys::Members => split_member(line).map(|(name, value)| json(name.into(), value))?,
        Keys::Exported => record_json::decode(line)?,
    };

    if !prefix.is_empty() {
        record.key = [prefix, &record.key].concat().into();
    }
    if record.key.is_empty() {
        return Err("has an empty key".to_owned());
    }
    if record.content_type.len() > CONTENT_TYPE_BYTES_MAX {
        return Err(format!("has a content type over {CONTENT_TYPE_BYTES_MAX} bytes"));
    }
    let problem = if record.key.len() > KEY_BYTES_MAX {
        format!("has a key of {} bytes", record.key.len())
    } else if record.value.len() > value_bytes_max {
        format!("has a value of {}", text::size(record.value.len() as u64))
    } else {
        return Ok(Document::Record(record));
    };
    Ok(Document::TooLarge(Some(record.key), problem))
}
