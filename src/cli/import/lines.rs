//! Reads JSON lines with bounded memory, and extracts the key of a line.
//!
//! Lines over the limit are not kept in memory, and the key is extracted without building the
//! document.

use std::fmt;
use std::io::{self, BufRead};
use std::str::FromStr;

use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// The problem of a document in another encoding.
pub const NOT_UTF8: &str =
    "is not UTF-8; convert the file, for example with `iconv -f WINDOWS-1252 -t UTF-8`";

/// A line of a file, without its line ending; or another document of a file.
#[derive(PartialEq, Eq, Debug)]
pub enum Line<'a> {
    /// The whole line.
    Whole(&'a [u8]),
    /// A line over the limit; only its length is known.
    TooLong(u64),
    /// Something that is not a document, and what is wrong with it.
    Bad(String),
    /// An error after which the rest of the file cannot be divided into documents.
    Broken(String),
}

/// Reads lines of at most `limit` bytes; longer ones are only counted.
pub struct LineReader<R> {
    input: R,
    limit: usize,
    buffer: Vec<u8>,
    number: u64,
}

impl<R: BufRead> LineReader<R> {
    pub fn new(input: R, limit: usize) -> Self {
        LineReader { input, limit, buffer: Vec::new(), number: 0 }
    }

    /// Number of the last line read, starting at 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Reads the next line; None at the end. A line ends with LF or CRLF; a trailing line ending
    /// starts no further line.
    pub fn next_line(&mut self) -> io::Result<Option<Line<'_>>> {
        self.buffer.clear();
        let mut length: u64 = 0;
        let mut any = false;
        let mut last = None;

        loop {
            let available = match self.input.fill_buf() {
                Ok(available) => available,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if available.is_empty() {
                break;
            }
            any = true;

            let newline = memchr::memchr(b'\n', available);
            let part = &available[..newline.unwrap_or(available.len())];
            // One more byte than the limit, which may be a CR.
            let kept = (self.limit + 1 - self.buffer.len()).min(part.len());
            self.buffer.extend_from_slice(&part[..kept]);
            length += part.len() as u64;
            last = part.last().copied().or(last);

            let used = part.len() + usize::from(newline.is_some());
            self.input.consume(used);
            if newline.is_some() {
                if last == Some(b'\r') {
                    length -= 1;
                    self.buffer.truncate(length as usize);
                }
                break;
            }
        }

        if !any {
            return Ok(None);
        }
        self.number += 1;
        Ok(Some(if length > self.limit as u64 {
            Line::TooLong(length)
        } else {
            Line::Whole(&self.buffer)
        }))
    }
}

/// Path of the key in a document: field names separated by dots, outermost first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyPath(Vec<String>);

impl FromStr for KeyPath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let fields: Vec<String> = text.split('.').map(str::to_owned).collect();
        if fields.iter().any(String::is_empty) {
            return Err(format!("{text:?} is not a field; write for example id or user.id"));
        }
        Ok(KeyPath(fields))
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("."))
    }
}

impl KeyPath {
    /// The path of a field at the top, whose name may contain dots.
    pub fn field(name: &str) -> KeyPath {
        KeyPath(vec![name.to_owned()])
    }

    /// Extracts the key of a line: a string, or the digits of an integer. The error describes what
    /// is wrong with the line.
    pub fn key_of(&self, line: &[u8]) -> Result<Vec<u8>, String> {
        let line = str::from_utf8(line).map_err(|_| NOT_UTF8)?;
        let mut document = serde_json::Deserializer::from_str(line);
        let found = Descend { path: &self.0 }
            .deserialize(&mut document)
            .and_then(|found| document.end().map(|()| found))
            .map_err(|error| format!("is not JSON: {error}"))?;
        match found {
            Found::Key(key) if key.is_empty() => Err(format!("has an empty {self}")),
            Found::Key(key) => Ok(key),
            Found::Missing => Err(format!("has no field {self}")),
            Found::Twice => Err(format!("has the field {self} twice")),
            Found::Other(kind) => {
                Err(format!("holds {kind} in {self}, which must be text or an integer"))
            }
        }
    }
}

/// The value at a path.
enum Found {
    Key(Vec<u8>),
    Missing,
    Twice,
    Other(&'static str),
}

/// Finds a path in a document and skips everything else.
#[derive(Clone, Copy)]
struct Descend<'p> {
    path: &'p [String],
}

impl Descend<'_> {
    fn leaf(self, found: Found) -> Found {
        if self.path.is_empty() { found } else { Found::Missing }
    }
}

impl<'de> DeserializeSeed<'de> for Descend<'_> {
    type Value = Found;

    fn deserialize<D: serde::Deserializer<'de>>(self, input: D) -> Result<Found, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Descend<'_> {
    type Value = Found;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_str<E>(self, text: &str) -> Result<Found, E> {
        Ok(self.leaf(Found::Key(text.as_bytes().to_vec())))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Found, E> {
        Ok(self.leaf(Found::Key(number.to_string().into_bytes())))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Found, E> {
        Ok(self.leaf(Found::Key(number.to_string().into_bytes())))
    }

    fn visit_f64<E>(self, _: f64) -> Result<Found, E> {
        Ok(self.leaf(Found::Other("a number that is not a 64-bit integer")))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Found, E> {
        Ok(self.leaf(Found::Other("a boolean")))
    }

    fn visit_unit<E>(self) -> Result<Found, E> {
        Ok(self.leaf(Found::Other("null")))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Found, A::Error> {
        while list.next_element::<IgnoredAny>()?.is_some() {}
        Ok(self.leaf(Found::Other("a list")))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Found, A::Error> {
        if self.path.is_empty() {
            while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
            return Ok(Found::Other("an object"));
        }
        // One candidate for each way to split the path, with the number of its parts below this object.
        let mut readings: Vec<(usize, Found)> = Vec::new();
        while let Some(rest) = map.next_key_seed(FieldName { path: self.path })? {
            let Some(rest) = rest else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let inner = map.next_value_seed(Descend { path: rest })?;
            match readings.iter_mut().find(|(depth, _)| *depth == rest.len()) {
                Some((_, found)) => *found = Found::Twice,
                None => readings.push((rest.len(), inner)),
            }
        }
        let present = readings.into_iter().filter(|(_, found)| !matches!(found, Found::Missing));
        Ok(present.max_by_key(|(depth, _)| *depth).map_or(Found::Missing, |(_, deepest)| deepest))
    }
}

/// Reads the name of a field without copying it, and returns `path_below` it.
struct FieldName<'p> {
    path: &'p [String],
}

impl<'de, 'p> DeserializeSeed<'de> for FieldName<'p> {
    type Value = Option<&'p [String]>;

    fn deserialize<D: serde::Deserializer<'de>>(self, input: D) -> Result<Self::Value, D::Error> {
        input.deserialize_str(self)
    }
}

impl<'p> Visitor<'_> for FieldName<'p> {
    type Value = Option<&'p [String]>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(path_below(self.path, name))
    }
}

/// What remains of `path` below the field `name`; None if the path does not lead through it. A name with
/// dots stands for several parts of the path.
fn path_below<'p>(path: &'p [String], name: &str) -> Option<&'p [String]> {
    let (part, rest) = path.split_first()?;
    match name.strip_prefix(part.as_str())? {
        "" => Some(rest),
        more => path_below(rest, more.strip_prefix('.')?),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(path: &str, line: &str) -> Result<String, String> {
        let path: KeyPath = path.parse().unwrap();
        path.key_of(line.as_bytes()).map(|key| String::from_utf8(key).unwrap())
    }

    #[test]
    fn the_key_is_the_string_or_integer_at_the_path() {
        assert_eq!(key("id", r#"{"a":[1,{"id":2}],"id":"x/y"}"#).unwrap(), "x/y");
        assert_eq!(key("id", r#"{"id":18446744073709551615}"#).unwrap(), "18446744073709551615");
        assert_eq!(key("user.id", r#"{"id":1,"user":{"id":-7}}"#).unwrap(), "-7");
        assert_eq!(key("id", " {\"id\":\"\\u00e9\"}\r").unwrap(), "é");
    }

    #[test]
    fn a_dot_selects_a_nested_field_or_else_is_part_of_a_name() {
        assert_eq!(key("event.id", r#"{"event.id":1}"#).unwrap(), "1");
        assert_eq!(key("event.id", r#"{"event":"click","event.id":1}"#).unwrap(), "1");
        assert_eq!(key("event.id", r#"{"event.id":1,"event":{"id":2}}"#).unwrap(), "2");
        assert_eq!(key("a.b.c", r#"{"a":{"b.c":3}}"#).unwrap(), "3");
        assert_eq!(key("a.b.c", r#"{"a.b":{"c":4}}"#).unwrap(), "4");
        assert!(key("a.b", r#"{"ab":1,"a.bc":2,"a.b.c":3}"#).unwrap_err().contains("no field"));
    }

    #[test]
    fn a_line_without_a_usable_key_is_refused_with_a_reason() {
        let cases = [
            (r#"{"a":1}"#, "no field id"),
            (r#"["id"]"#, "no field id"),
            (r#"{"id":1.5}"#, "not a 64-bit integer"),
            (r#"{"id":99999999999999999999}"#, "not a 64-bit integer"),
            (r#"{"id":null}"#, "null"),
            (r#"{"id":{"x":1}}"#, "an object"),
            (r#"{"id":[1]}"#, "a list"),
            (r#"{"id":true}"#, "boolean"),
            (r#"{"id":""}"#, "empty"),
            (r#"{"id":1,"id":1}"#, "twice"),
            (r#"{"id":1"#, "not JSON"),
            (r#"{"id":1} {"id":2}"#, "not JSON"),
            ("\u{feff}{}", "not JSON"),
        ];
        for (line, expected) in cases {
            let error = key("id", line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn paths_with_empty_fields_are_refused() {
        for text in ["", ".", "a.", ".a", "a..b"] {
            assert!(text.parse::<KeyPath>().is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn long_lines_are_counted_and_skipped() {
        let input = format!("ab\n{}\n\ncd\r\nlast", "x".repeat(50));
        let mut reader = LineReader::new(io::BufReader::with_capacity(7, input.as_bytes()), 10);
        let mut seen = Vec::new();
        while let Some(line) = reader.next_line().unwrap() {
            seen.push(match line {
                Line::Whole(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
                Line::TooLong(length) => format!("<{length}>"),
                Line::Bad(problem) | Line::Broken(problem) => problem,
            });
        }
        assert_eq!(seen, ["ab", "<50>", "", "cd", "last"]);
        assert_eq!(reader.number(), 5);
    }

    proptest! {
        #[test]
        fn joined_lines_equal_the_input(
            input in "[ab\r\n]{0,60}", capacity in 1usize..9, limit in 0usize..12,
        ) {
            let mut reader =
                LineReader::new(io::BufReader::with_capacity(capacity, input.as_bytes()), limit);
            for expected in input.lines() {
                let line = reader.next_line().unwrap().unwrap();
                match expected.len() > limit {
                    true => prop_assert_eq!(line, Line::TooLong(expected.len() as u64)),
                    false => prop_assert_eq!(line, Line::Whole(expected.as_bytes())),
                }
            }
            prop_assert!(reader.next_line().unwrap().is_none());
        }
    }
}
