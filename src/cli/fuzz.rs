//! Fuzz targets: arguments of the command line, and lines of JSON.
#![allow(clippy::unwrap_used)]

use std::ffi::OsStr;
use std::io::BufReader;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;

use super::import::elements::{Container, ElementReader};
use super::import::lines::{KeyPath, Line, LineReader};
use super::{address, parse, record_json, text};
use ratoon_api::types::{Record, Revision};
use ratoon_fuzz::{Target, Verdict, bounded, round_trips};

#[test]
fn arguments_of_the_command_line() {
    let examples = vec![
        ("address", b"eu:prod/users".to_vec()),
        ("past", b"prod/users@-10m".to_vec()),
        ("then", b"prod/users@2026-01-31T12:00:00.5+01:00".to_vec()),
        ("tagged", b"eu:prod/users@before-import".to_vec()),
        ("namespace", b"prod/@4711".to_vec()),
        ("endpoint", b"[::1]:7402".to_vec()),
        ("host", b"node-1.example:7402".to_vec()),
        ("size", b"20MiB".to_vec()),
        ("rate", b"20 MB/s".to_vec()),
        ("duration", b"2m 30s".to_vec()),
        ("hex", b"00ff61".to_vec()),
    ];
    let words =
        &["/", ":", "@", "[", "]", "KiB", "GB", "/s", "h", "ms", "18446744073709551615", "\u{e9}"];
    Target { words, ..Target::new("word", examples) }.run(|input| {
        let key = bounded(input, || parse::key(OsStr::from_bytes(input), true));
        if let Ok(key) = &key {
            let text = data_encoding::HEXLOWER.encode(key);
            assert_eq!(parse::key(OsStr::new(&text), true).as_ref().ok(), Some(key));
        }
        // A printed key can be typed.
        let shown = text::escape(input);
        let typed = bounded(input, || parse::key(OsStr::new(&shown), false));
        assert!(typed.is_err() || typed.is_ok_and(|typed| typed == input));
        let Ok(text) = std::str::from_utf8(input) else { return Verdict::of(&key) };
        let address = bounded(input, || address::collection_with_revision(text));
        if let Ok(address::Address { profile, collection, revision }) = &address {
            let prefix = profile.iter().map(|name| format!("{name}:")).collect::<String>();
            let named = text.split('@').next().unwrap();
            let typed = named.strip_prefix(&prefix).unwrap();
            let namespace = if typed.contains('/') { "" } else { "default/" };
            assert_eq!(collection.to_string(), format!("{namespace}{typed}"));
            assert_eq!(*revision == Revision::Now, named == text);
            assert_eq!(address::collection(text).is_ok(), named == text);
        }
        let endpoint = bounded(input, || parse::endpoint(text));
        assert!(endpoint.is_err() || endpoint.as_deref() == Ok(text));
        let count = bounded(input, || parse::byte_count(text));
        let duration = bounded(input, || parse::duration(text));
        let cursor = bounded(input, || parse::cursor(text));
        [
            Verdict::of(&key),
            Verdict::of(&address),
            Verdict::of(&endpoint),
            Verdict::of(&count),
            Verdict::of(&duration),
            Verdict::of(&cursor),
            Verdict::of(&parse::byte_rate(text)),
            Verdict::of(&parse::profile_name(text)),
            Verdict::of(&bounded(input, || address::location_with_revision(text))),
            Verdict::of(&bounded(input, || address::time(text))),
        ]
        .into_iter()
        .fold(Verdict::Refused, Verdict::or)
    });
}

fn line(record: &Record) -> String {
    record_json::encode(record, true).to_string()
}

#[test]
fn lines_of_records() {
    let record = |key: &'static [u8], value: &'static [u8]| Record {
        key: Bytes::from_static(key),
        value: Bytes::from_static(value),
        version: 7,
        content_type: "text/plain".to_owned(),
        expires_unix_ms: None,
    };
    let examples = vec![
        ("text", line(&record(b"alice", br#"{"age": 33}"#)).into_bytes()),
        ("binary", line(&record(b"\xff\x00", b"\x80")).into_bytes()),
        ("hex", br#"{"key_hex":"6162","value":"v"}"#.to_vec()),
    ];
    let words = &[
        "{",
        "}",
        "[",
        "]",
        ",",
        ":",
        "\"",
        "\\u0000",
        "\\ud800",
        "\"key\"",
        "\"key_hex\"",
        "\"value_base64\"",
        "\"version\"",
        "1e999",
        "null",
        "18446744073709551616",
    ];
    Target { words, ..Target::new("record-line", examples) }
        .run(|input| round_trips(input, record_json::decode, line));
}

#[test]
fn keys_of_documents() {
    let examples = vec![
        ("plain", br#"{"a":{"b":"x/y"}}"#.to_vec()),
        ("number", br#"{"a":{"b":-7},"c":[1,{"b":2}]}"#.to_vec()),
        ("escaped", br#" {"\u0061":{"b":"\u00e9"}} "#.to_vec()),
    ];
    let words = &[
        "{",
        "}",
        "[",
        "]",
        ",",
        ":",
        "\"",
        "\"a\"",
        "\"b\"",
        "\\u0000",
        "\\ud800",
        "1e999",
        "null",
        "18446744073709551616",
        "[[[[[[[[",
    ];
    Target { words, ..Target::new("document", examples) }.run(|input| {
        let path: KeyPath = "a.b".parse().unwrap();
        let found = bounded(input, || path.key_of(input));
        // A parser that builds the document finds the same key, if it accepts the rest of the
        // document.
        if let Ok(key) = &found
            && let Ok(document) = serde_json::from_slice::<serde_json::Value>(input)
        {
            let value = document["a"].get("b").unwrap_or(&document["a.b"]);
            let expected = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            assert_eq!(key, expected.as_bytes());
        }
        Verdict::of(&found)
    });
}

#[test]
fn elements_of_an_array() {
    let examples = vec![
        ("plain", br#"[{"a": 1.50, "b": "],\"\\"}, [], -7]"#.to_vec()),
        ("pretty", b"\n[\r\n  {\n    \"a\": [ 1 , 2 ]\n  },\n\t null\n]\n".to_vec()),
        ("empty", b" [ ] ".to_vec()),
    ];
    let words = &["{", "}", "[", "]", ",", ":", "\"", "\\", " ", "\n", "null", "\"a\"", "1"];
    Target { words, ..Target::new("array", examples) }.run(|input| {
        let is_space = |byte: &&u8| b" \t\r\n".contains(byte);
        if input.iter().find(|byte| !is_space(byte)) != Some(&b'[') {
            return Verdict::Refused;
        }
        let arrays = serde_json::Deserializer::from_slice(input).into_iter();
        let arrays: Result<Vec<Vec<serde_json::Value>>, _> = arrays.collect();
        let expected = arrays.ok().map(|arrays| arrays.concat());
        let elements = bounded(input, || {
            let mut reader = ElementReader::new(input, Some(Container::Array), usize::MAX).unwrap();
            let mut elements = Some(Vec::new());
            while let Some(line) = reader.next_element().unwrap() {
                let element = match line {
                    Line::Whole(text) => serde_json::from_slice::<serde_json::Value>(text).ok(),
                    Line::TooLong(_) | Line::Bad(_) | Line::Broken(_) => None,
                };
                match (&mut elements, element) {
                    (Some(elements), Some(element)) => elements.push(element),
                    _ => elements = None,
                }
            }
            elements
        });
        assert_eq!(elements, expected);
        Verdict::of(&expected.ok_or(()))
    });
}

#[test]
fn lines_of_a_file() {
    let examples = vec![
        ("lines", b"one\ntwo\r\n\nlast".to_vec()),
        ("long", [&[b'x'; 100][..], b"\nshort\n"].concat()),
        ("empty", b"".to_vec()),
    ];
    Target { words: &["\n", "\r\n"], ..Target::new("lines", examples) }.run(|input| {
        for (capacity, limit) in [(1, 0), (7, 10), (4096, 4096)] {
            let mut reader = LineReader::new(BufReader::with_capacity(capacity, input), limit);
            let mut expected = input.split_inclusive(|byte| *byte == b'\n');
            bounded(input, || {
                while let Some(line) = reader.next_line().unwrap() {
                    let whole = expected.next().unwrap();
                    let whole = match whole.strip_suffix(b"\n") {
                        Some(line) => line.strip_suffix(b"\r").unwrap_or(line),
                        None => whole,
                    };
                    match line {
                        Line::Whole(bytes) => assert_eq!(bytes, whole),
                        Line::TooLong(bytes) => assert!(bytes >= whole.len() as u64),
                        Line::Bad(problem) | Line::Broken(problem) => panic!("{problem}"),
                    }
                }
            });
            assert!(expected.next().is_none());
        }
        // Messages are printed on one line of a terminal.
        assert!(!text::escape(input).contains(['\n', '\r', '\x1b']));
        Verdict::Accepted
    });
}
