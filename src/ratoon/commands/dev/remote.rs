//! The subcommands of `dev`: each sends one request to the gateway of the running cluster.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::steps::Step;
use ratoon_client::Profile;
use ratoon_model::types::{Code, Failure};
use ratoon_runner::Report;
use reqwest::Method;
use serde_json::Value;

use super::directory::{Credentials, credentials_of};
use super::gateway::local_client;
use crate::commands::chaos::{present, require_writable};

const STEPS_EVERY: Duration = Duration::from_millis(200);

pub async fn step(context: &Context, step: Step) -> Result<(), CliError> {
    let credentials = find_cluster(context)?;
    if let Some(percent) = step.aim().and_then(|aim| aim.at) {
        context.output.note(&format!("waiting until a transfer is at {percent}%"));
    }

    let done = ask(context, &credentials, Method::POST, "step", step.to_string()).await?;
    let message = done["message"].as_str().unwrap_or_default().to_owned();
    context.output.result(done, &message)
}

pub async fn check(context: &Context, page: Option<&Path>) -> Result<(), CliError> {
    let credentials = find_cluster(context)?;
    page.map_or(Ok(()), require_writable)?;
    context.output.note("healing all nodes, and waiting for their transfers");

    let answer = tokio::select! {
        answer = ask(context, &credentials, Method::POST, "check", String::new()) => answer?,
        never = print_steps(context, &credentials) => match never {},
    };
    let report: Report = serde_json::from_value(answer).map_err(CliError::defect)?;
    present(context, &report, report.summary(), page)
}

async fn print_steps(context: &Context, credentials: &Credentials) -> Infallible {
    let mut printed = 0;
    loop {
        tokio::time::sleep(STEPS_EVERY).await;
        // If the gateway fails, the check itself reports that.
        let running = ask(context, credentials, Method::GET, "check", String::new()).await;
        let running = running.unwrap_or_default();
        for step in running["steps"].as_array().into_iter().flatten().skip(printed) {
            context.output.note(step.as_str().unwrap_or_default());
            printed += 1;
        }
    }
}

/// Finds the credentials of the running `ratoon dev`. The profile `default` may belong to a real
/// cluster, which these commands cannot touch, so they then try the profile `dev`.
fn find_cluster(context: &Context) -> Result<Credentials, CliError> {
    let directory = context.config_directory()?;
    let chosen = context.global.profile.as_str();
    let fallback = (chosen == "default").then_some(Profile::DEV);
    for name in std::iter::once(chosen).chain(fallback) {
        if let Some(credentials) = credentials_of(&Profile::locate(&directory, name)?) {
            return Ok(credentials);
        }
    }
    let message = format!("the profile {chosen} does not belong to a running `ratoon dev`");
    Err(CliError::usage(
        message,
        "run `ratoon dev --nodes 3` in another terminal, and wait until it is ready",
    ))
}

async fn ask(
    context: &Context,
    credentials: &Credentials,
    method: Method,
    path: &str,
    body: String,
) -> Result<Value, CliError> {
    let silent = |problem: &str| {
        let message = format!("`ratoon dev` does not answer: {problem}");
        Failure::new(Code::Unavailable, message).hint("check that it runs, and is of this release")
    };

    let address = credentials.gateway.ok_or_else(|| silent("it has no gateway"))?;
    let client = local_client().build().map_err(CliError::defect)?;
    let mut request = client
        .request(method, format!("http://{address}/dev/{path}"))
        .bearer_auth(&credentials.token)
        .body(body);
    if let Some(timeout) = context.global.timeout {
        request = request.timeout(timeout);
    }

    let receiving = async {
        let answer = request.send().await?;
        Ok::<_, reqwest::Error>((answer.status(), answer.bytes().await?))
    };
    let (status, bytes) = receiving.await.map_err(|error| {
        silent(if error.is_timeout() {
            "the time limit has passed"
        } else {
            "it is not listening, or has stopped"
        })
    })?;

    let document: Value =
        serde_json::from_slice(&bytes).map_err(|error| silent(&error.to_string()))?;
    if status.is_success() {
        return Ok(document);
    }

    let detail = document["detail"].as_str().unwrap_or_default();
    Err(match document["code"].as_str() {
        Some("fault_missed") => {
            CliError::negative("fault_missed", detail, "the next `ratoon dev check` fails for this")
        }
        Some("step_refused") => {
            CliError::refused("step_refused", detail, "`ratoon status` shows the nodes")
        }
        Some("permission_denied") => {
            let hint = "start `ratoon dev` again, which replaces a revoked token";
            Failure::new(Code::PermissionDenied, detail).hint(hint).into()
        }
        _ => CliError::refused(
            "local_fault",
            detail,
            "the terminal of `ratoon dev` shows what has happened",
        ),
    })
}
