//! Reads CSV with a header: each row becomes a JSON object with the names of the columns.
//!
//! All values are text, because a number such as 007 would lose its zeros.

use std::io::{self, Read};

use csv::{ByteRecord, ErrorKind, ReaderBuilder, Trim};

use super::lines::{Line, NOT_UTF8};
use super::source::Input;
use ratoon_api::limits::RECORD_LINE_BYTES_MAX;

/// Separators, in the order in which they are tried.
const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// Why the header was not read. Reject the file.
#[derive(Debug)]
pub enum HeaderError {
    Io(io::Error),
    DuplicateColumn(String),
}

pub struct RowReader {
    rows: csv::Reader<Bounded>,
    /// Names of the columns as JSON strings.
    columns: Vec<String>,
    row: ByteRecord,
    json: Vec<u8>,
    number: u64,
}

/// The separator of a CSV file whose header has this column.
pub fn delimiter(head: &[u8], column: &str) -> Option<u8> {
    DELIMITERS.into_iter().find(|&delimiter| {
        let mut reader =
            ReaderBuilder::new().delimiter(delimiter).trim(Trim::Headers).from_reader(head);
        reader.headers().is_ok_and(|header| header.iter().any(|name| name == column))
    })
}

impl RowReader {
    /// Creates a reader, and reads the header.
    pub fn new(input: Input, delimiter: u8) -> Result<Self, HeaderError> {
        let input = Bounded {
            input,
            left: RECORD_LINE_BYTES_MAX,
            quotes: Quotes::new(delimiter),
            has_crlf: false,
            has_ended: false,
            is_within_line: false,
        };
        let mut rows =
            ReaderBuilder::new().delimiter(delimiter).trim(Trim::Headers).from_reader(input);
        let header = rows.headers().map_err(|error| HeaderError::Io(io::Error::other(error)))?;
        let names: Vec<&str> = header.iter().collect();
        let twice = names.iter().enumerate().find(|(at, name)| names[..*at].contains(name));
        if let Some((_, name)) = twice {
            return Err(HeaderError::DuplicateColumn((*name).to_owned()));
        }
        let columns = names.into_iter().map(json_text).collect();
        Ok(RowReader { rows, columns, row: ByteRecord::new(), json: Vec::new(), number: 1 })
    }

    /// First line of the last row, starting at 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether neither a newline nor a quote ends the last field. Call it after the last row.
    pub fn ends_within_field(&self) -> bool {
        let Bounded { is_within_line, quotes, .. } = self.rows.get_ref();
        *is_within_line && quotes.place != Place::AfterQuote
    }

    pub fn next_row(&mut self) -> io::Result<Option<Line<'_>>> {
        self.rows.get_mut().left = RECORD_LINE_BYTES_MAX;
        self.number = self.line();
        let read = self.rows.read_byte_record(&mut self.row);

        if let Some(problem) = self.take_quote_problem() {
            return Ok(Some(Line::Broken(problem.into())));
        }
        match read {
            Ok(false) => return Ok(None),
            Ok(true) => {}
            Err(error) => {
                return match error.into_kind() {
                    ErrorKind::Io(error) => Err(error),
                    ErrorKind::UnequalLengths { expected_len, len, .. } => {
                        Ok(Some(Line::Bad(format!("has {len} columns, the header {expected_len}"))))
                    }
                    other => Err(io::Error::other(format!("{other:?}"))),
                };
            }
        }

        self.json.clear();
        if self.row.iter().all(<[u8]>::is_empty) {
            // Spreadsheets write such rows below a table.
            return Ok(Some(Line::Whole(b"")));
        }

        for (column, value) in self.columns.iter().zip(&self.row) {
            let Ok(value) = str::from_utf8(value) else {
                return Ok(Some(Line::Bad(NOT_UTF8.into())));
            };
            let separator = if self.json.is_empty() { '{' } else { ',' };
            self.json.extend(format!("{separator}{column}:{}", json_text(value)).bytes());
        }
        self.json.push(b'}');
        Ok(Some(Line::Whole(&self.json)))
    }

    /// The line at which the next row begins. The reader counts a line with its LF, which it reads
    /// only with the next row if a CR came before.
    fn line(&self) -> u64 {
        self.rows.position().line() + u64::from(self.rows.get_ref().has_crlf)
    }

    /// Returns and clears a quoting error in the last row. A field that lacks its closing quote
    /// swallows rows, up to the end of the file or the next quote.
    fn take_quote_problem(&mut self) -> Option<&'static str> {
        let row_end = self.rows.position().byte();
        let Bounded { quotes, has_ended, .. } = self.rows.get_mut();
        if quotes.first_stray.is_some_and(|offset| offset < row_end) {
            quotes.first_stray = None;
            return Some("has text after a quoted field; perhaps it lacks a closing quote");
        }
        if *has_ended && quotes.place == Place::Quoted {
            quotes.place = Place::FieldStart;
            return Some("starts a row without an end; perhaps it lacks a closing quote");
        }
        None
    }
}

fn json_text(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Follows the quoting of RFC 4180, because the CSV parser accepts every input.
struct Quotes {
    delimiter: u8,
    place: Place,
    offset: u64,
    /// The offset of the first byte between a closing quote and the end of its field.
    first_stray: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    FieldStart,
    /// In a field that does not begin with a quote. There, a quote is text, as in `27" monitor`.
    Unquoted,
    Quoted,
    /// After a quote that closes its field, unless a second one follows.
    AfterQuote,
}

impl Quotes {
    fn new(delimiter: u8) -> Quotes {
        Quotes { delimiter, place: Place::FieldStart, offset: 0, first_stray: None }
    }

    fn follow(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            let ends_field = byte == self.delimiter || byte == b'\r' || byte == b'\n';
            self.place = match (self.place, byte) {
                (Place::Quoted, b'"') => Place::AfterQuote,
                (Place::Quoted, _) | (Place::FieldStart | Place::AfterQuote, b'"') => Place::Quoted,
                _ if ends_field => Place::FieldStart,
                (Place::FieldStart | Place::Unquoted, _) => Place::Unquoted,
                (Place::AfterQuote, _) => {
                    self.first_stray.get_or_insert(self.offset);
                    Place::Unquoted
                }
            };
            self.offset += 1;
        }
    }
}

/// A reader that fails if a row is too long. Otherwise, a missing quote would read the rest of the
/// file into memory.
struct Bounded {
    input: Input,
    /// Bytes that the current row may still read.
    left: usize,
    quotes: Quotes,
    /// Lines end with CRLF.
    has_crlf: bool,
    has_ended: bool,
    is_within_line: bool,
}

impl Read for Bounded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 {
            return Err(io::Error::other("a row has no end; perhaps it lacks a closing quote"));
        }
        let length = buffer.len().min(self.left);
        let read = self.input.read(&mut buffer[..length])?;
        self.left -= read;
        self.quotes.follow(&buffer[..read]);
        self.has_crlf |= buffer[..read].windows(2).any(|pair| pair == b"\r\n");
        self.has_ended = read == 0;
        if let Some(last) = buffer[..read].last() {
            self.is_within_line = !matches!(last, b'\n' | b'\r');
        }
        Ok(read)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{BufReader, Cursor};

    use super::*;

    fn reader(text: &str, delimiter: u8) -> Result<RowReader, HeaderError> {
        RowReader::new(Box::new(Cursor::new(text.to_owned())), delimiter)
    }

    fn read(text: &str, delimiter: u8) -> Vec<(u64, String)> {
        let mut reader = reader(text, delimiter).unwrap();
        let mut read = Vec::new();
        while let Some(line) = reader.next_row().unwrap() {
            let text = match line {
                Line::Whole(text) => String::from_utf8(text.to_vec()).unwrap(),
                Line::Bad(problem) | Line::Broken(problem) => problem,
                Line::TooLong(length) => format!("<{length}>"),
            };
            read.push((reader.number(), text));
        }
        read
    }

    #[test]
    fn rows_become_objects_in_the_order_of_the_columns() {
        let text = "id, name\r\n007,\"a \"\"b\"\",\nc\"\r\n8,\n";
        let expected =
            [(2, r#"{"id":"007","name":"a \"b\",\nc"}"#), (4, r#"{"id":"8","name":""}"#)];
        assert_eq!(read(text, b','), expected.map(|(line, text)| (line, text.to_owned())));
    }

    #[test]
    fn a_last_field_without_a_newline_or_a_quote_may_be_cut() {
        let may_be_cut = |text| {
            let mut reader = reader(text, b',').unwrap();
            while reader.next_row().unwrap().is_some() {}
            reader.ends_within_field()
        };
        assert_eq!(["id,n\n1,15", "id,n\n1,"].map(may_be_cut), [true; 2]);
        assert_eq!(
            ["id,n\n1,15\n", "id,n\r\n1,\r\n", "id,n\n1,\"15\""].map(may_be_cut),
            [false; 3]
        );
    }

    #[test]
    fn the_separator_is_the_one_that_yields_the_column_of_the_key() {
        assert_eq!(delimiter(b"name,id\n", "id"), Some(b','));
        assert_eq!(delimiter(b"a,b;id\n", "id"), Some(b';'));
        assert_eq!(delimiter(b"name\tid", "id"), Some(b'\t'));
        assert_eq!(delimiter(b"id", "id"), Some(b','));
        assert_eq!(delimiter(b"name,no", "id"), None);
        assert_eq!(delimiter(b"", "id"), None);
    }

    #[test]
    fn a_bad_row_does_not_hide_the_next() {
        let rows = read("a,b\n1\n2,3\n", b',');
        assert!(rows[0].1.contains("1 columns, the header 2"), "{rows:?}");
        assert_eq!(rows[1].1, r#"{"a":"2","b":"3"}"#);
        assert_eq!(read("a,b\n,\n1,\n", b',')[0].1, "", "an empty row counts as a blank line");
        assert!(
            matches!(reader("a,b,a\n", b','), Err(HeaderError::DuplicateColumn(name)) if name == "a")
        );
    }

    #[test]
    fn a_missing_quote_never_hides_the_other_rows() {
        for text in ["a,b\n1,\"x\n2,y\n3,z\n", "a,b\n\"1,x\n2,y\n3,z"] {
            let rows = read(text, b',');
            assert!(rows[0].1.contains("closing quote"), "{rows:?}");
        }
        let rows = read("a,b\n1,5\" pipe\n2,\"x\ny\"\n3,z", b',');
        assert_eq!(rows.len(), 3, "{rows:?}");
    }

    #[test]
    fn an_inch_mark_neither_hides_nor_feigns_a_missing_quote() {
        for rows in [
            "1,27\" monitor\n2,\"cable\n3,mouse\n",
            "1,desk\n2,\"cable\n3,27\" monitor\n",
            "1,desk\n2,\"cable\n3,\"mouse\"\n",
            "1,desk\n2,\"cab",
        ] {
            let read = read(&format!("id,name\n{rows}"), b',');
            assert!(read[1].1.contains("closing quote"), "{read:?}");
        }
        let read = read("id,name\r\n1,27\" monitor\r\n2,cable", b',');
        assert_eq!(read[1].1, r#"{"id":"2","name":"cable"}"#);
    }

    #[test]
    #[ignore = "slow: make test-all"]
    fn a_missing_quote_does_not_read_the_rest_into_memory() {
        let endless = io::Cursor::new("a,b\n1,\"").chain(io::repeat(b'x'));
        let input: Input = Box::new(BufReader::new(endless));
        let mut reader = RowReader::new(input, b',').unwrap();
        assert!(reader.next_row().unwrap_err().to_string().contains("closing quote"));
    }
}
