//! `cluster storage` and `cluster corrupt`: where the content of files is, and which of it is lost.

use ratoon_api::documents::set_key;
use ratoon_api::types::NodeId;
use ratoon_api::v1::{CorruptFile, FileStorage, ListLossesRequest};
use ratoon_client::Client;
use serde_json::{Value, json};

use crate::context::Context;
use crate::failure::CliError;
use crate::text;

const PREVIEW_FILES_MAX: usize = 10;

pub async fn run(context: &Context) -> Result<(), CliError> {
    let storage = context.default_client()?.file_storage().await?;

    let mut lines = vec![summary(&storage)];
    for node in storage.held_packs.keys() {
        if let count @ 1.. = storage.lacking(NodeId(*node)) {
            lines.push(format!("node {node} lacks {count} of {} packs of files", storage.packs));
        }
    }
    lines.extend(corruption(&storage));
    context.output.response(&storage, &lines.join("\n"))
}

pub fn summary(storage: &FileStorage) -> String {
    let [nodes, stores, dead] =
        [storage.bytes, storage.store_bytes, storage.dead_bytes].map(text::size);
    let saved = match storage.saved_bytes {
        0 => String::new(),
        bytes => format!("; compression saves {}", text::size(bytes)),
    };
    format!(
        "{nodes} on each node, {stores} in object stores; {dead} of this is deleted content{saved}"
    )
}

pub fn corruption(storage: &FileStorage) -> Option<String> {
    let count = storage.corrupt_packs;
    (count > 0).then(|| format!("{count} packs have no intact copy, and backups may lack them: `ratoon cluster corrupt` lists their files"))
}

pub async fn list_corrupt(context: &Context) -> Result<(), CliError> {
    let client = context.default_client()?;
    let mut page = client.call(ListLossesRequest::default()).await?;
    let mut files = page.files;
    while !page.cursor.is_empty() {
        page = client.call(ListLossesRequest { cursor: page.cursor, by_chunk: false }).await?;
        files.extend(page.files);
    }

    let shown = if files.is_empty() {
        "no file is known to be corrupt; `ratoon cluster scrub --now` reads them all".to_owned()
    } else {
        files.iter().map(line).collect::<Vec<_>>().join("\n")
    };
    context.output.result(json!({"files": files.iter().map(document).collect::<Value>()}), &shown)
}

/// A paragraph with the first corrupt files, for the end of `status`.
pub async fn preview_corrupt(client: &Client) -> String {
    // Only administrators may see the keys, and the status is complete without them.
    let page = client.call(ListLossesRequest::default()).await.unwrap_or_default();
    if page.files.is_empty() {
        return String::new();
    }
    let mut lines: Vec<_> = page.files.iter().take(PREVIEW_FILES_MAX).map(line).collect();
    if page.files.len() > PREVIEW_FILES_MAX || !page.cursor.is_empty() {
        lines.push("... `ratoon cluster corrupt` lists all".to_owned());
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
