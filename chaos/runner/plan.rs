//! What a run does: a built-in scenario, or a scenario file.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratoon_cli::node_commands::steps::{Step, Target};
use ratoon_cli::parse::byte_count;
use ratoon_harness::files::directory_bytes;
use ratoon_model::limits::MIB;
use serde::Deserialize;
use toml::Spanned;

use super::checks::Minimum;
use super::cluster::{INITIAL_NODES, NODES_MAX};
use super::demo;
use super::scenario::{SCENARIOS, Scenario};

const GENERATED_BYTES_DEFAULT: u64 = 32 * MIB as u64;
/// Minimum size of the generated records, alongside a user's data.
const GENERATED_BYTES_MIN: u64 = MIB as u64;
const INITIAL_NODES_MAX: usize = 7;
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// For estimates: the rate of imports and transfers on a small machine, and the time of the start, the checks
/// and a typical fault.
const BYTES_PER_SECOND: u64 = 20 * MIB as u64;
const START_AND_CHECKS: Duration = Duration::from_secs(15);
const FAULT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Plan {
    pub name: String,
    pub about: String,
    /// Voters at the start.
    pub(super) nodes: usize,
    /// Size of the generated records.
    pub(super) dataset_bytes: u64,
    pub(super) data: Option<UserData>,
    /// The settings of every node, as `key=value`.
    pub(super) settings: Vec<String>,
    pub(super) minimum: Minimum,
    pub(super) faults: Faults,
}

#[derive(Clone)]
pub(super) enum Faults {
    /// Rounds of random faults. No round begins later than the duration.
    Rounds(&'static Scenario, Duration),
    /// The steps of a file, each with its line number.
    Steps(Vec<(usize, Step)>),
    Demo,
}

/// The input of `ratoon import`.
#[derive(Clone, Debug)]
pub struct UserData {
    /// The absolute path of the data.
    pub path: PathBuf,
    pub key: Option<String>,
}

/// What is wrong with a scenario file.
#[derive(Debug, PartialEq, Eq)]
pub struct FileError {
    /// The line number, from 1.
    pub line: usize,
    pub problem: String,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.problem)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    #[serde(default)]
    about: String,
    nodes: Option<Spanned<usize>>,
    generate: Option<Spanned<String>>,
    data: Option<Spanned<PathBuf>>,
    key: Option<String>,
    #[serde(default)]
    settings: Vec<Spanned<String>>,
    steps: Spanned<Vec<Spanned<String>>>,
    #[serde(default)]
    at_least: AtLeast,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AtLeast {
    writes: u64,
    resumes: u64,
}

/// Says what is wrong with the key and the value of a setting.
pub type CheckSetting = fn(&str, &str) -> Result<(), String>;

impl Plan {
    /// All scenarios that need only the binary `ratoon`.
    pub fn built_in() -> Vec<Plan> {
        std::iter::once(demo::plan()).chain(SCENARIOS.iter().map(Plan::of_rounds)).collect()
    }

    pub fn of_rounds(scenario: &'static Scenario) -> Plan {
        Plan {
            name: scenario.name.to_owned(),
            about: scenario.about.to_owned(),
            nodes: INITIAL_NODES,
            dataset_bytes: scenario.dataset_bytes,
            data: None,
            settings: scenario.settings(),
            minimum: scenario.minimum,
            faults: Faults::Rounds(scenario, scenario.duration),
        }
    }

    /// Parses a scenario file. `text` is the content of the file at `path`, which is absolute if
    /// the file names data.
    pub fn parse(text: &str, path: &Path, check_setting: CheckSetting) -> Result<Plan, FileError> {
        let line_at =
            |offset: usize| text[..text.floor_char_boundary(offset)].matches('\n').count() + 1;
        let wrong = |offset, problem| FileError { line: line_at(offset), problem };
        let file: ScenarioFile = toml::from_str(text).map_err(|error| {
            wrong(error.span().map_or(0, |span| span.start), error.message().to_owned())
        })?;
        let nodes = match file.nodes {
            None => INITIAL_NODES,
            Some(nodes) if (1..=INITIAL_NODES_MAX).contains(nodes.get_ref()) => nodes.into_inner(),
            Some(nodes) => {
                let problem = format!("a cluster starts with 1 to {INITIAL_NODES_MAX} nodes");
                return Err(wrong(nodes.span().start, problem));
            }
        };
        let dataset_bytes = match &file.generate {
            Some(size) => {
                byte_count(size.get_ref()).map_err(|problem| wrong(size.span().start, problem))?
            }
            None if file.data.is_some() => 0,
            None => GENERATED_BYTES_DEFAULT,
        };
        let data = file.data.map(|data| {
            let found = find_data(path, data.get_ref());
            let path = found.map_err(|problem| wrong(data.span().start, problem))?;
            Ok(UserData { path, key: file.key })
        });
        for setting in &file.settings {
            let pair =
                setting.get_ref().split_once('=').ok_or("write a setting as KEY=VALUE".to_owned());
            pair.and_then(|(key, value)| check_setting(key, value))
                .map_err(|problem| wrong(setting.span().start, problem))?;
        }
        if file.steps.get_ref().is_empty() {
            return Err(wrong(file.steps.span().start, "there are no steps".to_owned()));
        }
        let mut steps = Vec::new();
        let mut all_nodes = nodes;
        for text in file.steps.get_ref() {
            let step = parse_step(text.get_ref(), &mut all_nodes)
                .map_err(|problem| wrong(text.span().start, problem))?;
            steps.push((line_at(text.span().start), step));
        }
        Ok(Plan {
            name: path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
            about: file.about,
            nodes,
            dataset_bytes: dataset_bytes.max(GENERATED_BYTES_MIN),
            data: data.transpose()?,
            settings: file.settings.into_iter().map(Spanned::into_inner).collect(),
            minimum: Minimum {
                writes: file.at_least.writes.max(1),
                faults: 0,
                installed: all_nodes - nodes,
                resumes_of_one: file.at_least.resumes,
            },
            faults: Faults::Steps(steps),
        })
    }

    /// Sets for how long new rounds of faults begin. Fails if the scenario has fixed steps.
    pub fn set_duration(&mut self, duration: Duration) -> Result<(), String> {
        match &mut self.faults {
            Faults::Rounds(..) if duration > DURATION_MAX => {
                return Err("a run lasts at most a week".to_owned());
            }
            Faults::Rounds(_, until) => *until = duration,
            Faults::Steps(_) | Faults::Demo => {
                return Err(format!("{} has fixed steps, and so no duration", self.name));
            }
        }
        Ok(())
    }

    /// Returns the duration of `set_duration`; `None` for fixed steps.
    pub fn duration(&self) -> Option<Duration> {
        match self.faults {
            Faults::Rounds(_, duration) => Some(duration),
            Faults::Steps(_) | Faults::Demo => None,
        }
    }

    /// Sets the user's data, which takes the place of the data of a scenario file. Rounds of faults
    /// and the demo are timed for their own records.
    pub fn set_data(&mut self, data: UserData) {
        if let Faults::Steps(_) = self.faults {
            self.dataset_bytes = GENERATED_BYTES_MIN;
        }
        if self.duration().is_none() {
            // How often a transfer resumes depends on the data.
            self.minimum.resumes_of_one = 0;
        }
        self.data = Some(data);
    }

    /// How long the run takes, within a factor of about two. A workload may take longer.
    pub fn estimate(&self) -> Duration {
        let user_bytes = self.data.as_ref().map_or(0, |data| match data.path.metadata() {
            Ok(file) if file.is_file() => file.len(),
            _ => directory_bytes(&data.path),
        });
        let bytes = self.dataset_bytes.saturating_add(user_bytes);
        let at_rate = |rate: Option<u64>| {
            Duration::from_secs(bytes / rate.unwrap_or(u64::MAX).min(BYTES_PER_SECOND))
        };
        let faults = match &self.faults {
            Faults::Rounds(scenario, duration) => {
                let rate = (scenario.bulk_rate > 0).then_some(scenario.bulk_rate);
                let round = at_rate(rate) + FAULT * scenario.minimum.faults as u32;
                round.max(duration.saturating_add(round / 2))
            }
            Faults::Demo => at_rate(Some(demo::BITS_PER_SECOND / 8)) + demo::FAULTS_TIME,
            Faults::Steps(steps) => {
                let time_of = |(_, step): &(usize, Step)| match step {
                    // About two members send concurrently.
                    Step::Add { link } => at_rate(link.bits_per_second.map(|bits| bits / 4)),
                    step => step.duration().unwrap_or_default(),
                };
                steps.iter().map(time_of).fold(Duration::ZERO, Duration::saturating_add)
            }
        };
        faults.saturating_add(START_AND_CHECKS + at_rate(None))
    }
}

/// Resolves the `data` of the scenario file at `scenario`. The file may come from a stranger, so it reaches
/// nothing outside its directory, not even through a symbolic link.
fn find_data(scenario: &Path, data: &Path) -> Result<PathBuf, String> {
    let resolve =
        |path: PathBuf| path.canonicalize().map_err(|error| format!("{}: {error}", path.display()));
    let directory = scenario.with_file_name("");
    let found = resolve(directory.join(data))?;
    if !found.starts_with(resolve(directory.join("."))?) {
        return Err("the data is outside the directory of this file; use --import".to_owned());
    }
    Ok(found)
}

/// Parses one step. `nodes` counts the nodes that exist by now.
fn parse_step(text: &str, nodes: &mut usize) -> Result<Step, String> {
    let step: Step = text.parse()?;
    if let Step::Add { .. } = step {
        *nodes += 1;
    }
    if *nodes > NODES_MAX {
        return Err(format!("a test cluster has at most {NODES_MAX} nodes"));
    }
    if let Step::Cut { fault, from: Some(from) } = &step
        && fault.aim.node == *from
    {
        return Err("a node has no link to itself".to_owned());
    }
    let missing =
        step.targets().find(|target| matches!(target, Target::Id(id) if *id > *nodes as u64));
    match missing {
        Some(node) => Err(format!("there is no node {node} at this step")),
        None => Ok(step),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Plan, FileError> {
        let check = |key: &str, _: &str| if key == "known" { Ok(()) } else { Err(key.to_owned()) };
        Plan::parse(text, Path::new("/nowhere/mine.toml"), check)
    }

    #[test]
    fn every_mistake_in_a_file_is_reported_with_its_line() {
        for (mistake, problem) in [
            ("stepz = []", "unknown field"),
            ("nodes = 8", "1 to 7"),
            ("nodes = 'three'", "invalid type"),
            ("generate = 'lots'", "lots"),
            ("data = 'missing'", "/nowhere/missing"),
            ("settings = ['known=1', 'other=1']", "other"),
            ("settings = ['known']", "KEY=VALUE"),
            ("about = 'unclosed", "string"),
        ] {
            let error = parse(&format!("# é\n{mistake}\nsteps = ['wait']")).err().unwrap();
            assert!(error.line == 2 && error.problem.contains(problem), "{mistake}: {error}");
        }
        for (step, problem) in [
            ("kill 5", "no node 5"),
            ("cut 1 --link-to 5", "no node 5"),
            ("cut 1 --link-to 1", "itself"),
            ("kill 4 --at-progress 5", "percentage"),
        ] {
            let error = parse(&format!("steps = [\n'add',\n'{step}',\n]")).err().unwrap();
            assert!(error.line == 3 && error.problem.contains(problem), "{step}: {error}");
        }
        assert_eq!(parse("\nsteps = []").err().unwrap().line, 2);
    }

    #[test]
    fn the_data_of_a_file_must_be_in_its_directory() {
        let root = ratoon_harness::TemporaryDirectory::new().unwrap();
        let [own, private] = ["own", "private"].map(|name| root.path().join(name));
        std::fs::create_dir_all(own.join("photos")).unwrap();
        std::fs::create_dir(&private).unwrap();
        std::os::unix::fs::symlink(&private, own.join("link")).unwrap();
        let parse = |data: &str| {
            let text = format!("data = '{data}'\nsteps = ['wait']");
            Plan::parse(&text, &own.join("mine.toml"), |_, _| Ok(()))
        };

        assert!(parse("photos").is_ok());
        for outside in
            ["..", "../private", "photos/../../private", "link", private.to_str().unwrap()]
        {
            assert!(parse(outside).err().unwrap().problem.contains("outside"), "{outside}");
        }
    }

    #[test]
    fn every_added_node_must_install_a_snapshot() {
        let plan = parse("nodes = 1\nsteps = ['add', 'add', 'kill 3 --for 1m']").unwrap();
        assert_eq!((plan.name.as_str(), plan.minimum.installed), ("mine", 2));
        assert!(plan.estimate() > Duration::from_secs(60));
    }

    #[test]
    fn built_in_scenarios_have_unique_names() {
        let plans = Plan::built_in();
        let names: std::collections::BTreeSet<_> = plans.iter().map(|plan| &plan.name).collect();
        assert_eq!(names.len(), plans.len());
    }
}
