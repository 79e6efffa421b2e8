//! Tests of whole inputs: rejected, skipped and imported records.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use super::input::{Input, Item, Plan, Skip, Wanted};
use super::lines::KeyPath;
use crate::export_marks::Marker;
use crate::failure::CliError;
use crate::format::Format;
use crate::record_json;
use ratoon_api::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_api::types::Record;

fn choose(
    paths: &[&Path],
    format: Option<Format>,
    key: Option<&str>,
    prefix: &str,
) -> Result<Input, CliError> {
    let paths: Vec<PathBuf> = paths.iter().map(|path| path.to_path_buf()).collect();
    let key: &[KeyPath] = &Vec::from_iter(key.map(|key| key.parse().unwrap()));
    let prefix = prefix.as_bytes();
    Input::choose(Wanted {
        paths: &paths,
        format,
        key,
        is_object: false,
        prefix,
        follow_links: false,
    })
}

fn skipping(too_large: bool) -> Skip {
    Skip { too_large, ..Skip::default() }
}

/// Reads the whole input; returns the records and what could not be read.
fn read(input: &Input, skip: Skip) -> (Vec<Record>, Vec<String>) {
    let plan = input.plan(skip, &mut |_| {}).unwrap();
    read_planned(input, &plan, skip)
}

fn read_planned(input: &Input, plan: &Plan, skip: Skip) -> (Vec<Record>, Vec<String>) {
    let mut records = Vec::new();
    let unread = input.read(plan, skip, &mut |item| {
        if let Item::Record(record) = item {
            records.push(record);
        }
        true
    });
    (records, unread.names)
}

fn records(input: &Input, too_large: bool) -> Vec<Record> {
    let (records, unread) = read(input, skipping(too_large));
    assert_eq!(unread, [""; 0]);
    records
}

fn plan(input: &Input, too_large: bool) -> Result<Plan, CliError> {
    input.plan(skipping(too_large), &mut |_| {})
}

/// The keys and values of a file that is imported with `--key id`.
fn documents(content: &[u8]) -> Vec<(String, String)> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in");
    fs::write(&path, content).unwrap();
    let input = choose(&[&path], None, Some("id"), "").unwrap();
    records(&input, false).iter().map(text).collect()
}

fn text(record: &Record) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (text(&record.key), text(&record.value))
}

#[test]
fn the_plan_of_a_tree_matches_the_records_read() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::create_dir(root.join("a")).unwrap();
    fs::write(root.join("a/one"), "1").unwrap();
    fs::write(root.join("empty"), "").unwrap();
    std::os::unix::fs::symlink("a", root.join("link")).unwrap();
    let input = choose(&[root], None, None, "p:").unwrap();
    let plan = plan(&input, false).unwrap();
    let records = records(&input, false);
    assert_eq!((plan.records, plan.bytes), (2, 7 + 1 + 7));
    assert_eq!(plan.special.count, 1);
    assert!(plan.special.names[0].contains("link (symbolic link)"));
    let read: Vec<_> = records.iter().map(text).collect();
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    assert_eq!(read, [pair("p:a/one", "1"), pair("p:empty", "")]);
}

#[test]
fn all_files_over_the_limit_are_reported_before_anything_is_written() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for name in ["big1", "big2"] {
        let file = fs::File::create(root.join(name)).unwrap();
        file.set_len(VALUE_BYTES_MAX as u64 + 1).unwrap();
    }
    fs::write(root.join("small"), "x").unwrap();
    let input = choose(&[root], None, None, "").unwrap();
    let refused = plan(&input, false).unwrap_err();
    assert_eq!((refused.exit, refused.code), (3, "too_large"));
    assert!(refused.message.contains("big1") && refused.message.contains("big2"));
    assert!(refused.hint.contains("--skip-too-large"));
    let plan = plan(&input, true).unwrap();
    assert_eq!((plan.records, plan.too_large.count), (1, 2));
    assert_eq!(records(&input, true).len(), 1);
}

#[test]
fn files_that_vanish_or_grow_after_the_check_are_listed_and_the_others_are_read() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for name in ["a", "grows", "m", "vanishes", "z"] {
        fs::write(root.join(name), "x").unwrap();
    }
    let input = choose(&[root], None, None, "").unwrap();
    let plan = plan(&input, false).unwrap();
    fs::File::options().write(true).open(root.join("grows")).unwrap().set_len(1 << 30).unwrap();
    let mut keys = Vec::new();
    let unread = input.read(&plan, Skip::default(), &mut |item| {
        if let Item::Record(record) = item {
            keys.push(record.key);
        }
        let _gone = fs::remove_file(root.join("vanishes"));
        true
    });
    assert_eq!(keys, ["a", "m", "z"]);
    assert_eq!(unread.count, 2, "{unread:?}");
    assert!(unread.names[0].contains("grows changed during"), "{unread:?}");
    assert!(unread.names[1].contains("could not read") && unread.names[1].contains("vanishes"));
}

#[test]
fn a_file_of_lines_that_vanishes_after_the_check_does_not_stop_the_others() {
    let directory = tempfile::tempdir().unwrap();
    let a = directory.path().join("a");
    let b = directory.path().join("b");
    fs::write(&a, "{\"id\":1}\n").unwrap();
    fs::write(&b, "{\"id\":2}\n").unwrap();
    let input = choose(&[&a, &b], None, Some("id"), "").unwrap();
    let plan = plan(&input, false).unwrap();
    fs::remove_file(&a).unwrap();
    let (records, unread) = read_planned(&input, &plan, Skip::default());
    assert_eq!((records.len(), unread.len()), (1, 1));
}

#[test]
fn json_arrays_long_documents_and_csv_are_recognized_by_content() {
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let expected = [pair("1", "{\"id\":1,\"a\":[2]}"), pair("x", "{\"id\":\"x\"}")];
    for content in [
        "[{\"id\":1, \"a\":[2]}, {\"id\":\"x\"}]",
        "\u{feff}[\n  {\n    \"id\": 1,\n    \"a\": [ 2 ]\n  },\n  {\"id\": \"x\"}\n]\n",
        "{\n  \"id\": 1,\n  \"a\": [\n 2\n]\n}\n{\n  \"id\": \"x\"\n}\n",
        "\u{feff}{\"id\":1,\"a\":[2]}\r\n\r\n{\"id\":\"x\"}\r\n",
    ] {
        assert_eq!(documents(content.as_bytes()), expected, "{content}");
    }
    let expected = [pair("007", "{\"id\":\"007\",\"a.b\":\"x;y\"}")];
    assert_eq!(documents(b"\xef\xbb\xbfid;a.b\r\n007;\"x;y\"\r\n"), expected);
    assert_eq!(documents(b""), []);
}

#[test]
fn an_input_that_marks_its_end_is_refused_wherever_it_is_cut() {
    let lines = b"{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n";
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    gzip.write_all(lines).unwrap();
    let mut marker = Marker::of(Format::Jsonl);
    let mut export = marker.mark(lines.to_vec());
    export.extend(marker.end());
    // Other readers see the same documents. The last newline carries no information.
    assert!(export.trim_ascii() == lines.trim_ascii() && export.pop() == Some(b'\n'));
    let inputs = [
        export,
        br#"[{"key":"a","value":"1"}, {"key":"b","value":"2"}]"#.to_vec(),
        gzip.finish().unwrap(),
        zstd::encode_all(&lines[..], 1).unwrap(),
    ];
    let file = tempfile::NamedTempFile::new().unwrap();
    let check = |content: &[u8]| {
        fs::write(file.path(), content).unwrap();
        plan(&choose(&[file.path()], Some(Format::Jsonl), None, "")?, false)
    };
    for whole in inputs {
        assert_eq!(check(&whole).unwrap().records, 2);
        for length in 0..whole.len() {
            let part = &whole[..length];
            assert!(check(part).is_err(), "{}", part.escape_ascii());
        }
    }
}

#[test]
fn indented_or_padded_lines_are_not_taken_for_a_truncated_export() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines = "\t{\"key\":\"a\",\"value\":\"1\"}\n\t\n\t\t{\"key\":\"b\",\"value\":\"2\"}\t\n";
    fs::write(file.path(), lines).unwrap();
    let input = choose(&[file.path()], Some(Format::Jsonl), None, "").unwrap();
    assert_eq!(plan(&input, false).unwrap().records, 2);
}

#[test]
fn a_foreign_format_is_named_once() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in");
    let cases = [("PK\x03\x04", "ZIP"), ("<a>\n<b/>\n", "XML"), ("name,no\n1,2\n", "column id")];
    for (content, expected) in cases {
        fs::write(&path, content).unwrap();
        let input = choose(&[&path], None, Some("id"), "").unwrap();
        let refused = plan(&input, false).unwrap_err();
        assert_eq!((refused.exit, refused.code), (3, "unknown_format"));
        assert!(refused.message.contains(expected), "{refused}");
        assert_eq!(refused.message.lines().count(), 1);
    }
}

#[test]
fn bad_lines_can_be_skipped_and_the_first_line_with_a_key_wins() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in");
    let lines = "garbage\n{\"id\":1,\"n\":1}\n{\"no\":1}\n{\"id\":1,\"n\":2}\n{\"id\":2}\n";
    fs::write(&path, lines).unwrap();
    let input = choose(&[&path], None, Some("id"), "").unwrap();
    let refused = plan(&input, false).unwrap_err();
    assert_eq!(refused.code, "bad_lines");
    assert!(refused.hint.contains("--skip-bad-lines"));
    let skip = Skip { bad_lines: true, ..Skip::default() };
    let plan = input.plan(skip, &mut |_| {}).unwrap();
    assert_eq!((plan.records, plan.bad_lines.count), (2, 3));
    let (records, unread) = read_planned(&input, &plan, skip);
    assert_eq!(unread, [""; 0]);
    let records: Vec<_> = records.iter().map(text).collect();
    assert_eq!(records[0].1, "{\"id\":1,\"n\":1}");
    assert_eq!(records[1].0, "2");
    assert_eq!(records.len(), 2);

    // Several documents may have the same line number.
    fs::write(&path, "[{\"id\":1},{\"id\":1},{\"id\":2}]").unwrap();
    assert_eq!(read(&input, skip).0.len(), 2);
}

#[test]
fn json_lines_keep_their_bytes_and_take_their_key_from_a_field() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in.jsonl");
    fs::write(&path, "{\"id\": 1,  \"a\":2}\n\n{\"id\":\"two\"}\r\n").unwrap();
    let input = choose(&[&path], None, Some("id"), "k/").unwrap();
    let plan = plan(&input, false).unwrap();
    assert_eq!(plan.records, 2);
    let records = records(&input, false);
    assert_eq!(text(&records[0]), ("k/1".into(), "{\"id\": 1,  \"a\":2}".into()));
    assert_eq!(text(&records[1]), ("k/two".into(), "{\"id\":\"two\"}".into()));
    assert_eq!(records[0].content_type, "application/json");
    let bytes: usize = records.iter().map(|record| record.key.len() + record.value.len()).sum();
    assert_eq!(plan.bytes, bytes as u64);
}

#[test]
fn bad_lines_and_duplicate_keys_are_reported_with_file_and_line() {
    let directory = tempfile::tempdir().unwrap();
    let a = directory.path().join("a");
    let b = directory.path().join("b");
    fs::write(&a, "{\"id\":1}\n{\"no\":2}\n").unwrap();
    fs::write(&b, b"\n{\"id\":\"1\"}\nnonsense\n{\"id\":2,\"name\":\"M\xfcller\"}\n").unwrap();
    let input = choose(&[&a, &b], None, Some("id"), "").unwrap();
    let refused = plan(&input, true).unwrap_err();
    assert_eq!((refused.exit, refused.code), (3, "bad_lines"));
    for expected in ["4 lines", "a:2 has no field id", "b:3 is not JSON", "b:4 is not UTF-8"] {
        assert!(refused.message.contains(expected), "{}", refused.message);
    }
    let duplicate = format!("{}:2 has the same key as {}:1", b.display(), a.display());
    assert!(refused.message.contains(&duplicate), "{}", refused.message);
}

fn members(content: &str) -> Result<Vec<(String, String)>, CliError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, content).unwrap();
    let paths = &[file.path().to_owned()];
    let wanted =
        Wanted { paths, format: None, key: &[], is_object: true, prefix: b"", follow_links: false };
    let input = Input::choose(wanted)?;
    plan(&input, false)?;
    Ok(records(&input, false).iter().map(text).collect())
}

#[test]
fn the_members_of_an_object_become_records_and_keep_their_values() {
    let read =
        members(" {\"a\\\":,}\" : {\"n\": 1.50},\n \"\\u00e9\": [1, \"}\"], \"c\": 7}\n").unwrap();
    let expected = [("a\":,}", r#"{"n":1.50}"#), ("é", r#"[1,"}"]"#), ("c", "7")];
    assert_eq!(read, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    assert_eq!(members("{ }").unwrap(), []);
}

#[test]
fn a_malformed_or_truncated_object_is_refused() {
    for content in ["", "[1]", r#"{"a":1"#, r#"{"a":1,}"#, r#"{"a" 1}"#, "{1:1}", r#"{"a":}"#] {
        assert!(members(content).is_err(), "{content}");
    }
    assert!(members(r#"{"a":1,"a":2}"#).unwrap_err().message.contains("the same key"));
}

#[test]
fn a_message_lists_the_first_names_and_counts_the_rest() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in");
    fs::write(&path, "{}\n".repeat(200)).unwrap();
    let input = choose(&[&path], None, Some("id"), "").unwrap();
    let message = plan(&input, false).unwrap_err().to_string();
    assert!(message.ends_with("and 195 more"), "{message}");
    assert_eq!(message.lines().count(), 7);
}

#[test]
fn exported_records_can_be_imported_with_any_key_and_value() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in");
    let record = Record {
        key: b"\x00\xff".to_vec().into(),
        value: b"a\nb\xfe".to_vec().into(),
        version: 0,
        content_type: "x/y".to_owned(),
        expires_unix_ms: Some(5),
    };
    fs::write(&path, record_json::encode(&record, true).to_string()).unwrap();
    let input = choose(&[&path], Some(Format::Jsonl), None, "").unwrap();
    plan(&input, false).unwrap();
    assert_eq!(records(&input, false), [record]);
}

#[test]
fn the_key_limit_includes_the_prefix() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("in");
    fs::write(&path, "{\"id\":\"abc\"}\n").unwrap();
    let input = choose(&[&path], None, Some("id"), &"p".repeat(KEY_BYTES_MAX)).unwrap();
    assert_eq!(plan(&input, false).unwrap_err().code, "too_large");
    assert_eq!(plan(&input, true).unwrap().records, 0);
    assert!(records(&input, true).is_empty());
}

#[test]
fn a_format_that_does_not_match_the_paths_is_a_usage_error() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("f");
    fs::write(&file, "").unwrap();
    let root = directory.path();
    let missing = root.join("missing");
    let usage = |result: Result<Input, CliError>| result.unwrap_err().exit;
    assert_eq!(usage(choose(&[&file], None, None, "")), 2);
    assert_eq!(usage(choose(&[root], None, Some("id"), "")), 2);
    assert_eq!(usage(choose(&[root, &file], None, None, "")), 2);
    assert_eq!(usage(choose(&[&file], Some(Format::Tree), None, "")), 2);
    assert_eq!(usage(choose(&[&file], Some(Format::Lines), None, "")), 2);
    assert_eq!(usage(choose(&[&file], Some(Format::Jsonl), Some("id"), "")), 2);
    assert_eq!(usage(choose(&[Path::new("/dev/null")], None, Some("id"), "")), 2);
    assert_eq!(choose(&[&missing], None, None, "").unwrap_err().code, "file");
}
