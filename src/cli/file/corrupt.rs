//! `file corrupt`: lists the files whose content is lost.

use bytes::Bytes;
use ratoon_api::documents::set_key;
use ratoon_api::v1::CorruptFile;
use ratoon_client::Client;
use serde_json::{Value, json};

use crate::context::Context;
use crate::failure::CliError;
use crate::text;

const PREVIEW_FILES_MAX: usize = 10;

pub async fn list(context: &Context) -> Result<(), CliError> {
    let client = context.default_client()?;
    let mut page = client.corrupt_files(Bytes::new()).await?;
    let mut files = page.files;
    while !page.cursor.is_empty() {
        page = client.corrupt_files(page.cursor).await?;
        files.extend(page.files);
    }
    let shown = match files.is_empty() {
        true => "no file is known to be corrupt; `ratoon scrub --now` reads them all".to_owned(),
        false => files.iter().map(line).collect::<Vec<_>>().join("\n"),
    };
    context.output.result(json!({"files": files.iter().map(document).collect::<Value>()}), &shown)
}

/// A paragraph with the first files, for the end of `status`.
pub async fn preview(client: &Client) -> String {
    // Only administrators may see the keys, and the status is complete without them.
    let page = client.corrupt_files(Bytes::new()).await.unwrap_or_default();
    if page.files.is_empty() {
        return String::new();
    }
    let mut lines: Vec<_> = page.files.iter().take(PREVIEW_FILES_MAX).map(line).collect();
    if page.files.len() > PREVIEW_FILES_MAX || !page.cursor.is_empty() {
        lines.push("... `ratoon file corrupt` lists all".to_owned());
    }
    format!("\n\ncorrupt files\n  {}", lines.join("\n  "))
}

fn line(file: &CorruptFile) -> String {
    format!("{}\t{}", file.collection, text::escape(&file.key))
}

fn document(file: &CorruptFile) -> Value {
    let mut document = json!({"collection": file.collection});
    set_key(&mut document, "key", &file.key);
    document
}
