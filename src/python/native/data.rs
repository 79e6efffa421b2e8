//! Converts between the types of the client library and those of Python. Results are tuples, from which
//! `ratoon/_types.py` builds its classes.

use bytes::Bytes;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::{PyBytes, PyTuple};
use ratoon_api::diff::{CollectionChange, Operation};
use ratoon_api::types::{
    Action, Code, Condition, Expiry, Failure, MergeOptions, MergeRules, Name, Note, OnConflict,
    Resolution, Revision, Write,
};
use ratoon_api::v1;
use ratoon_client::status::http_status;

/// A result that was built without the GIL.
pub enum Data {
    None,
    Bool(bool),
    Integer(i128),
    Bytes(Bytes),
    Text(String),
    Tuple(Vec<Data>),
    /// An object of this module. It is created with the GIL, which a `ProcessLocal` needs.
    Object(Box<Constructor>),
}

type Constructor = dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send;

/// A `Data::Tuple` of values of different types.
macro_rules! tuple {
    ($($field:expr),* $(,)?) => { $crate::data::Data::Tuple(vec![$($field.into()),*]) };
}
pub(crate) use tuple;

impl Data {
    pub fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self {
            Data::None => Ok(py.None()),
            Data::Bool(value) => value.into_py_any(py),
            Data::Integer(value) => match i64::try_from(value) {
                Ok(small) => small.into_py_any(py),
                Err(_) => value.into_py_any(py),
            },
            Data::Bytes(bytes) => PyBytes::new(py, &bytes).into_py_any(py),
            Data::Text(text) => text.into_py_any(py),
            Data::Tuple(fields) => {
                let fields: PyResult<Vec<_>> =
                    fields.into_iter().map(|field| field.into_python(py)).collect();
                PyTuple::new(py, fields?)?.into_py_any(py)
            }
            Data::Object(construct) => construct(py),
        }
    }
}

macro_rules! conversions {
    ($($from:ty: |$value:pat_param| $data:expr;)*) => {$(
        impl From<$from> for Data {
            fn from($value: $from) -> Data {
                $data
            }
        }
    )*};
}

conversions! {
    (): |()| Data::None;
    bool: |value| Data::Bool(value);
    u64: |value| Data::Integer(value.into());
    i64: |value| Data::Integer(value.into());
    Bytes: |bytes| Data::Bytes(bytes);
    String: |text| Data::Text(text);
    v1::CollectionName: |name| name.to_string().into();
    v1::Lock: |lock| tuple![lock.key, lock.client, lock.holder, lock.fence, lock.acquired_unix_ms, lock.expires_unix_ms];
    v1::Version: |version| tuple![version.version, version.unix_ms, version.record];
    v1::LogEntry: |entry| tuple![
        entry.kind().name(), entry.index, entry.unix_ms, entry.collection, entry.client, entry.author,
        entry.message, entry.tag, entry.from, entry.from_index, entry.changed, entry.undo_index,
        entry.added, entry.dropped, entry.renamed_from, entry.reverted_index,
    ];
    v1::BatchResponse: |batch| tuple![batch.version, batch.existed, batch.sums];
    v1::Record: |record| match record.file() {
        Some(file) => tuple![record.key, Bytes::new(), record.version, file.content_type, record.expires_unix_ms, file.size],
        None => tuple![record.key, record.value, record.version, record.content_type, record.expires_unix_ms, ()],
    };
    v1::Event: |event| tuple![event.kind().name(), event.index, event.record, event.previous, event.end];
}

impl<T: Into<Data>> From<Option<T>> for Data {
    fn from(value: Option<T>) -> Data {
        value.map_or(Data::None, Into::into)
    }
}

impl<T: Into<Data>> From<Vec<T>> for Data {
    fn from(items: Vec<T>) -> Data {
        Data::Tuple(items.into_iter().map(Into::into).collect())
    }
}

/// Converts a page of a diff. Each difference gets the name of its collection, and the revision of
/// the new content.
pub fn differences(page: v1::DiffResponse, change: Option<CollectionChange>) -> Vec<Data> {
    let collection = page.from.or(page.to).unwrap_or_default().name;
    let fields = |v1::Difference { key, from, to, conflict }| {
        tuple![key, from, to, conflict, collection.clone(), page.to_index]
    };
    // A new collection shows as its records.
    let whole = change.filter(|change| change.op != Operation::Add.name()).map(|change| {
        let conflict = change.is_conflict();
        let op = change.op.to_owned();
        tuple![
            Bytes::new(),
            (),
            (),
            conflict,
            change.collection,
            page.to_index,
            op,
            change.new_name
        ]
    });
    whole.into_iter().chain(page.differences.into_iter().map(fields)).collect()
}

/// The exception of `ratoon/_errors.py` for a failure.
pub fn exception(py: Python<'_>, failure: &Failure) -> PyErr {
    let Failure { code, message, hint, retry } = failure;
    let hint = if hint.is_empty() { code.usual_hint() } else { hint };
    let retry = retry.as_str_name().trim_start_matches("RETRY_").to_lowercase();
    let arguments = (code.as_str(), message, hint, retry, http_status(*code));
    let created = py
        .import("ratoon._errors")
        .and_then(|errors| errors.call_method1("from_failure", arguments));
    created.map_or_else(|error| error, PyErr::from_value)
}

fn unknown(what: &str, text: &str) -> Failure {
    Failure::new(Code::InvalidArgument, format!("there is no {what} {text:?}"))
}

/// `Revision` of `ratoon/_types.py`.
#[derive(FromPyObject)]
pub struct RevisionArgument(String, u64, String);

impl RevisionArgument {
    pub fn parse(&self) -> Result<Revision, Failure> {
        let RevisionArgument(kind, number, tag) = self;
        Ok(match kind.as_str() {
            "now" => Revision::Now,
            "index" => Revision::Index(*number),
            "time" => Revision::Time(*number),
            "ago" => Revision::Ago(*number),
            "tag" => Revision::Tag(Name::parse("tag", tag)?),
            other => return Err(unknown("kind of revision", other)),
        })
    }
}

/// A message and its author.
#[derive(FromPyObject)]
pub struct NoteArgument(String, String);

impl From<NoteArgument> for Note {
    fn from(NoteArgument(message, author): NoteArgument) -> Note {
        Note { message, author }
    }
}

/// `Merge` of `ratoon/_types.py`.
#[derive(FromPyObject)]
pub struct MergeArgument {
    at: RevisionArgument,
    update: bool,
    on_conflict: Option<String>,
    /// The collection, the key and the side.
    resolutions: Vec<(String, Vec<u8>, String)>,
    by_field: bool,
    into: Option<String>,
    if_unchanged_since: Option<RevisionArgument>,
    note: NoteArgument,
}

fn side(name: &str) -> Result<i32, Failure> {
    match name {
        "ours" => Ok(OnConflict::Ours.into()),
        "theirs" => Ok(OnConflict::Theirs.into()),
        other => Err(unknown("side", other).hint("pass 'ours' or 'theirs'")),
    }
}

impl MergeArgument {
    pub fn parse(self) -> Result<MergeOptions, Failure> {
        let resolution = |(collection, key, take): (String, Vec<u8>, String)| {
            Ok(Resolution { collection, key: key.into(), take: side(&take)? })
        };
        let rules = MergeRules {
            on_conflict: self
                .on_conflict
                .map_or(Ok(OnConflict::Refuse.into()), |name| side(&name))?,
            resolutions: self
                .resolutions
                .into_iter()
                .map(resolution)
                .collect::<Result<_, Failure>>()?,
            by_field: self.by_field,
        };
        Ok(MergeOptions {
            revision: self.at.parse()?,
            update: self.update,
            rules,
            target: self.into.map(|target| target.parse()).transpose()?,
            if_unchanged_since: self
                .if_unchanged_since
                .map(|revision| revision.parse())
                .transpose()?,
            note: self.note.into(),
        })
    }
}

/// `Write` of `ratoon/_types.py`.
#[derive(FromPyObject)]
pub struct WriteArgument {
    action: PyBackedStr,
    collection: PyBackedStr,
    key: PyBackedBytes,
    value: PyBackedBytes,
    content_type: String,
    by: i64,
    ttl_ms: Option<u64>,
    expires_unix_ms: Option<u64>,
    if_version: Option<u64>,
    if_exists: Option<bool>,
}

impl WriteArgument {
    pub fn parse(self) -> Result<Write, Failure> {
        let value = Bytes::copy_from_slice(&self.value);
        let expiry =
            self.ttl_ms.map(Expiry::AfterMs).or(self.expires_unix_ms.map(Expiry::AtUnixMs));
        let action = match &*self.action {
            "put" => Action::Put {
                value,
                content_type: self.content_type,
                expiry: expiry.unwrap_or_default(),
            },
            "patch" => Action::Patch { patch: value },
            "increment" => Action::Increment { by: self.by, expiry: expiry.unwrap_or_default() },
            "delete" => Action::Delete,
            "check" => Action::Check,
            other => return Err(unknown("action", other)),
        };

        let condition = match (self.if_version, self.if_exists) {
            (None, None) => Condition::Always,
            (Some(version), None) => Condition::Version(version),
            (None, Some(true)) => Condition::Present,
            (None, Some(false)) => Condition::Absent,
            (Some(_), Some(_)) => {
                return Err(Failure::new(
                    Code::InvalidArgument,
                    "pass if_version or if_exists, not both",
                ));
            }
        };

        Ok(Write {
            collection: self.collection.parse()?,
            key: Bytes::copy_from_slice(&self.key),
            condition,
            action,
        })
    }
}
