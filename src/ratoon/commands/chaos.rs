//! `dev chaos`: runs a scenario on a temporary cluster, and reports its verdict.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratoon_cli::context::Context;
use ratoon_cli::end::signal_with_grace;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::ChaosArguments;
use ratoon_cli::text;
use ratoon_runner::{self as runner, Plan, Report, RunOptions, UserData, Verdict, demo};
use serde_json::json;

use crate::config::{Config, ConfigError};

const DURATION_DEFAULT: Duration = Duration::from_secs(30);
/// The sections of the settings that a scenario file may set. It may come from a stranger, so none of them names
/// an address or a file.
const SCENARIO_SECTIONS: [&str; 9] =
    ["bulk", "files", "log", "membership", "memory", "raft", "scrub", "snapshot", "storage"];
/// Time after a signal to kill the nodes and to delete their data.
pub const TIDYING_MAX: Duration = Duration::from_secs(10);

pub async fn run(context: &Context, arguments: ChaosArguments) -> Result<(), CliError> {
    let Some(scenario) = &arguments.scenario else { return list(context) };
    let plan = plan_of(scenario, &arguments)?;
    let page = arguments.report.unwrap_or_else(|| format!("chaos-{}.html", plan.name).into());
    require_writable(&page)?;
    let options = RunOptions {
        seed: arguments.seed,
        program: own_program()?,
        keep: arguments.keep_data,
        workload: arguments.command,
    };
    let output = context.output;
    let report = tokio::select! {
        biased;
        Ok(code) = signal_with_grace(TIDYING_MAX) => return Err(CliError::silent(code)),
        report = runner::run(&plan, &options, Box::new(move |line| output.note(line))) => report,
    };
    let report = report.map_err(could_not_run)?;
    let is_plain_demo = plan.name == demo::NAME && report.unchecked.is_empty();
    let text =
        if is_plain_demo { demo::summary(&report) } else { format!("\n{}", report.summary()) };
    present(context, &report, text, Some(&page))
}

fn list(context: &Context) -> Result<(), CliError> {
    let plans = Plan::built_in();
    let documents: Vec<_> =
        plans.iter().map(|plan| json!({"name": plan.name, "about": plan.about})).collect();
    let rows = plans.into_iter().map(|plan| vec![plan.name, plan.about]).collect();
    let table = text::table(&["SCENARIO", "FAULTS"], &[], rows);
    let advice = "Run one with `ratoon dev chaos demo`. `ratoon dev chaos --help` shows how to add your own data, \
                  workload and faults.";
    context.output.result(json!({"scenarios": documents}), &format!("{table}\n\n{advice}"))
}

fn plan_of(scenario: &str, arguments: &ChaosArguments) -> Result<Plan, CliError> {
    let mut plan = match Plan::built_in().into_iter().find(|plan| plan.name == scenario) {
        Some(plan) => plan,
        None => read_file(Path::new(scenario))?,
    };
    if plan.duration().is_some() || arguments.duration.is_some() {
        plan.set_duration(arguments.duration.unwrap_or(DURATION_DEFAULT))
            .map_err(|problem| CliError::usage(problem, "omit --duration"))?;
    }
    if let Some(path) = &arguments.import {
        let failed = CliError::file(format!("could not read {}", path.display()));
        plan.set_data(UserData {
            path: path.canonicalize().map_err(failed)?,
            key: arguments.key.clone(),
        });
    }
    Ok(plan)
}

fn read_file(path: &Path) -> Result<Plan, CliError> {
    let shown = path.display();
    if !path.exists() {
        let message = format!("{shown} is neither a scenario nor a file");
        return Err(CliError::usage(message, "`ratoon dev chaos` lists the scenarios"));
    }
    let text =
        fs::read_to_string(path).map_err(CliError::file(format!("could not read {shown}")))?;
    Plan::parse(&text, path, check_setting).map_err(|error| {
        let line = text.lines().nth(error.line - 1).unwrap_or_default().trim();
        CliError::usage(
            format!("{shown}, {error}\n  {line}"),
            "docs/guides/chaos_tests.md describes scenario files",
        )
    })
}

fn check_setting(key: &str, value: &str) -> Result<(), String> {
    if !key.split_once('.').is_some_and(|(section, _)| SCENARIO_SECTIONS.contains(&section)) {
        return Err(format!(
            "a scenario may set only settings of {}",
            SCENARIO_SECTIONS.join(", ")
        ));
    }
    match Config::load(Path::new("/nonexistent"), [], &[(key.to_owned(), value.to_owned())]) {
        // Another setting of the file may resolve it.
        Ok(_) | Err(ConfigError::Conflict(_)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Checks up front that the report can be written, so that a long run does not lose it. Changes no
/// file.
pub fn require_writable(page: &Path) -> Result<(), CliError> {
    let opened = if page.exists() {
        File::options().append(true).open(page).map(drop)
    } else {
        File::create_new(page).and_then(|_| fs::remove_file(page))
    };
    opened.map_err(CliError::file(format!("could not write {}", page.display())))
}

pub fn own_program() -> Result<PathBuf, CliError> {
    std::env::current_exe().map_err(CliError::file("could not find the path of the running binary"))
}

pub fn could_not_run(error: anyhow::Error) -> CliError {
    error.downcast().unwrap_or_else(|error| {
        CliError::refused("local_fault", format!("{error:#}"), "solve that, and start again")
    })
}

/// Prints the report, writes its page, and fails unless it has passed.
pub fn present(
    context: &Context,
    report: &Report,
    mut text: String,
    page: Option<&Path>,
) -> Result<(), CliError> {
    let written = page.map_or(Ok(()), |page| {
        let failed = CliError::file(format!("could not write {}", page.display()));
        fs::write(page, report.html()).map_err(failed)?;
        text += &format!("\nthe report is in {}", page.display());
        Ok(())
    });
    context.output.result(json!(report), &text)?;
    match report.verdict {
        Verdict::Passed => written,
        Verdict::Failed => Err(CliError::negative("check_failed", "a check has failed", "")),
        Verdict::Incomplete => Err(CliError::incomplete(
            "the run proves less than was asked for",
            "see what was not checked",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SETTINGS;

    #[test]
    fn no_setting_of_a_scenario_takes_an_address_or_a_path() {
        for setting in SETTINGS {
            for value in ["0.0.0.0:7000", "example.com:7000", "https://example.com", "/etc/passwd"]
            {
                assert!(check_setting(setting.key, value).is_err(), "{}={value}", setting.key);
            }
        }
        assert_eq!(check_setting("raft.tick_ms", "50"), Ok(()));
    }
}
