//! `Collection.load`: collects and sorts the whole input, and then passes it to the importer.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use ratoon_api::parse;
use ratoon_client::import::{Options, RecordRef, Replacement, Sorter};
use ratoon_client::{Client, Code, CollectionName, Failure};

use crate::call::Call;
use crate::data::{Data, tuple};

/// The records of one load.
#[pyclass(frozen, module = "ratoon._native")]
#[derive(Default)]
pub struct Input(Arc<Mutex<Sorter>>);

/// The prefix, the limit of removals, and whether the input may be empty.
#[derive(FromPyObject)]
pub struct ReplacementArgument(Vec<u8>, Option<String>, bool);

impl ReplacementArgument {
    pub fn parse(self) -> Result<Replacement, Failure> {
        let ReplacementArgument(prefix, removed_max, allow_empty) = self;
        let removed_max = removed_max.as_deref().map(parse::removed_max).transpose();
        let removed_max =
            removed_max.map_err(|problem| Failure::new(Code::InvalidArgument, problem))?;
        Ok(Replacement { prefix: prefix.into(), removed_max, allow_empty })
    }
}

#[pymethods]
impl Input {
    #[new]
    fn new() -> Input {
        Input::default()
    }

    fn add(&self, records: Vec<(PyBackedBytes, PyBackedBytes)>, content_type: String) -> Call {
        // No thread of the runtime may hold an object of Python.
        let records =
            Vec::from_iter(records.iter().map(|(key, value)| (key.to_vec(), value.to_vec())));
        let sorter = self.0.clone();
        let add_all = move || -> Result<(), Failure> {
            let mut sorter = sorter.lock();
            for (key, value) in &records {
                let record =
                    RecordRef { key, value, content_type: &content_type, expires_unix_ms: None };
                record.validate()?;
                sorter.add(record).map_err(|cause| unsorted(&cause))?;
            }
            Ok(())
        };
        Call::new(async move {
            let added = tokio::task::spawn_blocking(add_all).await;
            added.map_err(|panic| Failure::new(Code::Internal, panic.to_string()))?
        })
    }
}

impl Input {
    pub fn take(&self) -> Sorter {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Returns the fields of `Loaded` in `ratoon/_types.py`.
pub async fn import(
    client: Client,
    collection: CollectionName,
    options: Options,
    sorter: Sorter,
) -> Result<Data, Failure> {
    let importing = client.import(&collection, options, move |feed| {
        let sorted = sorter.finish().map_err(|cause| unsorted(&cause))?;
        feed.put_sorted(&sorted, |_| true)
    });
    let (counts, ()) = importing.await?;
    Ok(tuple![
        counts.new_records,
        counts.changed_records,
        counts.unchanged_records,
        counts.removed_records
    ])
}

fn unsorted(cause: &io::Error) -> Failure {
    Failure::new(
        Code::LocalFault,
        format!("could not sort the records in a temporary file: {cause}"),
    )
    .hint("set TMPDIR to a directory with enough space")
}
