//! `namespace create|list|drop`.

use clap::Subcommand;
use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::{parse, text};
use ratoon_api::types::{Code, Name};

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create an empty namespace.
    Create {
        /// Its name: a-z 0-9 . _ -, at most 63 characters.
        #[arg(value_parser = parse::namespace)]
        name: Name,
        /// Succeed if the namespace exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List all namespaces.
    List,
    /// Drop an empty namespace.
    Drop {
        /// Its name.
        #[arg(value_parser = parse::namespace)]
        name: Name,
    },
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let output = context.output;
    match verb {
        Verb::Create { name, if_not_exists } => {
            let created = context.default_client()?.create_namespace(&name).await;
            let (index, text) = match created {
                Ok(index) => (Some(index), format!("created namespace {name}")),
                Err(failure) if if_not_exists && failure.code == Code::AlreadyExists => {
                    (None, format!("namespace {name} exists already"))
                }
                Err(failure) => return Err(failure.into()),
            };
            output.result(json!({"namespace": name.as_str(), "index": index}), &text)
        }
        Verb::Drop { name } => {
            let index = context.default_client()?.drop_namespace(&name).await?;
            let document = json!({"namespace": name.as_str(), "index": index});
            output.result(document, &format!("dropped namespace {name}"))
        }
        Verb::List => {
            let namespaces = context.default_client()?.list_namespaces().await?;
            let rows = namespaces.iter().map(|namespace| {
                vec![namespace.name.clone(), text::time(namespace.created_unix_ms)]
            });
            let table = text::table(&["NAMESPACE", "CREATED"], &[], rows.collect());
            context
                .list_result(namespaces.is_empty(), json!({"namespaces": namespaces}), &table)
                .await
        }
    }
}
