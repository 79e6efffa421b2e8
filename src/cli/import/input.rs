//! The input of an import: first checked as a whole, then read record by record.
//!
//! An import that is rejected has changed nothing. Only one record is in memory at a time.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use ratoon_api::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ratoon_api::types::Record;

use super::documents::{Document, Documents, Keys, Mapping};
use super::duplicates::{DuplicateFinder, LineNumber};
use super::lines::KeyPath;
use super::source::{FileState, Source, is_stdin};
use super::tree::{self, Root, TreeEntry, TreeKind};
use crate::failure::CliError;
use crate::format::Format;
use crate::record::read_file;
use crate::text::{self, Listing};

/// Problems that a refusal lists. They are usually alike, and more would push the first off the screen.
const PROBLEMS_SHOWN_MAX: usize = 5;

const OBJECT_HINT: &str =
    "if the file is one JSON object whose members are the records, use --object instead of --key";
/// Lines that `import --skip-bad-lines` skips because they have the key of an earlier line.
const IMPORT_DUPLICATES_SKIPPED_MAX: usize = 1_000_000;

/// An input whose paths exist and have the right type.
#[derive(Clone, Debug)]
pub enum Input {
    Tree(Vec<Root>),
    Documents {
        /// The files, in the order of the arguments.
        sources: Vec<Source>,
        /// Prefix for all keys.
        prefix: Vec<u8>,
        keys: Keys,
    },
}

/// What to leave out instead of refusing the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Skip {
    /// Records with a key or value over its limit.
    pub too_large: bool,
    /// Lines that are no record, or that have the key of an earlier line.
    pub bad_lines: bool,
    /// The collection's own limit for values, if it is lower than the general limit.
    pub value_bytes_max: Option<u64>,
    /// Whether large files of a tree are stored as files, to which the limit for values does not
    /// apply.
    pub with_files: bool,
}

impl Skip {
    fn is_file(self, bytes: u64) -> bool {
        self.with_files && bytes > ratoon_api::limits::FILE_INLINE_BYTES_MAX as u64
    }

    fn value_bytes_max(&self) -> usize {
        let own = self.value_bytes_max.map_or(VALUE_BYTES_MAX, |bytes| bytes as usize);
        own.min(VALUE_BYTES_MAX)
    }
}

/// The records that an import would write or skip.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    pub records: u64,
    /// The size of the records' keys and values.
    pub bytes: u64,
    /// Records with a key or value over its limit.
    pub too_large: Listing,
    pub bad_lines: Listing,
    /// Symbolic links, pipes, sockets and devices, which are always skipped.
    pub special: Listing,
    /// The input is one file whose format marks its end. Nothing shows that a directory or a list
    /// of files is complete. Compression does not count either: its input may have been truncated.
    pub marks_its_end: bool,
    /// CSV files whose last value may be truncated.
    pub unterminated: Listing,
    /// The bad lines that have the key of an earlier line.
    duplicates: BTreeSet<LineNumber>,
    /// The state of each file of documents before it was read, to detect changes.
    files: Vec<Option<FileState>>,
}

/// Something that the input contains.
pub enum Item {
    Record(Record),
    /// The key and the path of a large file.
    File(Bytes, PathBuf),
    /// The key of something that is not imported, for example of a pipe.
    Skipped(Bytes),
    /// The key of a symbolic link, which may lead to a directory.
    Link(Bytes),
}

/// The progress of an input's check.
pub struct Seen<'a> {
    /// The size of the keys and values so far.
    pub bytes: u64,
    /// The last record, if it is a document.
    pub record: Option<&'a Record>,
}

/// The input as described on the command line.
pub struct Wanted<'a> {
    /// The paths to import; at least one.
    pub paths: &'a [PathBuf],
    /// The format. If it is `None`, a directory is a tree, and files with --key are documents.
    pub format: Option<Format>,
    /// Values of --key.
    pub key: &'a [KeyPath],
    /// Each file is one object, whose members are the records.
    pub is_object: bool,
    /// Prefix for all keys; may be empty.
    pub prefix: &'a [u8],
    /// Follow the symbolic links in a tree.
    pub follow_links: bool,
}

impl Input {
    /// Checks the paths and selects the format. Reads stdin and pipes to their end.
    pub fn choose(wanted: Wanted<'_>) -> Result<Input, CliError> {
        let directories = wanted.paths.iter().map(|path| is_directory(path));
        let directories: Vec<bool> = directories.collect::<Result<_, _>>()?;

        let keys = match wanted.key {
            _ if wanted.is_object => Some(Keys::Members),
            [] => None,
            paths => Some(Keys::Fields(paths.to_vec())),
        };
        let format = match (wanted.format, &keys) {
            (Some(format), _) => format,
            (None, Some(_)) => Format::Lines,
            (None, None) if directories.iter().all(|&directory| directory) => Format::Tree,
            (None, None) => {
                return Err(CliError::usage(
                    "a file is imported record by record, and needs --key, --object or --format",
                    "name the field or column with the key: --key FIELD; use --object for one JSON \
                     object of records, or --format jsonl for an export in that format",
                ));
            }
        };

        let mismatch = directories.iter().position(|&found| found != (format == Format::Tree));
        if let Some(at) = mismatch {
            let (is, needs) = match format {
                Format::Tree => ("not a directory", "directories"),
                _ => ("a directory", "files of JSON or CSV; omit --key and --format for a tree"),
            };
            return Err(CliError::usage(
                format!("{} is {is}", wanted.paths[at].display()),
                format!("this format requires {needs}"),
            ));
        }

        let keys = match (format, keys) {
            (Format::Tree, None) => {
                return Ok(Input::Tree(tree::roots(
                    wanted.paths,
                    wanted.prefix,
                    wanted.follow_links,
                )?));
            }
            (Format::Lines | Format::Csv, Some(keys)) => keys,
            (Format::Jsonl, None) => Keys::Exported,
            (Format::Lines | Format::Csv, None) => {
                return Err(CliError::usage(
                    "this format needs a key",
                    "name the field that contains the key: --key FIELD",
                ));
            }
            (Format::Tree | Format::Jsonl, Some(_)) => {
                return Err(CliError::usage(
                    "--key only works with the formats lines and csv",
                    "omit it: this format contains the keys",
                ));
            }
        };

        if wanted.paths.iter().filter(|path| is_stdin(path)).count() > 1 {
            return Err(CliError::usage("stdin can be read only once", "write `-` once"));
        }
        Ok(Input::Documents {
            sources: wanted.paths.iter().map(|path| Source::new(path)).collect::<Result<_, _>>()?,
            prefix: wanted.prefix.to_vec(),
            keys,
        })
    }

    /// Checks the whole input, and reports each record to `seen`.
    pub fn plan(&self, skip: Skip, seen: &mut dyn FnMut(Seen<'_>)) -> Result<Plan, CliError> {
        let plan = match self {
            Input::Tree(roots) => plan_tree(roots, skip, seen),
            Input::Documents { sources, prefix, keys } => {
                let value_bytes_max = skip.value_bytes_max();
                let mapping = Mapping { prefix, keys, value_bytes_max };
                plan_documents(sources, mapping, skip, seen)?
            }
        };

        // An object of records looks like a single document that lacks its key, or is too large.
        let may_be_object = matches!(self, Input::Documents { keys: Keys::Fields(_), .. })
            && plan.records == 0
            && plan.bad_lines.count + plan.too_large.count == 1;
        let hint = |usual| if may_be_object { OBJECT_HINT } else { usual };

        if plan.bad_lines.count > 0 && !skip.bad_lines {
            return Err(CliError::refused(
                "bad_lines",
                format!(
                    "{} cannot be imported; nothing was written\n{}",
                    text::counted(plan.bad_lines.count, "line"),
                    plan.bad_lines.first(PROBLEMS_SHOWN_MAX).text()
                ),
                hint(
                    "correct these lines, or repeat --key if the key has several fields; without \
                     --replace, --skip-bad-lines imports the other lines",
                ),
            ));
        }
        if plan.too_large.count > 0 && !skip.too_large {
            return Err(CliError::refused(
                "too_large",
                format!(
                    "{} over the limits (keys 4 KiB, values {}); nothing was written\n{}",
                    text::counted(plan.too_large.count, "record"),
                    text::size(skip.value_bytes_max() as u64),
                    plan.too_large.first(PROBLEMS_SHOWN_MAX).text()
                ),
                hint("--skip-too-large imports the others"),
            ));
        }
        Ok(plan)
    }

    /// Whether the input consists of documents whose files have not changed since their check
    /// began.
    pub fn has_same_documents(&self, plan: &Plan) -> bool {
        let Input::Documents { sources, .. } = self else { return false };
        sources.iter().zip(&plan.files).all(|(source, before)| source.state() == *before)
    }

    /// Passes everything in the input to `each`, until it returns false. Returns what could not be
    /// read: files that have vanished or changed since the plan, or that this user may not read.
    pub fn read(&self, plan: &Plan, skip: Skip, each: &mut dyn FnMut(Item) -> bool) -> Listing {
        let mut unread = Listing::default();
        match self {
            Input::Tree(roots) => read_tree(roots, skip, each, &mut unread),
            Input::Documents { sources, prefix, keys } => {
                let value_bytes_max = skip.value_bytes_max();
                let mapping = Mapping { prefix, keys, value_bytes_max };
                for (number, source) in sources.iter().enumerate() {
                    let file = number as u32;
                    match read_documents(source, file, mapping, plan, skip, each, &mut unread) {
                        Ok(true) if source.state() == plan.files[number] => {}
                        Ok(true) => unread.push(|| changed(&source.to_string()).to_string()),
                        Ok(false) => break,
                        Err(error) => unread.push(|| error.to_string()),
                    }
                }
            }
        }
        unread
    }
}

fn is_directory(path: &Path) -> Result<bool, CliError> {
    if is_stdin(path) {
        return Ok(false);
    }
    let metadata =
        fs::metadata(path).map_err(CliError::file(format!("could not open {}", path.display())))?;
    if metadata.is_dir() || metadata.is_file() || metadata.file_type().is_fifo() {
        return Ok(metadata.is_dir());
    }
    Err(CliError::usage(
        format!("{} is neither a file nor a directory", path.display()),
        "name a file, a directory, or `-` for stdin",
    ))
}

/// Counts and checks the files of a tree. It ignores unreadable entries, which are reported when
/// the import reads them.
fn plan_tree(roots: &[Root], skip: Skip, seen: &mut dyn FnMut(Seen<'_>)) -> Plan {
    let mut plan = Plan::default();
    for entry in roots.iter().flat_map(tree::walk).flatten() {
        let name = || text::escape(entry.path.as_os_str().as_bytes());
        match (entry.kind, problem(&entry, skip)) {
            (TreeKind::Special(kind), _) => plan.special.push(|| format!("{} ({kind})", name())),
            (_, Some(problem)) => plan.too_large.push(|| format!("{} ({problem})", name())),
            (TreeKind::File(bytes), None) => {
                plan.records += 1;
                plan.bytes += entry.key.len() as u64 + bytes;
                seen(Seen { bytes: plan.bytes, record: None });
            }
        }
    }
    plan
}

/// Why a regular file is over the limits.
fn problem(entry: &TreeEntry, skip: Skip) -> Option<String> {
    match entry.kind {
        TreeKind::File(bytes) if bytes > skip.value_bytes_max() as u64 && !skip.is_file(bytes) => {
            Some(text::size(bytes))
        }
        _ if entry.key.len() > KEY_BYTES_MAX => Some("its path is too long for a key".to_owned()),
        _ => None,
    }
}

fn read_tree(roots: &[Root], skip: Skip, each: &mut dyn FnMut(Item) -> bool, unread: &mut Listing) {
    for entry in roots.iter().flat_map(tree::walk) {
        let item = entry.and_then(|entry| {
            let name = entry.path.display().to_string();
            let value = match (entry.kind, problem(&entry, skip)) {
                (TreeKind::Special(tree::LINK), _) => return Ok(Item::Link(entry.key.into())),
                (TreeKind::Special(_), _) => return Ok(Item::Skipped(entry.key.into())),
                (TreeKind::File(bytes), None) if skip.is_file(bytes) => {
                    return Ok(Item::File(entry.key.into(), entry.path));
                }
                (TreeKind::File(_), None) => read_file(&entry.path)?,
                (TreeKind::File(_), Some(_)) => None,
            };

            match value {
                Some(value) => Ok(Item::Record(Record {
                    key: entry.key.into(),
                    value: value.into(),
                    ..Record::default()
                })),
                None if skip.too_large => Ok(Item::Skipped(entry.key.into())),
                None => Err(changed(&name)),
            }
        });

        match item {
            Ok(item) => {
                if !each(item) {
                    return;
                }
            }
            Err(error) => unread.push(|| error.to_string()),
        }
    }
}

fn plan_documents(
    sources: &[Source],
    mapping: Mapping<'_>,
    skip: Skip,
    seen: &mut dyn FnMut(Seen<'_>),
) -> Result<Plan, CliError> {
    let mut plan = Plan::default();
    let mut finder = DuplicateFinder::new();
    let shown = |at: LineNumber| format!("{}:{}", sources[at.file as usize], at.line);

    for (number, source) in sources.iter().enumerate() {
        plan.files.push(source.state());
        let mut documents = Documents::open(source, mapping)?;
        while let Some(document) = documents.next_document()? {
            let at = documents.position(number as u32);
            match document {
                Document::Blank => {}
                Document::Record(record) => {
                    plan.records += 1;
                    plan.bytes += (record.key.len() + record.value.len()) as u64;
                    finder.add(&record.key, at).map_err(CliError::temporary)?;
                    seen(Seen { bytes: plan.bytes, record: Some(&record) });
                }
                Document::TooLarge(_, problem) => {
                    plan.too_large.push(|| format!("{} {problem}", shown(at)));
                }
                Document::Bad(problem) => {
                    plan.bad_lines.push(|| format!("{} {problem}", shown(at)))
                }
            }
        }

        plan.marks_its_end = sources.len() == 1 && documents.marks_its_end();
        if documents.ends_within_field() {
            plan.unterminated.push(|| source.to_string());
        }
    }

    let Plan { records, bad_lines, duplicates, .. } = &mut plan;
    finder
        .finish(|first, later| {
            bad_lines.push(|| format!("{} has the same key as {}", shown(later), shown(first)));
            *records -= 1;
            if skip.bad_lines && duplicates.len() <= IMPORT_DUPLICATES_SKIPPED_MAX {
                duplicates.insert(later);
            }
        })
        .map_err(CliError::temporary)?;

    if plan.duplicates.len() > IMPORT_DUPLICATES_SKIPPED_MAX {
        return Err(CliError::refused(
            "bad_lines",
            format!("more than {IMPORT_DUPLICATES_SKIPPED_MAX} lines have the key of another line"),
            "check that --key names a field with unique values",
        ));
    }
    Ok(plan)
}

/// Passes the documents of one file to `each`. Returns false if `each` has returned false.
fn read_documents(
    source: &Source,
    file: u32,
    mapping: Mapping<'_>,
    plan: &Plan,
    skip: Skip,
    each: &mut dyn FnMut(Item) -> bool,
    unread: &mut Listing,
) -> Result<bool, CliError> {
    let mut documents = Documents::open(source, mapping)?;
    while let Some(document) = documents.next_document()? {
        let at = documents.position(file);
        let item = match document {
            Document::Blank => continue,
            Document::Record(_) if plan.duplicates.contains(&at) => continue,
            Document::Record(record) => Item::Record(record),
            Document::TooLarge(Some(key), _) if skip.too_large => Item::Skipped(key),
            Document::TooLarge(None, _) if skip.too_large => continue,
            Document::Bad(_) if skip.bad_lines => continue,
            Document::TooLarge(..) | Document::Bad(_) => {
                unread.push(|| changed(&format!("{source}:{}", at.line)).to_string());
                continue;
            }
        };
        if !each(item) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn changed(what: &str) -> CliError {
    CliError::refused("input_changed", format!("{what} changed during the import"), "")
}
