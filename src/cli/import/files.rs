//! Uploads the large files of a tree, from the thread that reads it.

use std::path::Path;

use bytes::Bytes;
use futures::TryStreamExt;

use prost::Message;

use super::documents::Keys;
use super::input::Input;
use crate::content;
use crate::failure::CliError;
use ratoon_api::files::{FILE_TYPE, File, FileWriter, Upload};
use ratoon_api::types::{Failure, Record};

pub enum LocalFile {
    /// The record has no timestamp, so that equal content makes an equal record.
    Uploaded(Record),
    /// The import continues without this file.
    Unreadable(CliError),
}

/// Uploads one local file. A failure aborts the import.
pub async fn read(upload: &mut Upload, key: Bytes, path: &Path) -> Result<LocalFile, Failure> {
    let mut content = futures::stream::iter([content::local(path)]).try_flatten();
    let mut writer = FileWriter::default();
    loop {
        match content.try_next().await {
            Ok(Some(data)) => writer.write(upload, &data).await?,
            Ok(None) => break,
            Err(error) => return Ok(LocalFile::Unreadable(error)),
        }
    }
    let value = writer.finish(upload, File::default()).await?.encode_to_vec().into();
    let content_type = FILE_TYPE.to_owned();
    Ok(LocalFile::Uploaded(Record { key, value, content_type, ..Record::default() }))
}

/// Uploads the content of the files in an export. Call it before their records are written.
pub async fn upload_exported(input: &Input, mut upload: Upload) -> Result<(), CliError> {
    let Input::Documents { sources, keys: Keys::Exported, .. } = input.clone() else {
        return Ok(());
    };
    let uploading = tokio::task::spawn_blocking(move || {
        for source in sources {
            let (_, export) =
                source.open().map_err(CliError::file(format!("could not read {source}")))?;
            crate::file_lines::upload(export, &source.to_string(), &mut upload)?;
        }
        Ok(())
    });
    uploading.await.map_err(CliError::defect)?
}
