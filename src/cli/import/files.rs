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

/// Uploads one local file, and returns its record. The outer error aborts the import; the inner
/// error concerns only this file. The record has no timestamp, so that equal content makes an equal
/// record.
pub async fn read(
    upload: &mut Upload,
    key: Bytes,
    path: &Path,
) -> Result<Result<Record, CliError>, Failure> {
    let mut content = futures::stream::iter([content::local(path)]).try_flatten();
    let mut writer = FileWriter::default();
    loop {
        match content.try_next().await {
            Ok(Some(data)) => writer.write(upload, &data).await?,
            Ok(None) => break,
            Err(error) => return Ok(Err(error)),
        }
    }
    let value = writer.finish(upload, File::default()).await?.encode_to_vec().into();
    Ok(Ok(Record { key, value, content_type: FILE_TYPE.to_owned(), ..Record::default() }))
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
